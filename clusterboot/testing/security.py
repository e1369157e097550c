"""The password and the certificates of a test cluster: none, new ones, or those of the test suite.

The GitHub Action uses this module too, with nothing but the standard library.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from clusterboot.base.passwords import is_variable_name
from clusterboot.base.wording import inflect, join_words
from clusterboot.errors import UsageError, usage_error
from clusterboot.local.certificates import Certificates, create_certificates
from clusterboot.local.settings import Setting
from clusterboot.topology import Auth, Tls

_ANNOUNCE_SETTINGS = ("cluster-announce-ip", "cluster-announce-hostname")
_CERTIFICATE_SETTINGS = ("tls-cert-file", "tls-key-file", "tls-ca-cert-file")


@dataclass(frozen=True)
class SecurityOptions:
    """What the user asks for. A password of their own implies `auth`, and certificates imply `tls`."""

    tls: bool = False
    auth: bool = False
    password_env: str | None = field(default=None, repr=False)  # by mistake, it may be the password
    password_file: Path | None = None
    tls_ca: Path | None = None
    tls_cert: Path | None = None
    tls_key: Path | None = None

    @property
    def uses_tls(self) -> bool:
        """Whether the cluster has TLS."""
        return bool(self.tls or self.tls_ca or self.tls_cert or self.tls_key)


def choose_password(options: SecurityOptions, seconds: float) -> str | None:
    """Return the cluster's password, if it has one. `seconds` limits reading a file. Raises UsageError."""
    if options.password_env is None and options.password_file is None:
        return os.urandom(16).hex() if options.auth else None
    from clusterboot.disk.topology_file import resolve_password

    if options.password_env is None:
        hint = "give --password-file a readable file that has the password on one line"
    else:
        hint = "put the password in an environment variable, and give --password-env that variable's name"
        if options.password_file is not None:
            raise usage_error("--password-env and --password-file cannot be combined.", "omit one of them")
        if not is_variable_name(options.password_env):
            raise usage_error("--password-env must be the name of an environment variable.", hint)
    source = Auth(password_env=options.password_env, password_file=options.password_file)
    try:
        password = resolve_password(source, typed=None, time_left=lambda: seconds)
    except UsageError as error:
        raise UsageError(*(problem.with_hint(hint) for problem in error.problems)) from None
    if password and not password.isprintable():
        message = "the password has a line break or another invisible character."
        raise usage_error(message, "remove it; a password file must have one line, and no byte-order mark")
    return password


def install_certificates(options: SecurityOptions, settings: Sequence[Setting], directory: Path) -> Tls:
    """Put the servers' certificates in `directory`, and return how to connect. Raises UsageError."""
    for name, _ in settings:
        if name in _CERTIFICATE_SETTINGS:
            message = f"{name} cannot be set, because clusterboot has to connect with the same certificates."
            raise usage_error(message, "remove it, and use --tls-ca, --tls-cert and --tls-key")
    installed = Certificates.inside(directory)
    own = _own_files(options)
    if own is None:
        hosts = [value for name, value in settings if name in _ANNOUNCE_SETTINGS and value]
        create_certificates(installed, hosts, directory)
        return Tls(ca=installed.ca, cert=installed.cert, key=installed.key)
    from clusterboot.testing.own_certificates import client_tls

    tls = client_tls(own, dict(settings))
    # Copy the files, because a server reads them again when it restarts. They may be gone by then.
    for source, copy in zip(own, installed, strict=True):
        copy.touch(0o600 if source == own.key else 0o644)
        shutil.copyfile(source, copy)
    if tls.cert == own.cert:
        tls = tls._replace(cert=installed.cert, key=installed.key)
    return tls._replace(ca=installed.ca)


def _own_files(options: SecurityOptions) -> Certificates | None:
    if options.tls_ca and options.tls_cert and options.tls_key:
        return Certificates(ca=options.tls_ca, cert=options.tls_cert, key=options.tls_key)
    paths = {"--tls-ca": options.tls_ca, "--tls-cert": options.tls_cert, "--tls-key": options.tls_key}
    missing = [option for option, path in paths.items() if path is None]
    if len(missing) == len(paths):
        return None
    message = f"the servers need a CA, a certificate and its key, but {join_words(missing)} "
    message += f"{inflect('is', missing)} missing."
    raise usage_error(message, "give all three files")
