"""A small public key infrastructure, made with the openssl command.

pki = Pki(folder)
pki.issue("node", names=["localhost"], ips=["127.0.0.1"])     # folder/node.pem, folder/node.key
"""

from __future__ import annotations

import subprocess
from collections.abc import Sequence
from pathlib import Path


class Pki:
    """A CA (`ca.pem`) and its certificates in `folder`. `other-ca` is a CA that no test trusts.

    Many private CAs have no `key_usage`. Python 3.13 refuses these by default.
    """

    def __init__(self, folder: Path, *, key_usage: bool = True) -> None:
        self.folder = folder
        folder.mkdir(parents=True, exist_ok=True)
        usage = ("-addext", "keyUsage=critical,keyCertSign") if key_usage else ()
        for name in ("ca", "other-ca"):
            self._key(name)
            self._openssl(
                *("req", "-x509", "-new", "-key", f"{name}.key", "-subj", f"/CN={name} of the tests"),
                *("-days", "30", "-out", f"{name}.pem", *usage),
            )

    @property
    def ca(self) -> Path:
        return self.folder / "ca.pem"

    @property
    def other_ca(self) -> Path:
        return self.folder / "other-ca.pem"

    def issue(
        self,
        name: str,
        *,
        names: Sequence[str] = (),
        ips: Sequence[str] = (),
        ca: str = "ca",
        days: int = 30,
        usage: str = "",
    ) -> tuple[Path, Path]:
        """Issue a certificate and return it and its key; with 0 `days` it expires within a second."""
        self._key(name)
        self._openssl("req", "-new", "-key", f"{name}.key", "-subj", f"/CN={name}", "-out", f"{name}.csr")
        alternative = ",".join([*(f"DNS:{host}" for host in names), *(f"IP:{ip}" for ip in ips)])
        extensions = {"subjectAltName": alternative, "extendedKeyUsage": usage}
        lines = (f"{extension}={value}\n" for extension, value in extensions.items() if value)
        (self.folder / f"{name}.ext").write_text("".join(lines))
        self._openssl(
            *("x509", "-req", "-in", f"{name}.csr", "-CA", f"{ca}.pem", "-CAkey", f"{ca}.key"),
            *("-CAcreateserial", "-days", str(days), "-extfile", f"{name}.ext", "-out", f"{name}.pem"),
        )
        return self.folder / f"{name}.pem", self.folder / f"{name}.key"

    @property
    def server_options(self) -> list[str]:
        """The options that make a server use the certificate `node`."""
        files = {"ca-cert": "ca.pem", "cert": "node.pem", "key": "node.key"}
        return [
            word for key, file in files.items() for word in (f"--tls-{key}-file", str(self.folder / file))
        ]

    def _key(self, name: str) -> None:
        self._openssl("ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out", f"{name}.key")

    def _openssl(self, *words: str) -> None:
        done = subprocess.run(
            ["openssl", *words], cwd=self.folder, capture_output=True, text=True, check=False, timeout=30
        )
        assert done.returncode == 0, f"openssl {' '.join(words)}: {done.stderr}"
