"""Builds the TLS context from the files that the topology names, and reads certificates.

All connections share that context. The module `failures` explains failed handshakes.
"""

from __future__ import annotations

import asyncio
import errno
import ssl
import sys
from base64 import b64decode
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from clusterboot.base.x509 import Certificate, parse_certificate
from clusterboot.errors import Exit, Problem, UsageError
from clusterboot.topology import Tls

_MAX_FILE_BYTES = 16 * 2**20
_VERSION_BY_NAME = {"1.2": ssl.TLSVersion.TLSv1_2, "1.3": ssl.TLSVersion.TLSv1_3}
_PEM_CERTIFICATE = b"-----BEGIN CERTIFICATE-----"
_PEM_KEY = b"PRIVATE KEY-----"  # only the end of the label, because the start varies with the type of key


def tls_context(tls: Tls) -> ssl.SSLContext:
    """Return the context for `tls`. If a file cannot be used, raises a UsageError that names the file."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if tls.min_version is not None:
        context.minimum_version = _VERSION_BY_NAME[tls.min_version]
    context.check_hostname = tls.verify
    context.verify_mode = ssl.CERT_REQUIRED if tls.verify else ssl.CERT_NONE
    if tls.ca is None:
        context.load_default_certs()
    else:
        _check_pem_file(tls.ca, setting="ca", pem_label=_PEM_CERTIFICATE, content="certificate")

        def load_ca() -> None:
            context.load_verify_locations(cafile=tls.ca)

        _load(load_ca, setting="ca", path=tls.ca)
    if tls.cert is not None and tls.key is not None:
        cert = tls.cert
        key = tls.key
        _check_pem_file(cert, setting="cert", pem_label=_PEM_CERTIFICATE, content="certificate")
        _check_pem_file(key, setting="key", pem_label=_PEM_KEY, content="private key")

        def refuse_to_ask() -> str:  # otherwise OpenSSL would prompt for the passphrase and wait
            raise _file_error("key", key, "it is encrypted, and passphrases are not supported")

        def load_cert_and_key() -> None:
            context.load_cert_chain(certfile=cert, keyfile=key, password=refuse_to_ask)

        def load_cert_alone() -> None:
            unverified_context().load_verify_locations(cafile=cert)

        try:
            _load(load_cert_and_key, setting="key", path=key)
        except UsageError:
            # OpenSSL loads both files in one call, so the key is to blame only if the certificate is intact.
            _load(load_cert_alone, setting="cert", path=cert)
            raise
    return context


def _check_pem_file(path: Path, setting: str, pem_label: bytes, content: str) -> None:
    """Raise UsageError unless the file is readable and has `pem_label`. `content` names what it must hold."""
    try:
        if not path.is_file():
            reason = "it is not a file" if path.exists() else "it does not exist"
            raise _file_error(setting, path, reason)
        with path.open("rb") as stream:
            data = stream.read(_MAX_FILE_BYTES)
    except OSError as error:
        reason = "permission denied" if error.errno == errno.EACCES else str(error.strerror).lower()
        raise _file_error(setting, path, reason) from None
    if pem_label not in data:
        raise _file_error(setting, path, f"it contains no {content} in PEM format")


def _load(load: Callable[[], None], setting: str, path: Path) -> None:
    """Call `load`, and turn its errors into a UsageError about the file at `path`."""
    try:
        load()
    except ssl.SSLError as error:
        if error.reason == "KEY_VALUES_MISMATCH":
            reason = "it does not match the certificate in tls.cert"
            option_reason = "it does not match the certificate in --tls-cert"
            raise _file_error(setting, path, reason, option_reason=option_reason) from None
        reason = ssl_reason(error) or "the file is damaged"
        raise _file_error(setting, path, f"OpenSSL rejected it ({reason})") from None
    except OSError as error:
        reason = error.strerror or "it cannot be read"
        raise _file_error(setting, path, reason.lower()) from None


def ssl_reason(error: ssl.SSLError) -> str:
    """Return OpenSSL's reason code as plain words."""
    return (error.reason or "").lower().replace("_", " ")


def _file_error(setting: str, path: Path, reason: str, option_reason: str = "") -> UsageError:
    """Return the error for an unusable file.

    `option_reason` replaces `reason` if the user has given options instead of a topology file. It is needed
    only if `reason` names a setting.
    """
    hint = f"correct tls.{setting} in the topology; paths are relative to the topology file's directory"
    message = f"tls.{setting} ({path}) cannot be used: {reason}."
    option_message = f"--tls-{setting} ({path}) cannot be used: {option_reason or reason}."
    problem = Problem("tls-file", message, hint=hint, exit=Exit.USAGE, option_message=option_message)
    return UsageError(problem)


async def read_certificate(
    context: ssl.SSLContext, ip: str, port: int, server_name: str | None = None
) -> Certificate | None:
    """Return the certificate that a TLS port presents, or None. Nothing is sent after the handshake."""
    try:
        _, writer = await asyncio.open_connection(ip, port, ssl=context, server_hostname=server_name)
    except (OSError, ValueError):
        return None
    certificates = peer_certificates(writer)
    writer.transport.abort()
    return certificates[0] if certificates else None


def unverified_context() -> ssl.SSLContext:
    """Return a context that accepts any certificate, for connections that only read the certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def peer_certificates(writer: asyncio.StreamWriter) -> list[Certificate]:
    """Return the certificate of a connection's server, then those of its CAs."""
    session = writer.get_extra_info("ssl_object")
    if session is None:
        return []
    if sys.version_info >= (3, 13):
        return _parse_chain(session.get_verified_chain())
    # Before Python 3.13, this method exists only on the private object that `session` wraps.
    chain = session._sslobj.get_verified_chain() or ()
    pem_texts = (certificate.public_bytes() for certificate in chain)
    return _parse_chain(ssl.PEM_cert_to_DER_cert(pem) for pem in pem_texts)


def certificates_in_file(path: Path) -> list[Certificate]:
    """Return the certificates in a PEM file, or an empty list if the file cannot be read right now."""
    try:
        _preamble, *blocks = path.read_bytes().split(_PEM_CERTIFICATE)
    except OSError:
        return []
    base64_texts = [block.partition(b"-")[0] for block in blocks]  # up to "-----END CERTIFICATE-----"
    # Decode lazily, so that `_parse_chain` also catches invalid base64.
    return _parse_chain(b64decode(text) for text in base64_texts)


def _parse_chain(chain: Iterable[bytes]) -> list[Certificate]:
    try:
        return [parse_certificate(der) for der in chain]
    except ValueError:
        return []


async def answers_without_tls(ip: str, port: int, seconds: float) -> bool:
    """Return whether a server replies to a plaintext PING within `seconds`. An error reply counts too."""
    with suppress(OSError):  # including TimeoutError
        async with asyncio.timeout(seconds):
            reader, writer = await asyncio.open_connection(ip, port)
            try:
                writer.write(b"PING\r\n")
                return await reader.read(1) in (b"+", b"-")
            finally:
                writer.transport.abort()
    return False
