"""Fetches the suites and the programs that run them, at pinned versions, into ``.suites/downloads``.

Each download has a directory whose name depends on its pins, so changing a pin fetches it anew.
"""

import fcntl
import hashlib
import shutil
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from kvstore.version import REDIS_VERSION
from tests.support.program import ROOT

CACHE: Final = ROOT / ".suites"
REQUIREMENTS: Final = Path(__file__).with_name("requirements.txt")
# The name of a suite's source archive in the directory of its download.
ARCHIVE: Final = "source.tar.gz"
FETCH_TIMEOUT_S: Final = 600


class SetupError(Exception):
    """The suites can't run on this machine. The message says what to do."""


@dataclass(frozen=True)
class Download:
    """Something from a package registry. ``install`` gets an empty directory and the pins."""

    name: str
    pins: tuple[str, ...]
    install: Callable[[Path, tuple[str, ...]], None]

    @property
    def directory(self) -> Path:
        digest = hashlib.sha256(repr(self.pins).encode()).hexdigest()
        return CACHE / "downloads" / f"{self.name}-{digest[:8]}"

    def fetch(self) -> None:
        """Install this unless an earlier run has. Raises SetupError."""
        complete = self.directory / "complete"
        self.directory.parent.mkdir(parents=True, exist_ok=True)
        with self.directory.with_suffix(".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not complete.exists():
                print(f"Fetching {self.name}", flush=True)
                shutil.rmtree(self.directory, ignore_errors=True)
                self.directory.mkdir()
                self.install(self.directory, self.pins)
                complete.touch()


def require_program(program: str, advice: str) -> None:
    if not shutil.which(program):
        raise SetupError(f"`{program}` is not in PATH. {advice}")


def _run(directory: Path, *argv: object) -> str:
    """Run a package manager, and return its standard output."""
    words = [str(each) for each in argv]
    try:
        done = subprocess.run(
            words, cwd=directory, capture_output=True, text=True, timeout=FETCH_TIMEOUT_S
        )
    except subprocess.TimeoutExpired as error:
        raise SetupError(f"{error}. Check that the package registry can be reached.") from None
    if done.returncode:
        raise SetupError(f"`{' '.join(words)}` has failed:\n{done.stdout}{done.stderr}")
    return done.stdout


def _install_from_conda(directory: Path, pins: tuple[str, ...]) -> None:
    require_program("micromamba", f"Install it: it fetches {' '.join(pins)} from conda-forge.")
    create = "micromamba", "create", "--yes", "--quiet", "--channel=conda-forge"
    _run(directory, *create, "--prefix", directory / "env", *pins)


def _install_python_environment(directory: Path, pins: tuple[str, ...]) -> None:
    _run(directory, sys.executable, "-m", "venv", "env")
    _run(directory, directory / "env/bin/pip", "install", "--no-deps", *pins)


def _download_python_source(directory: Path, pins: tuple[str, ...]) -> None:
    (pin,) = pins
    only_source = "--no-deps", "--no-binary", pin.partition("==")[0]
    _run(directory, PYTHON.directory / "env/bin/pip", "download", *only_source, pin)
    _rename_archive(directory, "*.tar.gz")


def _install_from_npm(directory: Path, pins: tuple[str, ...]) -> None:
    """Download the archive of the first package, and install the others."""
    require_program("npm", "Install Node.js 26.")
    _run(directory, "npm", "pack", pins[0])
    _rename_archive(directory, "*.tgz")
    _run(directory, "npm", "install", "--ignore-scripts", "--no-audit", "--prefix=.", *pins[1:])


def _download_debian_source(directory: Path, pins: tuple[str, ...]) -> None:
    """Use the machine's Debian mirror with private package lists, which needs no root."""
    release, package, version = pins
    advice = f"The tests of {package} come from Debian: run them on Debian, or name other suites."
    require_program("apt-get", advice)
    mirrors = _run(directory, "apt-get", "indextargets", "--format=$(REPO_URI)", "Label: Debian")
    if not mirrors:
        raise SetupError(f"apt knows no Debian mirror, or needs `apt-get update`. {advice}")
    (directory / "sources.list").write_text(f"deb-src {mirrors.split()[0]} {release} main\n")
    (directory / "lists/partial").mkdir(parents=True)
    apt = (
        *("apt-get", "-o", f"Dir::Etc::SourceList={directory}/sources.list"),
        *("-o", "Dir::Etc::SourceParts=-", "-o", f"Dir::State::Lists={directory}/lists"),
        *("-o", f"Dir::Cache={directory}/lists"),
    )
    _run(directory, *apt, "update", "--error-on=any")
    _run(directory, *apt, "source", "--download-only", package)
    shutil.rmtree(directory / "lists")
    # Debian's updates change only its patches, so the original archive stays the same.
    _rename_archive(directory, f"{package}_{version}.orig.tar.gz")


def _rename_archive(directory: Path, pattern: str) -> None:
    archive = next(directory.glob(pattern), None)
    if archive is None:
        raise SetupError(f"The registry no longer has {pattern}. Change the pin in downloads.py.")
    archive.rename(directory / ARCHIVE)


def python_source(package: str) -> Download:
    """Return the source archive of a package in ``requirements.txt``."""
    pins = tuple(pin for pin in PYTHON.pins if pin.startswith(f"{package}=="))
    return Download(f"{package}-source", pins, _download_python_source)


PYTHON: Final = Download(
    "python",
    tuple(line for line in REQUIREMENTS.read_text().splitlines() if not line.startswith("#")),
    _install_python_environment,
)
# The control is the release that the nodes report, because suites choose their tests by it.
REDIS: Final = Download("redis-server", (f"redis-server={REDIS_VERSION}",), _install_from_conda)
TCL: Final = Download("tcl", ("tk=8.6.13",), _install_from_conda)
# No registry has the source of Redis 7.4. The next release has all its tests, and those of later
# features do not count, because the control fails them.
REDIS_TESTS: Final = Download("redis-tests", ("trixie", "redis", "8.0.2"), _download_debian_source)
BOTTLENECK: Final = Download(
    "bottleneck", ("bottleneck@2.19.5", "mocha@12.0.3", "ioredis@6.2.0"), _install_from_npm
)
