"""Rewrites a copy of the source for PyPI: `python scripts/prepare_for_pypi.py DIRECTORY`, from `make pypi`.

PyPI shows the README without the repository around it, and a published description cannot be edited. So links
and pictures get the absolute addresses that they have at the release's tag, and the README installs by name.
The repository itself names no address, and no package on an index, until it is published.
"""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path
from urllib.parse import urljoin

_INSTALL_FROM_CLONE = "pip install '.[embedded]'"
_INSTALL_BY_NAME = "pip install 'clusterboot[embedded]'"
# What comes before the address, and the address.
_PICTURE = re.compile(r'(!\[[^\]]*\]\(|\b(?:src|srcset)=")([^)"]+)')
_LINK = re.compile(r'(\]\(|\bhref=")([^)"]+)')


def description(readme: str, repository: str, tag: str) -> str:
    """Return the README as PyPI should show it. `repository` is OWNER/NAME on GitHub."""
    if _INSTALL_FROM_CLONE not in readme:
        sys.exit(
            f"README.md no longer has {_INSTALL_FROM_CLONE}. Run 'make package' before each 'make pypi'. "
            f"If the README has changed, update {Path(__file__).name}."
        )
    text = readme.replace(_INSTALL_FROM_CLONE, _INSTALL_BY_NAME)
    # A picture needs the file itself, and not GitHub's page about it.
    text = _make_absolute(_PICTURE, text, f"https://raw.githubusercontent.com/{repository}/{tag}/README.md")
    return _make_absolute(_LINK, text, f"https://github.com/{repository}/blob/{tag}/README.md")


def _make_absolute(pattern: re.Pattern[str], text: str, base: str) -> str:
    return pattern.sub(lambda match: match[1] + urljoin(base, match[2]), text)


def project_urls(repository: str, tag: str) -> str:
    """Return the table of pyproject.toml that PyPI shows beside the description."""
    home = f"https://github.com/{repository}"
    return (
        "[project.urls]\n"
        f'Repository = "{home}"\n'
        f'Documentation = "{home}/blob/{tag}/README.md#documentation"\n'
        f'Changelog = "{home}/blob/{tag}/CHANGELOG.md"\n'
        f'Issues = "{home}/issues"\n'
    )


def main() -> None:
    """Rewrite README.md and pyproject.toml in the directory that the command line names."""
    repository = os.environ.get("GITHUB_REPOSITORY")
    tag = os.environ.get("GITHUB_REF_NAME")
    if not repository or not tag:
        sys.exit("Set GITHUB_REPOSITORY to OWNER/NAME, and GITHUB_REF_NAME to the tag, as GitHub does.")
    source = Path(sys.argv[1])
    readme = source / "README.md"
    readme.write_text(description(readme.read_text(encoding="utf-8"), repository, tag), encoding="utf-8")
    with (source / "pyproject.toml").open("a", encoding="utf-8") as pyproject:
        pyproject.write(f"\n{project_urls(repository, tag)}")


if __name__ == "__main__":
    main()
