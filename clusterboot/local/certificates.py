"""Certificates for local servers with TLS: made with the openssl program, or taken from the topology."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from clusterboot.base.addresses import is_ip_address
from clusterboot.base.wording import os_error_text
from clusterboot.errors import UsageError
from clusterboot.local.settings import Setting, quote_path
from clusterboot.topology import Tls

_LOOPBACK_NAMES = ("localhost", "127.0.0.1", "::1")
# How long the certificates are valid. This is the longest period that macOS accepts.
_DAYS = "825"
# Use elliptic curve keys, because they take only milliseconds to make. An RSA key takes up to a second.
# LibreSSL needs `named_curve`.
_NEW_KEY = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -pkeyopt ec_param_enc:named_curve -nodes"
# Python 3.13 rejects certificates without these key usages and identifiers. Nodes are also each other's
# clients, so the node certificate has both serverAuth and clientAuth.
_OPENSSL_CONFIG = """\
[req]
distinguished_name = subject
[subject]
[authority]
basicConstraints = critical, CA:true
keyUsage = critical, keyCertSign, cRLSign
subjectKeyIdentifier = hash
[node]
basicConstraints = CA:false
keyUsage = critical, digitalSignature
extendedKeyUsage = serverAuth, clientAuth
subjectKeyIdentifier = hash
authorityKeyIdentifier = keyid
subjectAltName = {alternative_names}
"""
_OPENSSL_SECONDS = 30.0
# How many turns each side gets in `handshake_error`. A TLS handshake takes at most two round trips, and the
# server then checks the client's certificate.
_HANDSHAKE_TURNS = 4


class Certificates(NamedTuple):
    """The paths of the CA certificate, and of the certificate and the key that all servers share."""

    ca: Path
    cert: Path
    key: Path

    @classmethod
    def inside(cls, directory: Path) -> Certificates:
        """Return the usual file names in a directory."""
        return cls(ca=directory / "ca.pem", cert=directory / "cert.pem", key=directory / "key.pem")

    @property
    def settings(self) -> tuple[Setting, ...]:
        """The settings that make a server use these files for clients, replication and the cluster bus."""
        return (
            ("tls-ca-cert-file", quote_path(self.ca)),
            ("tls-cert-file", quote_path(self.cert)),
            ("tls-key-file", quote_path(self.key)),
            ("tls-cluster", "yes"),
            ("tls-replication", "yes"),
            ("tls-auth-clients", "optional"),
        )


def create_certificates(files: Certificates, hosts: Collection[str], work: Path) -> None:
    """Write a new CA, and a certificate for loopback and `hosts`. Raises UsageError.

    `work` is a private directory. The CA's key is deleted, so that it can never sign anything else.
    """
    openssl = shutil.which("openssl")
    if openssl is None:
        message = "the openssl program, which makes the certificates, is not on PATH."
        raise UsageError.of("certificates-failed", message, hint="install the openssl package")
    alternative_names = _alternative_names(hosts)
    create_ca = (
        f"req -config config {_NEW_KEY} -keyout ca.key -subj /CN=clusterboot-ca -out ca.pem -x509 -sha256 "
        f"-days {_DAYS} -extensions authority"
    )
    create_request = f"req -config config {_NEW_KEY} -keyout key.pem -subj /CN=clusterboot -out request.pem"
    sign_request = (
        f"x509 -req -in request.pem -CA ca.pem -CAkey ca.key -set_serial 0x01{os.urandom(12).hex()} -sha256 "
        f"-days {_DAYS} -extfile config -extensions node -out cert.pem"
    )
    commands = (create_ca, create_request, sign_request)
    scratch = work / "openssl"
    try:
        scratch.mkdir(exist_ok=True)
        (scratch / "config").write_text(_OPENSSL_CONFIG.format(alternative_names=alternative_names))
        for command in commands:
            argv = [openssl, *command.split()]
            subprocess.run(
                argv, cwd=scratch, input=b"", capture_output=True, timeout=_OPENSSL_SECONDS, check=True
            )
        _copy_files(sources=Certificates.inside(scratch), targets=files)
    except (OSError, subprocess.SubprocessError) as error:
        reason = _failure_reason(error)
        hint = "check that the directory is writable and its disk has space, and that 'openssl version' works"
        message = f"cannot make the certificates in {files.ca.parent}: {reason}."
        raise UsageError.of("certificates-failed", message, hint=hint) from None
    finally:
        shutil.rmtree(scratch, ignore_errors=True)


def _alternative_names(hosts: Collection[str]) -> str:
    """Return the subjectAltName for loopback and `hosts`: "DNS:localhost, IP:127.0.0.1"."""
    entries = []
    for name in dict.fromkeys((*_LOOPBACK_NAMES, *hosts)):  # without duplicates, in order
        kind = "IP" if is_ip_address(name) else "DNS"
        entries.append(f"{kind}:{name}")
    return ", ".join(entries)


def _failure_reason(error: OSError | subprocess.SubprocessError) -> str:
    if isinstance(error, OSError):
        return os_error_text(error)
    stderr = getattr(error, "stderr", None) or b""  # after a timeout, it may be None
    output = stderr.decode(errors="replace").strip()
    last_line = output.split("\n")[-1]
    return f"openssl failed ({last_line})"


def _copy_files(sources: Certificates, targets: Certificates) -> None:
    """Write all files or none. The targets may be one and the same file, which then gets all three parts."""
    try:
        for source, target in zip(sources, targets, strict=True):
            target.parent.mkdir(parents=True, exist_ok=True)
            mode = 0o600 if target == targets.key else 0o644
            descriptor = os.open(target, os.O_WRONLY | os.O_CREAT | os.O_APPEND, mode)
            with os.fdopen(descriptor, "wb") as file:
                file.write(source.read_bytes())
    except BaseException:
        for target in targets:
            with suppress(OSError):
                target.unlink()
        raise


def spawned_files(tls: Tls, directory: Path) -> Certificates:
    """Return the certificate files for spawned servers whose data is in `directory`.

    If the topology names no CA, all three files are in `directory`. Otherwise the topology's own paths are
    used. If the topology names only a CA, the certificate and the key are next to the CA file, so that they
    last as long as that file.
    """
    if tls.ca is None:
        return Certificates.inside(directory)
    default_cert = tls.ca.with_name(f"{tls.ca.stem}-server.pem")
    default_key = tls.ca.with_name(f"{tls.ca.stem}-server-key.pem")
    return Certificates(ca=tls.ca, cert=tls.cert or default_cert, key=tls.key or default_key)


def prepare_certificates(tls: Tls, hosts: Collection[str], directory: Path) -> tuple[Path, ...]:
    """Make sure that spawned servers at `hosts` have a certificate that the topology accepts.

    Creates the files if none of them exists. Returns the new files if the topology names a CA, and otherwise
    an empty tuple. Raises UsageError.
    """
    files = spawned_files(tls, directory)
    certified_hosts = [tls.server_name] if tls.server_name else hosts
    if not any(os.path.lexists(path) for path in files):
        create_certificates(files, certified_hosts, directory)
        if tls.ca is None:  # the files are in the servers' directory, not at paths that the user chose
            return ()
        return tuple(dict.fromkeys(files))  # without duplicates, because one file may hold several parts
    if tls.cert is None and not os.path.lexists(files.cert):
        message = f"the servers need a certificate from the CA in {files.ca}, but the topology has none."
        hint = "set tls.cert and tls.key; or name a tls.ca that does not exist yet, and --spawn creates it"
        raise UsageError.of("spawn-unsupported", message, hint=hint)
    for host in certified_hosts:
        verified_host = host if tls.verify else None
        if reason := handshake_error(files, verified_host):
            message = f"{files.cert} cannot be the certificate of the server at {host}: {reason}."
            hint = "set tls-cert-file and tls-key-file in servers.config; or name three files under 'tls' "
            hint += "that do not exist yet, and --spawn creates them"
            raise UsageError.of("spawn-unsupported", message, hint=hint)
    return ()


def handshake_error(
    files: Certificates, host: str | None, client_files: Certificates | None = None
) -> str | None:
    """Return why two nodes with these files could not connect to each other at `host`, or None.

    If `host` is None, the names in the certificate are not checked. The node that connects presents
    `client_files`, if they are given.
    """
    import ssl

    for path in files:
        if not os.path.isfile(path):  # noqa: PTH113 - pathlib may raise
            return f"{path} does not exist"
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    client.check_hostname = host is not None
    server.verify_mode = ssl.CERT_REQUIRED
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    try:
        for context, own in ((client, client_files or files), (server, files)):
            context.load_verify_locations(files.ca)
            context.load_cert_chain(own.cert, own.key, password="")  # never prompt for a passphrase
        client_end = client.wrap_bio(incoming=to_client, outgoing=to_server, server_hostname=host)
        server_end = server.wrap_bio(incoming=to_server, outgoing=to_client, server_side=True)
        for _ in range(_HANDSHAKE_TURNS):
            for end in (client_end, server_end):
                with suppress(ssl.SSLWantReadError):
                    end.do_handshake()
    except ssl.SSLCertVerificationError as error:
        return error.verify_message.rstrip(".")
    except ssl.SSLError as error:
        reason = error.reason or "a file is damaged or encrypted"
        return reason.lower().replace("_", " ")
    except OSError as error:
        return os_error_text(error)
    return None
