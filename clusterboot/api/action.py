"""Turns the inputs of the GitHub Action into a topology: `python -m clusterboot.api.action DIRECTORY`.

action.yml passes the inputs as variables. It runs this module from its own checkout, because the input
`version` may install another release. So only the standard library is available.

The topology is DIRECTORY.yaml. DIRECTORY gets the password and the certificates, `login` with the part of the
URL before the host, and `outputs` with the step's outputs for all these.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from urllib.parse import quote

from clusterboot.base.option_names import ACTION, rename_options
from clusterboot.errors import ClusterbootError, usage_error
from clusterboot.local.certificates import Certificates
from clusterboot.local.settings import Setting, merge_settings, with_module_paths
from clusterboot.testing.security import SecurityOptions, choose_password, install_certificates
from clusterboot.topology import REPEATABLE_SETTINGS

_READ_SECONDS = 60.0


def write_files(inputs: Mapping[str, str], directory: Path) -> None:
    """Write the files for these inputs. `directory` must be empty and private. Raises ClusterbootError."""
    first = int(inputs["PORT"])
    replicas = int(inputs["REPLICAS"])
    last = first + int(inputs["PRIMARIES"]) * (1 + replicas) - 1
    topology = {
        "version": 1,
        "name": directory.name,
        "nodes": [f"127.0.0.1:{first}-{last}"],
        "replicas": replicas,
    }
    settings = _parse_config(inputs["CONFIG"])
    security = _security_options(inputs)
    outputs = []
    login = ""
    if password := choose_password(security, _READ_SECONDS):
        in_url = quote(password, safe="")
        for secret in dict.fromkeys((password, in_url)):
            _tell_runner("add-mask", secret)
        (directory / "password").touch(0o600)
        (directory / "password").write_text(f"{password}\n", encoding="utf-8")
        topology["auth"] = {"password_file": directory / "password"}
        outputs.append(f"password={password}\n")
        login = f"default:{in_url}@"
    if security.uses_tls:
        tls = install_certificates(security, settings, directory)
        topology["tls"] = {key: value for key, value in tls._asdict().items() if value is not None}
        settings = merge_settings(Certificates.inside(directory).settings, settings)
        outputs += [f"tls-ca={tls.ca}\n", f"tls-cert={tls.cert}\n", f"tls-key={tls.key}\n"]
    topology["servers"] = _servers_section(inputs["SERVER"], settings)
    text = json.dumps(topology, indent=1, ensure_ascii=False, default=str)
    directory.with_suffix(".yaml").write_text(text, encoding="utf-8")
    (directory / "outputs").write_text("".join(outputs), encoding="utf-8")
    (directory / "login").write_text(login)


def _parse_config(text: str) -> tuple[Setting, ...]:
    settings = []
    for line in filter(str.strip, text.splitlines()):
        name, equals, value = line.partition("=")
        if not equals:
            raise usage_error("each line of config is NAME=VALUE.", "use a form such as maxmemory=64mb")
        settings.append((name.strip().lower(), value.strip()))
    return with_module_paths(settings, [Path()])


def _security_options(inputs: Mapping[str, str]) -> SecurityOptions:
    def path(name: str) -> Path | None:
        return Path(inputs[name]) if inputs[name] else None

    return SecurityOptions(
        tls=inputs["TLS"] == "true",
        auth=inputs["WITH_AUTH"] == "true",
        password_env=inputs["PASSWORD_ENV"] or None,
        password_file=path("PASSWORD_FILE"),
        tls_ca=path("TLS_CA"),
        tls_cert=path("TLS_CERT"),
        tls_key=path("TLS_KEY"),
    )


def _servers_section(command: str, settings: Sequence[Setting]) -> dict[str, object]:
    config: dict[str, object] = dict(settings)
    for repeatable in config.keys() & REPEATABLE_SETTINGS:
        config[repeatable] = [value for name, value in settings if name == repeatable]
    return {"config": config, "command": command} if command else {"config": config}


def _tell_runner(command: str, text: str) -> None:
    escaped = text.replace("%", "%25").replace("\r", "%0D").replace("\n", "%0A")
    sys.stdout.write(f"::{command}::{escaped}\n")


def main() -> int:
    """Write the files, and return the exit status."""
    try:
        write_files(os.environ, Path(sys.argv[1]))
    except ClusterbootError as error:
        for problem in error.problems:
            _tell_runner("error", rename_options(f"{problem.message}\n{problem.advice}", ACTION))
        return error.exit
    return 0


if __name__ == "__main__":
    sys.exit(main())
