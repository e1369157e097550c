"""`explain` shows the manual: complete, with commands that can be pasted, and links that can be followed."""

import io
import re

import pytest
from rich.console import Console

from clusterboot.render import explain_text, explanations, manual
from clusterboot.render.page import Page
from tests.docs.pages import PAGES, TEXTS, blocks
from tests.harness.cli import clusterboot

TOPICS = manual.read_topics()
ENTRIES = {entry.code: entry for entry in explanations.read_entries()}


def shown(name):
    page = Page(Console(file=io.StringIO(), width=60))
    explain_text.add_topic(page, TOPICS[name])
    page.print()
    return page.console.file.getvalue()


def dead_links(text):
    return set(re.findall(r"clusterboot explain ([a-z][\w/-]*)", text)) - TOPICS.keys() - ENTRIES.keys()


@pytest.mark.parametrize("name", PAGES)
def test_a_page_is_shown_in_full_and_its_commands_are_not_wrapped(name):
    text = shown(name)
    for block in blocks(PAGES[name], r"\w+"):
        assert block.strip() in text
    for command in re.findall(r"`(clusterboot [^`\n\\]*)`", PAGES[name]):
        assert command in text
    without_markup = re.sub(
        r"(?s)```\w*|<picture>.*?</picture>|<br>|\]\(.*?\)|\[\S+\.md(?=\])", " ", PAGES[name]
    )
    assert set(re.findall(r"\w+", without_markup)) <= set(re.findall(r"\w+", text))
    assert not re.search(r"`|\]\(|\|---|<br>|<img", text)
    assert dead_links(text) == set()


def test_entries_and_hints_lead_only_to_what_explain_shows():
    for entry in ENTRIES.values():
        assert dead_links(entry.text) == set(), entry.code
        assert ".md" not in entry.text, entry.code
    for file, text in TEXTS.items():
        assert dead_links(text) == set(), file


def test_no_code_hides_a_page():
    assert TOPICS.keys().isdisjoint(ENTRIES)


def test_a_section_has_its_subsections_and_nothing_else():
    text = shown("security/tls")
    assert text.startswith("TLS\n───\n")
    assert "\nRenew the certificates\n" in text
    assert "Untrusted nodes" not in text
    assert "Switch a running cluster" not in shown("security/renew-the-certificates")


def test_quotes_in_a_command_are_told_from_those_around_it():
    assert "\"'clusterboot[embedded] @ git+URL'\"" in shown("install")


def test_each_cell_of_a_table_has_its_title():
    assert "- Status: 1\n  Meaning: Internal error" in shown("commands/exit-status")


def test_the_help_leads_to_the_list_of_pages():
    assert "The manual: clusterboot explain\n" in clusterboot("--help").out
    listed = clusterboot("explain").out.partition("Pages of the manual\n")[2]
    assert [line.split()[0] for line in listed.splitlines()] == list(PAGES)


@pytest.mark.parametrize("typed", ["resize/add-nodes", "docs/resize.md#add-nodes"])
def test_a_section_is_named_with_a_slash_or_as_a_link(typed):
    assert clusterboot("explain", typed).out.startswith("Add nodes\n")


def test_json_has_the_markdown():
    [page] = clusterboot("explain", "worst-hour", "-o", "json").json()["pages"]
    assert page == {"name": "worst-hour", "title": "The cluster is down", "markdown": PAGES["worst-hour"]}


@pytest.mark.parametrize(
    ("typed", "advice"),
    [
        ("worsthour", "did you mean 'worst-hour'?"),
        ("resize/add-node", "run 'clusterboot explain resize'"),
        ("roll", "run 'clusterboot roll --help'"),
        ("../README.md", "unknown code or page"),
    ],
)
def test_an_unknown_page_gets_advice(typed, advice):
    outcome = clusterboot("explain", typed)
    assert outcome.exit == 2
    assert advice in outcome.err
