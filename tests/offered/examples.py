"""The code blocks in the README and the manual of each release, read from the git history."""

from __future__ import annotations

import re
import subprocess
import textwrap
from functools import cache
from typing import Final, NamedTuple

import pytest

from tests.raft.support.released import RELEASED
from tests.support.program import ROOT

_BLOCK: Final = re.compile(r"^( *)```(\w*)\n(.*?)^\1```", re.MULTILINE | re.DOTALL)
_PAGE: Final = re.compile(r"(raft/|deploy/)?README\.md|docs/\w+\.md")


class Example(NamedTuple):
    version: str
    page: str  # its path
    language: str
    text: str


def _git(*arguments: str) -> str:
    try:
        return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True)
    except (OSError, subprocess.CalledProcessError):
        pytest.skip("not a full clone: the earlier releases are not here")


@cache
def all_examples() -> tuple[Example, ...]:
    """By release, then in the order of each page."""
    return tuple(
        Example(version, page, language, textwrap.dedent(text))
        for version, (commit, _) in RELEASED.items()
        for page in filter(_PAGE.fullmatch, _git("ls-tree", "-r", "--name-only", commit).split())
        for _, language, text in _BLOCK.findall(_git("show", f"{commit}:{page}"))
    )


def on_page(version: str, page: str) -> list[Example]:
    return [each for each in all_examples() if (each.version, each.page) == (version, page)]


def matches(pattern: str, example: Example) -> bool:
    """Whether the pattern is found in ``PAGE LANGUAGE``, a newline, and the example's text."""
    return bool(re.search(pattern, f"{example.page} {example.language}\n{example.text}", re.DOTALL))
