"""Unpacks released versions from the git history, for compatibility tests."""

import compileall
import io
import shutil
import subprocess
import tarfile
import tempfile
from collections.abc import Container, Iterable
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from tests.raft.support.root import ROOT


class Release(NamedTuple):
    """A released version: its git commit and its feature level."""

    commit: str
    level: int

    @property
    def protocol(self) -> int:
        """The peer protocol version. 0.8.0, 0.10.0 and 0.15.0 raised only the feature level."""
        return {9: 8, 10: 9, 11: 9, 12: 9}[self.level] if self.level > 8 else self.level


RELEASED: Final = {
    "0.1.0": Release("4b0cb43", 1),
    "0.4.0": Release("e7266ee", 4),
    "0.5.0": Release("de6a4be", 6),
    "0.6.0": Release("db8d712", 7),
    "0.7.0": Release("71388c47", 8),
    "0.8.0": Release("b0c9e748", 9),
    "0.9.0": Release("87558be4", 10),
    "0.10.0": Release("83ae68c7", 11),
    "0.11.0": Release("57ca4047", 11),
    "0.12.0": Release("5a85b32a", 11),
    "0.13.0": Release("db7e256b", 11),
    "0.14.0": Release("879f700c", 11),
    "0.15.0": Release("4c81d9b7", 12),
}
LAST_RELEASE: Final = [*RELEASED][-1]
# Compiled releases are cached, because compiling one takes five times as long as starting it.
_CACHE: Final = ROOT / ".pytest_cache" / "releases"


def sampled(versions: Iterable[str], in_ci: Container[str] = (LAST_RELEASE,)) -> list[object]:
    """Return pytest parameters for these versions, marked ``exhaustive`` unless they are ``in_ci``."""
    return [
        pytest.param(each, marks=() if each in in_ci else pytest.mark.exhaustive)
        for each in versions
    ]


def older_tree(directory: Path, version: str) -> Path:
    """Copy a release's files into ``directory``. Skip the test if there is no git history."""
    # Another test may be running the cached tree, and Python's temporary files then come and go.
    temporary = shutil.ignore_patterns("*.pyc.*")
    return shutil.copytree(cached_tree(version), directory, ignore=temporary, dirs_exist_ok=True)


def cached_tree(version: str) -> Path:
    """Return the cached copy of a release's files. All tests share it, so do not modify it."""
    cached = _CACHE / RELEASED[version].commit
    if not cached.exists():
        _unpack(version, cached)
    return cached


def _unpack(version: str, to: Path) -> None:
    """Unpack and compile a release. Other processes never see a half-written ``to``."""
    if shutil.which("git") is None:
        pytest.skip("git is not installed")
    packed = subprocess.run(
        ["git", "archive", RELEASED[version].commit],
        cwd=ROOT,
        capture_output=True,
        check=False,
    )
    if packed.returncode != 0:
        pytest.skip(f"not a full clone: version {version} is not here")
    to.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=to.parent) as scratch:
        tree = Path(scratch, "tree")
        with tarfile.open(fileobj=io.BytesIO(packed.stdout)) as files:
            files.extractall(tree)
        for package in ("kvstore", "raft"):
            compileall.compile_dir(tree / package, quiet=2)
        try:
            tree.rename(to)
        except OSError:
            if not to.exists():  # if it exists, another process has unpacked the same release first
                raise
