"""The README and the manual on PyPI. `make package` also checks the packages with them (checks.py)."""

import re

import pytest

from scripts.prepare_for_pypi import description, installed_page
from tests.docs.pages import PAGES, README

INSTALL = "pip install '.[embedded]'\n"
PAGE = "https://github.com/OWNER/NAME/blob/v1.2.3"
FILE = "https://raw.githubusercontent.com/OWNER/NAME/v1.2.3"
# What a reader of the installed manual could not use.
UNPUBLISHED = re.compile(r"git\+URL|OWNER/REPOSITORY|URL is th|this\s+repository|install '?\.|a\s+clone,")


@pytest.mark.parametrize(
    ("written", "published"),
    [
        ("[a](docs/a.md#b) · [c](C.md)", f"[a]({PAGE}/docs/a.md#b) · [c]({PAGE}/C.md)"),
        ("[a](#install)", f"[a]({PAGE}/README.md#install)"),
        ('<a href="docs/a.md">', f'<a href="{PAGE}/docs/a.md">'),
        ("![a, b](docs/a.svg)", f"![a, b]({FILE}/docs/a.svg)"),
        ("[![a](a.svg)](a.md)", f"[![a]({FILE}/a.svg)]({PAGE}/a.md)"),
        (
            '<source srcset="a.svg"><img src="b.svg">',
            f'<source srcset="{FILE}/a.svg"><img src="{FILE}/b.svg">',
        ),
        ("[a](https://example.com/a#b)", "[a](https://example.com/a#b)"),
    ],
)
def test_links_and_pictures_become_absolute(written, published):
    assert description(INSTALL + written, "OWNER/NAME", "v1.2.3").splitlines()[1] == published


def test_only_the_addresses_and_the_install_command_change():
    published = description(README, "OWNER/NAME", "v1.2.3")
    relative = published.replace(f"{PAGE}/", "").replace(f"{FILE}/", "")
    assert relative == README.replace(INSTALL, "pip install 'clusterboot[embedded]'\n")
    assert INSTALL not in published


def test_a_readme_with_another_install_command_is_not_published():
    with pytest.raises(SystemExit, match=r"README\.md no longer has pip install"):
        description("pipx install .\n", "OWNER/NAME", "v1.2.3")


@pytest.mark.parametrize("name", PAGES)
def test_an_installed_page_needs_no_clone_and_has_no_placeholder(name):
    page = installed_page(name, PAGES[name], "OWNER/NAME", "v1.2.3")
    assert UNPUBLISHED.findall(page) == []
    assert set(re.findall(r"\]\(\.\./([^)#]*)", page)) <= {"clusterboot/explain.md"}


def test_an_installed_page_links_to_the_examples_at_the_tag():
    page = installed_page("form", PAGES["form"], "OWNER/NAME", "v1.2.3")
    assert f"]({PAGE}/topologies/zones.yaml)" in page
    assert "](topology.md)" in page
