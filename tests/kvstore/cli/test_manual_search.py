"""Tests of ``kv-cluster manual`` against a small fake manual."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from cluster_manager import main
from kvstore.cli import manual

PAGES = {
    "README.md": "# KV Store\n\nA reboot loses nothing. Zones are far apart.\n",
    "CHANGELOG.md": "# Changes\n\n## Reboot\n\nReboot, reboot.\n",
    "docs/FROM_REDIS.md": (
        "# From Redis\n\n## Reboot a machine\n\n```\n# a comment\n```\n\n### Afterwards\n\nWait.\n\n"
        "## Disk size\n\nEnough.\n"
    ),
    "docs/LOCKS.md": "# Locks\n\n## Lock size\n\nSmall, with TLS and logging.\n",
    "tests/raft/README.md": "# Mistakes\n",
    "docs/adr/0001-names.md": "# Names\n",
    "docs/adr/0018-one-loop.md": "# One loop\n\n## Far zones\n\nZones, zones and a spare.\n",
    "deploy/alerts.yml": "# not a heading\ngroups:\n",
    "deploy/password": "secret",
}


@pytest.fixture
def show(tmp_path: Path, monkeypatch, capsys) -> Iterator[Callable[[str], str]]:
    for name, text in PAGES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.setattr(manual, "_ROOT", tmp_path)
    manual.pages.cache_clear()

    def show(arguments: str) -> str:
        assert main(["manual", *arguments.split()]) == 0
        return capsys.readouterr().out

    yield show
    manual.pages.cache_clear()


def test_documentation_viewer_lists_all_pages_if_given_no_arguments(show) -> None:
    listed = show("")

    assert "from_redis" in listed and "From Redis" in listed and "deploy/alerts.yml" in listed
    assert "password" not in listed


@pytest.mark.parametrize(
    ("typed", "page"),
    [
        *((name, "docs/FROM_REDIS.md") for name in ("from-redis", "docs/FROM_REDIS.md")),
        ("tests/raft/README.md", "tests/raft/README.md"),
        ("lock", "docs/LOCKS.md"),
        ("adr/0001", "docs/adr/0001-names.md"),
        ("adr/0001-former", "docs/adr/0001-names.md"),
        ("adr/1", "docs/adr/0001-names.md"),
        ("../deploy/alerts.yml", "deploy/alerts.yml"),
    ],
)
def test_documentation_viewer_prints_the_named_page(show, typed: str, page: str) -> None:
    assert show(typed) == PAGES[page]


@pytest.mark.parametrize(
    ("typed", "heading"),
    [
        ("reboot", "## Reboot a machine"),
        ("How do I reboot?", "## Reboot a machine"),
        ("disk sizing", "## Disk size"),
        ("ssl", "## Lock size"),
        ("logs", "## Lock size"),
        ("zone", "# KV Store"),
        ("far zones", "# KV Store"),  # an ADR ranks last, even if its heading matches
        ("spare", "## Far zones"),
        ("a volume of what size?", "## Disk size"),
        ("changelog reboot", "## Reboot"),
        ("FROM_REDIS.md#disk-size", "## Disk size"),
    ],
)
def test_searching_the_manual_shows_the_section_that_matches_best(
    show, typed: str, heading: str
) -> None:
    assert show(typed).splitlines()[2] == heading


def test_searching_the_manual_shows_every_page_with_a_matching_heading(show) -> None:
    assert {"Enough.", "Small, with TLS and logging."} <= {*show("size").splitlines()}
    assert "Enough." not in show("locks size")


def test_searching_the_manual_suggests_commands_that_show_further_matches(show) -> None:
    section, _, others = show("reboot").partition("See also:\n")

    assert "Wait." in section and "Enough." not in section
    commands = [line.partition(" manual ")[2] for line in others.splitlines()]
    assert {show(command).splitlines()[2] for command in commands} == {"# KV Store", "## Reboot"}


@pytest.mark.parametrize("typed", ["zebra", "?"])
def test_searching_the_manual_exits_with_status_1_if_nothing_matches(
    show, capsys, typed: str
) -> None:
    assert main(["manual", typed]) == 1
    assert "the manual has nothing on" in capsys.readouterr().err
