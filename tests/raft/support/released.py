"""The released versions, from the repository's history."""

from __future__ import annotations

import io
import shutil
import subprocess
import tarfile
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from tests.raft.support.root import ROOT


class Release(NamedTuple):
    """A version of the program."""

    commit: str
    level: int


RELEASED: Final = {
    "0.1.0": Release("4b0cb43", 1),
    "0.4.0": Release("e7266ee", 4),
    "0.5.0": Release("de6a4be", 6),
    "0.6.0": Release("db8d712", 7),
    "0.7.0": Release("71388c47", 8),
}
# CI has no time for every release. This one is closest to its successor.
_EXHAUSTIVE: Final = ("0.6.0",)


def sampled(versions: Iterable[str]) -> list[object]:
    """Return pytest parameters for these versions, some of them marked ``exhaustive``."""
    return [
        pytest.param(each, marks=pytest.mark.exhaustive if each in _EXHAUSTIVE else ())
        for each in versions
    ]


def older_tree(directory: Path, version: str) -> Path:
    """The files of an older version, unpacked there. Skips the test without the git history."""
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
    with tarfile.open(fileobj=io.BytesIO(packed.stdout)) as files:
        extract(files, directory)
    return directory


def extract(archive: tarfile.TarFile, directory: Path) -> None:
    """Extract one of the project's own archives. Debian 12's Python, 3.11.2, has no filters."""
    archive.extraction_filter = getattr(tarfile, "data_filter", None)
    archive.extractall(directory)
