"""Installs or finds Redis' client libraries, for the programs of ``benchmarks/clients``.

Those for Python and Node.js are fetched from PyPI and npm. The others must be installed: PHP's
extension, Ruby's gems, and go-redis as source under ``GOPATH``, where Debian's package puts it.
Each function raises LoadError if its runtime or its library is missing.
"""

import json
import os
import shutil
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from benchmarks.harness.report import print_progress
from benchmarks.harness.systems import ROOT, missing_program, run_tool
from benchmarks.harness.workload import LoadError

CLIENTS: Final = ROOT / "benchmarks" / "clients"
DEBIAN_GOPATH: Final = "/usr/share/gocode"


class Installed(NamedTuple):
    """A library's version, and the command that runs a program with it."""

    version: str
    command: Sequence[str]


# Takes a scratch directory, and the name of a program without its suffix.
Installer = Callable[[Path, str], Installed]


def install_available(
    installers: Mapping[str, Installer], directory: Path, program: str
) -> Iterator[tuple[str, Installed]]:
    """Yield each library that is to be had, with its name. Say why any other is skipped."""
    for name, install in installers.items():
        try:
            yield name, install(directory, program)
        except LoadError as error:
            print_progress(f"{name} is skipped: {error}")


def from_pypi(package: str, major: int, needs: Iterable[str] = ()) -> Installer:
    def install(directory: Path, program: str) -> Installed:
        target = directory / f"{package}-{major}"
        if not target.exists():
            pip = (sys.executable, "-m", "pip", "install", "--quiet", "--target", str(target))
            _run(*pip, f"{package}=={major}.*", *needs)
        # A program finds what lies beside it before anything that is installed.
        for name in ("incrementer", program):
            shutil.copy(CLIENTS / f"{name}.py", target)
        (metadata,) = target.glob(f"{package.replace('-', '_')}-*.dist-info")
        version = metadata.stem.partition("-")[2]
        return Installed(version, (sys.executable, str(target / f"{program}.py")))

    return install


def from_npm(package: str, needs: Iterable[str] = ()) -> Installer:
    def install(directory: Path, program: str) -> Installed:
        npm = ("npm", "install", "--silent", "--no-audit", "--no-fund", "--prefix", str(directory))
        _run(*npm, package, *needs)
        manifest = json.loads((directory / "node_modules" / package / "package.json").read_text())
        script = shutil.copy(CLIENTS / f"{program}.mjs", directory)
        return Installed(manifest["version"], ("node", str(script)))

    return install


def ruby_gem(gem: str, major: int) -> Installer:
    def find(_directory: Path, program: str) -> Installed:
        ask = (
            f"print Gem::Specification.find_all_by_name('{gem}', '~> {major}.0').map(&:version).max"
        )
        if not (version := _run("ruby", "-e", ask)):
            raise LoadError(f"the gem {gem} {major} is not installed")
        return Installed(version, ("ruby", str(CLIENTS / f"{program}.rb")))

    return find


def phpredis(_directory: Path, program: str) -> Installed:
    if not (version := _run("php", "-r", "echo phpversion('redis');")):
        raise LoadError("PHP's extension redis is not installed")
    return Installed(version, ("php", str(CLIENTS / f"{program}.php")))


def go_redis(directory: Path, program: str) -> Installed:
    executable = str(build_go(CLIENTS.joinpath(f"{program}.go").read_text(), directory))
    return Installed(_run(executable, "version"), (executable,))


def go_path() -> list[Path]:
    """The directories whose ``src`` may have libraries for Go."""
    return [
        Path(path)
        for path in (*os.environ.get("GOPATH", "").split(os.pathsep), DEBIAN_GOPATH)
        if path
    ]


def build_go(source: str, directory: Path) -> Path:
    """Compile a program with the libraries under ``GOPATH``, and return the executable."""
    package = directory / "go" / "src" / "program"
    package.mkdir(parents=True)
    (package / "main.go").write_text(source)
    # Outside of module mode, an import path may end in /v9 only beside such a file.
    (package / "go.mod").write_text("module program\n")
    paths = map(str, [directory / "go", *go_path()])
    settings = {"GO111MODULE": "off", "GOPATH": os.pathsep.join(paths)}
    executable = directory / "go" / "program"
    _run("go", "build", "-o", str(executable), "program", environment={**os.environ, **settings})
    return executable


def _run(*argv: str, environment: Mapping[str, str] | None = None) -> str:
    if missing := missing_program(argv[0]):
        raise LoadError(missing)
    return run_tool(argv, environment=environment)
