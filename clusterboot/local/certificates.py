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
# The longest that macOS accepts.
_DAYS = "825"
# Elliptic curve keys take milliseconds to make, and an RSA key up to a second. LibreSSL needs `named_curve`.
_NEW_KEY = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -pkeyopt ec_param_enc:named_curve -nodes"
# Python 3.13 rejects certificates without these key usages and identifiers. Nodes are also each other's
# clients, so one certificate has both usages.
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
subjectAltName = {}
"""
_OPENSSL_SECONDS = 30.0
# A TLS handshake takes at most two round trips, and the server then checks the client's certificate.
_HANDSHAKE_TURNS = 4


class Certificates(NamedTuple):
    """The files of a CA, and of the certificate and key that all servers share."""

    ca: Path
    cert: Path
    key: Path

    @classmethod
    def inside(cls, directory: Path) -> Certificates:
        """Return the usual file names in a directory."""
        return cls(directory / "ca.pem", directory / "cert.pem", directory / "key.pem")

    @property
    def settings(self) -> tuple[Setting, ...]:
        """The settings with which a server uses them for clients, replication and the cluster bus."""
        files = zip(("tls-ca-cert-file", "tls-cert-file", "tls-key-file"), map(quote_path, self), strict=True)
        return *files, ("tls-cluster", "yes"), ("tls-replication", "yes"), ("tls-auth-clients", "optional")


def create_certificates(files: Certificates, hosts: Collection[str], work: Path) -> None:
    """Write a new CA, and a certificate for loopback and `hosts`. Raises UsageError.

    `work` is a private directory. The CA's key is deleted, so that it can never sign anything else.
    """
    openssl = shutil.which("openssl")
    if openssl is None:
        message = "the openssl program, which makes the certificates, is not on PATH."
        raise UsageError.of("certificates-failed", message, hint="install the openssl package")
    names = dict.fromkeys((*_LOOPBACK_NAMES, *hosts))
    alternatives = ", ".join(f"{'IP' if is_ip_address(name) else 'DNS'}:{name}" for name in names)
    commands = (
        f"req -config config {_NEW_KEY} -keyout ca.key -subj /CN=clusterboot-ca -out ca.pem -x509 -sha256 "
        f"-days {_DAYS} -extensions authority",
        f"req -config config {_NEW_KEY} -keyout key.pem -subj /CN=clusterboot -out request.pem",
        f"x509 -req -in request.pem -CA ca.pem -CAkey ca.key -set_serial 0x01{os.urandom(12).hex()} -sha256 "
        f"-days {_DAYS} -extfile config -extensions node -out cert.pem",
    )
    work /= "openssl"
    try:
        work.mkdir(exist_ok=True)
        (work / "config").write_text(_OPENSSL_CONFIG.format(alternatives))
        for command in commands:
            argv = [openssl, *command.split()]
            subprocess.run(
                argv, cwd=work, input=b"", capture_output=True, timeout=_OPENSSL_SECONDS, check=True
            )
        _copy_files(Certificates.inside(work), files)
    except (OSError, subprocess.SubprocessError) as error:
        output = (getattr(error, "stderr", None) or b"").decode(errors="replace").strip().rpartition("\n")[2]
        reason = os_error_text(error) if isinstance(error, OSError) else f"openssl failed ({output})"
        hint = "check that the directory is writable and its disk has space, and that 'openssl version' works"
        message = f"cannot make the certificates in {files.ca.parent}: {reason}."
        raise UsageError.of("certificates-failed", message, hint=hint) from None
    finally:
        shutil.rmtree(work, ignore_errors=True)


def _copy_files(sources: Certificates, targets: Certificates) -> None:
    """Write all files or none. The targets may be one and the same file, which then gets all three parts."""
    try:
        for source, target in zip(sources, targets, strict=True):
            target.parent.mkdir(parents=True, exist_ok=True)
            mode = 0o600 if target == targets.key else 0o644
            with os.fdopen(os.open(target, os.O_WRONLY | os.O_CREAT | os.O_APPEND, mode), "wb") as file:
                file.write(source.read_bytes())
    except BaseException:
        for target in targets:
            with suppress(OSError):
                target.unlink()
        raise


def spawned_files(tls: Tls, directory: Path) -> Certificates:
    """Return the files for spawned servers whose data is in `directory`.

    These are the topology's own, if it names them. If it names only a CA, the others are next to that file,
    so that they last as long as it does.
    """
    if tls.ca is None:
        return Certificates.inside(directory)
    cert, key = (tls.ca.with_name(f"{tls.ca.stem}-server{end}") for end in (".pem", "-key.pem"))
    return Certificates(tls.ca, tls.cert or cert, tls.key or key)


def prepare_certificates(tls: Tls, hosts: Collection[str], directory: Path) -> tuple[Path, ...]:
    """Make sure that spawned servers at `hosts` have a certificate that the topology accepts.

    Creates the files if none of them exists, and returns the new files. Raises UsageError.
    """
    files, hosts = spawned_files(tls, directory), [tls.server_name] if tls.server_name else hosts
    if not any(map(os.path.lexists, files)):
        create_certificates(files, hosts, directory)
        return tuple(dict.fromkeys(files)) if tls.ca else ()
    if tls.cert is None and not os.path.lexists(files.cert):
        message = f"the servers need a certificate from the CA in {files.ca}, but the topology has none."
        hint = "set tls.cert and tls.key; or name a tls.ca that does not exist yet, and --spawn creates it"
        raise UsageError.of("spawn-unsupported", message, hint=hint)
    for host in hosts:
        if reason := _handshake_error(files, host if tls.verify else None):
            message = f"{files.cert} cannot be the certificate of the server at {host}: {reason}."
            hint = "set tls-cert-file and tls-key-file in servers.config; or name three files under 'tls' "
            hint += "that do not exist yet, and --spawn creates them"
            raise UsageError.of("spawn-unsupported", message, hint=hint)
    return ()


def _handshake_error(files: Certificates, host: str | None) -> str | None:
    """Return why two nodes with these files could not connect to each other at `host`, or None."""
    import ssl

    if missing := [path for path in files if not os.path.isfile(path)]:  # noqa: PTH113 - pathlib may raise
        return f"{missing[0]} does not exist"
    client, server = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    client.check_hostname, server.verify_mode = host is not None, ssl.CERT_REQUIRED
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    try:
        for context in (client, server):
            context.load_verify_locations(files.ca)
            context.load_cert_chain(files.cert, files.key, password="")  # never prompt for a passphrase
        ends = client.wrap_bio(down, up, server_hostname=host), server.wrap_bio(up, down, server_side=True)
        for end in ends * _HANDSHAKE_TURNS:
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
    except ssl.SSLCertVerificationError as error:
        return error.verify_message.rstrip(".")
    except ssl.SSLError as error:
        return (error.reason or "a file is damaged or encrypted").lower().replace("_", " ")
    except OSError as error:
        return os_error_text(error)
    return None
