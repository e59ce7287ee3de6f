"""Extracts the code blocks from the README and the manual, for today and for the last release."""

import re
import subprocess
import textwrap
from functools import cache
from typing import Final, NamedTuple

import pytest

from tests.raft.support.released import LAST_RELEASE, RELEASED
from tests.support.program import ROOT

_BLOCK: Final = re.compile(r"^( *)```(\w*)\n(.*?)^\1```", re.MULTILINE | re.DOTALL)
_COMMIT: Final = RELEASED[LAST_RELEASE].commit
_PAGE: Final = re.compile(r"(raft/|deploy/)?README\.md|docs/\w+\.md")
_FOR_DEVELOPERS: Final = (
    r"docs/(ARCHITECTURE_VISUAL_GUIDE|BENCHMARKS|FILE_MANIFEST|IMPLEMENTATION_SUMMARY)"
)
RECIPES: Final = r"^docs/REDIS_PY.md python\n# \w+\.py"
# The examples that are not run here, with the reasons. Each key is a pattern for ``matches``.
NOT_RUN_TODAY: Final = {
    r"^(README|docs/QUICKSTART)": "tests/project/test_readme.py runs them",
    RECIPES: "tests/compatibility/libraries/recipes runs them",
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
    page: str  # The file's path in the repository.
    language: str
    text: str

    @property
    def is_shell(self) -> bool:
        return self.language in ("bash", "sh")


def git(*arguments: str) -> str:
    try:
        return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True)
    except OSError, subprocess.CalledProcessError:
        pytest.skip("not a full clone: the last release is not here")


@cache
def released_pages() -> dict[str, str]:
    """Return the text of each page of the last release's user docs, by its path."""
    paths = filter(_PAGE.fullmatch, git("ls-tree", "-r", "--name-only", _COMMIT).split())
    return {
        path: git("show", f"{_COMMIT}:{path}")
        for path in paths
        if not re.match(_FOR_DEVELOPERS, path)
    }


@cache
def released_examples() -> tuple[Example, ...]:
    """Return the code blocks of the last release, in page order."""
    return tuple(
        Example(page, language, textwrap.dedent(text))
        for page, source in released_pages().items()
        for _, language, text in _BLOCK.findall(source)
    )


@cache
def todays_examples() -> tuple[Example, ...]:
    pages = ("README.md", "deploy/README.md", *(f"docs/{p.name}" for p in ROOT.glob("docs/*.md")))
    return tuple(
        Example(page, language, textwrap.dedent(text))
        for page in sorted(pages)
        for _, language, text in _BLOCK.findall((ROOT / page).read_text())
    )


def example_files(folder: str) -> dict[str, str]:
    """Return the source of each program in a folder of examples/, by file name."""
    return {path.name: path.read_text() for path in (ROOT / "examples" / folder).glob("*.*")}


def released_example_files() -> dict[str, str]:
    """Return the source of each program in the last release's subfolders of examples/, by path."""
    paths = git("ls-tree", "-r", "--name-only", _COMMIT, "examples").split()
    return {path: git("show", f"{_COMMIT}:{path}") for path in paths if path.count("/") == 2}


def released_on_page(page: str) -> list[Example]:
    return [each for each in released_examples() if each.page == page]


def matches(pattern: str, example: Example) -> bool:
    """Search for the pattern in a line "PAGE LANGUAGE" followed by the example's text."""
    return bool(re.search(pattern, f"{example.page} {example.language}\n{example.text}", re.DOTALL))
