"""Extracts the code blocks from the README and the manual, for today and for each release."""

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
RECIPES: Final = r"^docs/REDIS_PY.md python\n# \w+\.py"
# From these releases on, as today, a page's shell blocks must run in order, from top to bottom.
RUN_BY_PAGE: Final = [version for version, release in RELEASED.items() if release.level >= 8]
# The examples that are not run here, with the reasons. Each key is a pattern for ``matches``.
NOT_RUN_TODAY: Final = {
    r"^(README|docs/QUICKSTART)": "tests/project/test_readme.py runs them",
    RECIPES: "tests/compatibility/libraries/recipes runs them",
    r"^docs/PROXY.md (python|javascript|ruby|php|go)\n": "tests/compatibility/libraries/test_proxy_examples.py runs them",
    r"^docs/LIBRARIES.md (?!python|\w+\n(\[cache|\$wg|PREFECT))": "test_library_examples.py runs them",
    r"^docs/LIBRARIES.md (ini|php)\n": "needs Gitea, MediaWiki or Prefect",
    r"^docs/(PRODUCTION|DISASTER_RECOVERY|CLUSTERING.md bash\n# On )": "tests/project/guides runs them",
    r"^\S+ text\n": "the output of a command, or flags of another program",
    r"^docs/(ARCHITECTURE_VISUAL_GUIDE|TESTING_GUIDE|BENCHMARKS)": "for those who change the code",
    r"\npip install ": "tests/project/test_packaging.py installs",
    r"\ndeploy\b": "test_rollback.py runs them",
    r"releases\.sh": "tests/project/test_releases.py runs it",
    r"rclone": "needs rclone and an S3 server",
    r"^(deploy/|docs/KUBERNETES|docs/IN_PLACE_OF_REDIS.md yaml)|systemctl|docker |kubectl|@reboot": "needs systemd, cron or a container engine",
}


class Example(NamedTuple):
    version: str
    page: str  # The file's path in the repository.
    language: str
    text: str

    @property
    def is_shell(self) -> bool:
        return self.language in ("bash", "sh")


def git(*arguments: str) -> str:
    try:
        return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True)
    except (OSError, subprocess.CalledProcessError):
        pytest.skip("not a full clone: the earlier releases are not here")


@cache
def all_examples() -> tuple[Example, ...]:
    """Return the code blocks of all releases, oldest release first and in page order."""
    return tuple(
        Example(version, page, language, textwrap.dedent(text))
        for version, (commit, _) in RELEASED.items()
        for page in filter(_PAGE.fullmatch, git("ls-tree", "-r", "--name-only", commit).split())
        for _, language, text in _BLOCK.findall(git("show", f"{commit}:{page}"))
    )


@cache
def todays_examples() -> tuple[Example, ...]:
    pages = ("README.md", "deploy/README.md", *(f"docs/{p.name}" for p in ROOT.glob("docs/*.md")))
    return tuple(
        Example("today", page, language, textwrap.dedent(text))
        for page in sorted(pages)
        for _, language, text in _BLOCK.findall((ROOT / page).read_text())
    )


def example_files(folder: str) -> dict[str, str]:
    """Return the source of each program in a folder of examples/, by file name."""
    return {path.name: path.read_text() for path in (ROOT / "examples" / folder).glob("*.*")}


def released_example_files() -> list[Example]:
    """Return the programs in the subfolders of examples/, for each release."""
    return [
        Example(version, path, path.rpartition(".")[2], git("show", f"{commit}:{path}"))
        for version, (commit, _) in RELEASED.items()
        for path in git("ls-tree", "-r", "--name-only", commit, "examples").split()
        if path.count("/") == 2
    ]


def on_page(version: str, page: str) -> list[Example]:
    return [each for each in all_examples() if (each.version, each.page) == (version, page)]


def matches(pattern: str, example: Example) -> bool:
    """Search for the pattern in a line "PAGE LANGUAGE" followed by the example's text."""
    return bool(re.search(pattern, f"{example.page} {example.language}\n{example.text}", re.DOTALL))


def released_recipes(version: str) -> dict[str, str]:
    """Return a release's redis-py recipes, keyed by the file name in their first line."""
    recipes = (e for e in all_examples() if e.version == version and matches(RECIPES, e))
    return {each.text.split()[1]: each.text for each in recipes}
