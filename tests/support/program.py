"""Lists the project's source files, and copies them for tests that modify the code."""

import shutil
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from importlib.util import cache_from_source
from pathlib import Path
from typing import Final

from tests.raft.support.root import ROOT as ROOT

PACKAGES: Final = ("raft", "kvstore")
RUN_TIMEOUT_S: Final = 600


def sources(root: Path = ROOT) -> Iterator[Path]:
    """Yield the top-level programs and all modules of the packages."""
    yield from sorted(root.glob("*.py"))
    for package in PACKAGES:
        # `pip install` leaves copies in a folder "build".
        yield from sorted(
            p for p in (root / package).rglob("*.py") if root / package / "build" not in p.parents
        )


def run_program(argv: Sequence[object], cwd: Path, environ: Mapping[str, str]) -> str:
    """Run a program and return its stdout and stderr. Raise AssertionError if it fails."""
    done = subprocess.run(
        list(map(str, argv)),
        cwd=cwd,
        env=environ,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=RUN_TIMEOUT_S,
    )
    assert done.returncode == 0, f"{argv}\n{done.stdout}"
    return done.stdout


def copy_program(to: Path, root: Path = ROOT) -> Path:
    """Copy the programs and packages of ``root`` into ``to``, which is created if necessary."""
    # The copies keep their modification times, so the cached bytecode stays valid.
    compiled = (Path(cache_from_source(path)) for path in sources(root))
    lua = root.glob("kvstore/node/scripts/*.lua")
    for path in (*sources(root), *filter(Path.exists, compiled), *lua):
        target = to / path.relative_to(root)
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(path, target)
    return to
