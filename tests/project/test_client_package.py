"""``packaging/client`` installs ``kvstore.redis`` and kv-proxy, and coexists with kv-store-server."""

import ast
import shutil
import subprocess
import sys
import tomllib
import venv
import zipfile
from collections.abc import Iterator
from importlib.metadata import distribution
from pathlib import Path

import pytest

from kvstore.cli.manual_files import manual_files
from kvstore.testing import Cluster
from kvstore.version import VERSION
from tests.support.installed_proxy import incr_through_proxy
from tests.support.program import ROOT, copy_program, run_program

pytestmark = [pytest.mark.cluster, pytest.mark.proof]

PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check")
ENVIRON = {"PIP_NO_INDEX": "1", "PIP_NO_CACHE_DIR": "1"}
IMPORT = "import kvstore.redis.asyncio as module; print(module.__file__)"


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a copy of the project, because a build leaves files beside its sources."""
    root = copy_program(tmp_path_factory.mktemp("source"))
    names = ("pyproject.toml", "requirements.txt", "LICENSE", "kvstore/py.typed")
    for name in (*names, *manual_files(ROOT)):
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(ROOT / name, root / name)
    shutil.copytree(ROOT / "packaging", root / "packaging")
    return root


def build(kind: str, project: Path, into: Path) -> Path:
    program = f"from setuptools import build_meta; print(build_meta.build_{kind}({str(into)!r}))"
    return into / run_program((sys.executable, "-P", "-c", program), project, {}).split()[-1]


@pytest.fixture(scope="module")
def wheel(source: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the client's wheel, next to a wheel of the installed redis-py for offline installs."""
    directory = tmp_path_factory.mktemp("wheels")
    installed = distribution("redis")
    with zipfile.ZipFile(directory / f"redis-{installed.version}-py3-none-any.whl", "w") as archive:
        for file in installed.files or ():
            if file.suffix != ".pyc":
                archive.write(file.locate(), file)
    return build("wheel", source / "packaging/client", directory)


class Environment:
    """A fresh virtual environment with the client, installed from a ``requirements.txt``."""

    def __init__(self, directory: Path, wheel: Path) -> None:
        self.directory = directory
        venv.create(directory / "venv", symlinks=True)
        self.python = directory / "venv/bin/python"
        self.proxy = directory / "venv/bin/kv-proxy"
        (directory / "requirements.txt").write_text(f"{wheel}\n")
        self.pip("install", "--no-compile", f"--find-links={wheel.parent}", "-rrequirements.txt")

    def pip(self, *args: object) -> str:
        return run_program((*PIP, f"--python={self.python}", *args), self.directory, ENVIRON)

    def run(self, program: str) -> str:
        return run_program((self.python, "-c", program), self.directory, {}).strip()


@pytest.fixture(scope="module")
def environment(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Environment:
    return Environment(tmp_path_factory.mktemp("application"), wheel)


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1) as cluster:
        yield cluster


def test_client_package_depends_only_on_redis_py(
    environment: Environment, cluster: Cluster
) -> None:
    output = environment.run(f"""
from importlib.metadata import distributions, version
import kvstore.redis, kvstore.redis.asyncio
print(*sorted(each.name for each in distributions()), version("kv-store-redis"))
print(kvstore.redis.from_url({cluster.url!r}, discover=True).incr("n"))
""")

    assert output.split() == ["kv-store-redis", "redis", VERSION, "1"]


def test_proxy_works_when_redis_py_is_not_installed(
    wheel: Path, environment: Environment, cluster: Cluster, tmp_path: Path
) -> None:
    """The proxy runs as a script and as a module. Python's -S hides the installed packages."""
    shutil.unpack_archive(wheel, tmp_path, "zip")
    python, environ = (environment.python, "-S"), {"PYTHONPATH": str(tmp_path)}

    values = [
        incr_through_proxy((*python, *program), cluster.url, tmp_path, environ)
        for program in ([environment.proxy], ["-m", "kvstore.proxy"])
    ]

    assert values == [1, 2]


def test_proxy_knows_its_version_without_the_server(
    wheel: Path, environment: Environment, tmp_path: Path
) -> None:
    shutil.unpack_archive(wheel, tmp_path, "zip")
    command = [environment.python, "-S", "-m", "kvstore.proxy", "--version"]

    assert subprocess.check_output(command, cwd=tmp_path, text=True) == f"kv-proxy {VERSION}\n"


def test_proxy_imports_only_the_standard_library_and_packaged_modules(wheel: Path) -> None:
    """This reads the source, to catch imports inside functions that a test run would not reach."""
    with zipfile.ZipFile(wheel) as archive:
        shipped = {
            ".".join(Path(name).with_suffix("").parts[1:]).removesuffix(".__init__"): archive.read(
                name
            )
            for name in archive.namelist()
            if name.startswith("kv_store_redis/") and name.endswith(".py") and "/redis/" not in name
        }
    imported = set()
    for node in (node for code in shipped.values() for node in ast.walk(ast.parse(code))):
        if isinstance(node, ast.Import):
            imported |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            imported.add(node.module)

    others = {name for name in imported if name.partition(".")[0] not in sys.stdlib_module_names}
    assert "kvstore.proxy.command_line" in others
    assert not others - shipped.keys()


def test_proxy_explains_a_conflict_with_an_older_server_package(
    environment: Environment, tmp_path: Path
) -> None:
    (tmp_path / "kvstore").mkdir()
    (tmp_path / "kvstore/__init__.py").touch()

    with pytest.raises(AssertionError, match=r"kv-proxy: \S+ has no proxy.* kv-store-server"):
        run_program((environment.proxy, "--help"), tmp_path, {"PYTHONPATH": str(tmp_path)})


def test_every_client_module_imports_without_the_server_package(environment: Environment) -> None:
    paths = [path.relative_to(ROOT) for path in ROOT.glob("kvstore/redis/**/*.py")]
    modules = [".".join(path.with_suffix("").parts).removesuffix(".__init__") for path in paths]

    environment.run(f"""
import sys, kvstore
sys.path.append({str(distribution("celery").locate_file(""))!r})
import {", ".join(modules)}
assert not {{"raft", "lupa", "psutil", "rich", "prometheus_client"}} & set(sys.modules)
""")


def test_client_package_works_when_pip_installs_it_into_a_custom_directory(
    wheel: Path, tmp_path: Path
) -> None:
    """This simulates ``pip install --target``, where Python reads no ``.pth`` file."""
    for each in wheel.parent.iterdir():
        shutil.unpack_archive(each, tmp_path, "zip")

    assert str(tmp_path) in run_program((sys.executable, "-S", "-c", IMPORT), tmp_path, {})


def test_client_wheel_built_from_the_sdist_has_the_same_files(
    source: Path, wheel: Path, tmp_path: Path
) -> None:
    shutil.unpack_archive(build("sdist", source / "packaging/client", tmp_path), tmp_path / "in")

    rebuilt = build("wheel", next((tmp_path / "in").iterdir()), tmp_path)

    with zipfile.ZipFile(rebuilt) as one, zipfile.ZipFile(wheel) as other:
        assert sorted(one.namelist()) == sorted(other.namelist())


def test_client_and_server_packages_each_survive_uninstalling_the_other(
    source: Path, wheel: Path, environment: Environment, tmp_path: Path
) -> None:
    """This must run after the tests of ``kv-proxy``: uninstalling either package deletes it."""
    server = build("wheel", source, tmp_path)
    with zipfile.ZipFile(server) as one, zipfile.ZipFile(wheel) as other:
        # pip would delete a shared file with either package.
        assert not {*one.namelist()} & {*other.namelist()}

    environment.pip("install", "--no-deps", "--no-compile", server)
    assert "kv_store_redis" not in environment.run(f"import kvstore.testing; {IMPORT}")

    environment.pip("uninstall", "--yes", "kv-store-server")
    assert "kv_store_redis" in environment.run(IMPORT)
    module = (environment.python, "-m", "kvstore.proxy", "--help")
    assert "usage: kv-proxy" in run_program(module, tmp_path, {})

    environment.pip("install", "--no-deps", "--no-compile", server)
    environment.pip("uninstall", "--yes", "kv-store-redis")
    assert "kv_store_redis" not in environment.run(f"import kvstore.testing; {IMPORT}")


def test_client_and_server_packages_require_the_same_redis_py_version() -> None:
    server, client = (
        tomllib.loads((ROOT / folder / "pyproject.toml").read_text())["project"]
        for folder in ("", "packaging/client")
    )

    assert client["dependencies"] == server["optional-dependencies"]["redis"]
    assert client["requires-python"] == server["requires-python"]
