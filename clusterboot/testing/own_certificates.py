"""Checks the certificates that a test suite brings, before any server starts."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from clusterboot.errors import UsageError, usage_error
from clusterboot.local.certificates import Certificates, handshake_error
from clusterboot.local.settings import unquote
from clusterboot.topology import Tls
from clusterboot.topology.address import AddressError, check_host
from clusterboot.wire.tls import certificates_in_file, tls_context

_CLIENT_SETTINGS = ("tls-client-cert-file", "tls-client-key-file")


def client_tls(files: Certificates, settings: Mapping[str, str]) -> Tls:
    """Return how to connect to servers on loopback that have these files and settings. Raises UsageError."""
    _check_readable(files)
    client_files = _client_files(files, settings)
    if reason := handshake_error(files, host=None, client_files=client_files):
        message = f"the nodes cannot connect to each other with {files.cert}: {reason}."
        hint = "give --tls-cert a current certificate from the CA in --tls-ca, for both servers and clients. "
        hint += (
            "For a separate client one, set tls-client-cert-file and tls-client-key-file to absolute paths"
        )
        raise UsageError.of("tls-file", message, hint=hint)
    tls = Tls(ca=files.ca, cert=client_files.cert, key=client_files.key)
    if not handshake_error(files, "127.0.0.1", client_files):
        return tls
    # Few test certificates name an IP address. Those of Redis's own script have only the name "Generic-cert".
    for certificate in certificates_in_file(files.cert):
        for hostname in certificate.hostnames:
            with suppress(AddressError):
                name = check_host(hostname.replace("*", "node"))
                if not handshake_error(files, name, client_files):
                    return tls._replace(server_name=name)
    # The certificate has no usable hostname. The first handshake has already checked its CA and dates.
    return tls._replace(verify=False)


def _check_readable(files: Certificates) -> None:
    try:
        tls_context(Tls(ca=files.ca, cert=files.cert, key=files.key))
    except UsageError as error:
        [problem] = error.problems
        reworded = problem._replace(message=problem.option_message or problem.message)
        hint = "give --tls-ca, --tls-cert and --tls-key readable PEM files that belong together"
        raise UsageError(reworded.with_hint(hint)) from None


def _client_files(files: Certificates, settings: Mapping[str, str]) -> Certificates:
    """Return the files that a node presents when it connects to another node."""
    if settings.keys().isdisjoint(_CLIENT_SETTINGS):
        return files
    cert, key = (Path(unquote(settings.get(name, ""))) for name in _CLIENT_SETTINGS)
    if not all(path.is_absolute() and os.access(path, os.R_OK) for path in (cert, key)):
        message = "tls-client-cert-file and tls-client-key-file must both name a readable file."
        raise usage_error(message, "set both to absolute paths")
    return files._replace(cert=cert, key=key)
