"""pip installs programs that work in any folder, and a server that needs no other package."""

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from kvstore.cli.manual_files import manual_files
from kvstore.client import KVStoreClient
from kvstore.errors import NoPrimaryError
from kvstore.manager.ports import find_free_ports
from kvstore.version import VERSION
from tests.support.installed_proxy import incr_through_proxy
from tests.support.program import ROOT, copy_program, run_program, sources
from tests.support.sampling import sample

pytestmark = [pytest.mark.cluster, pytest.mark.proof]

# The package must contain these files, besides its modules and the manual.
DATA_FILES = (
    "kvstore/node/scripts/prelude.lua",
    "kvstore/node/scripts/libraries.lua",
    "kvstore/node/scripts/varargs.lua",
    *(
        path.relative_to(ROOT).as_posix()
        for suffix in ("html", "css", "js")
        for path in ROOT.glob(f"kvstore/node/http/page/*.{suffix}")
    ),
    "kvstore/py.typed",
    "raft/py.typed",
)
MANUAL = manual_files(ROOT)


class Installation:
    """A ``pip install`` of this tree, and an empty folder to run its programs from."""

    def __init__(self, directory: Path) -> None:
        source = copy_program(directory / "source")  # a build leaves files beside its sources
        for name in ("pyproject.toml", "requirements.txt", "LICENSE", *DATA_FILES, *MANUAL):
            (source / name).parent.mkdir(parents=True, exist_ok=True)
            (source / name).write_bytes((ROOT / name).read_bytes())
        self.site = directory / "site"
        self.folder = directory / "empty"
        self.folder.mkdir()
        self.environ = {k: v for k, v in os.environ.items() if not k.startswith(("KV_", "PYTHON"))}
        offline = ("--no-index", "--no-deps", "--no-build-isolation")
        # Install from the sdist, so that the tests notice a file that the sdist lacks.
        build = f"from setuptools import build_meta; build_meta.build_sdist({str(directory)!r})"
        run_program((sys.executable, "-c", build), source, self.environ)
        (sdist,) = directory.glob("*.tar.gz")
        self.run(sys.executable, "-m", "pip", "install", *offline, f"--target={self.site}", sdist)
        self.environ["PYTHONPATH"] = str(self.site)

    def run(self, *argv: object) -> str:
        """Return the output of a command. Raise AssertionError if it fails."""
        return run_program(argv, self.folder, self.environ)

    def program(self, name: str) -> Path:
        return self.site / "bin" / name


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Installation:
    return Installation(tmp_path_factory.mktemp("installed"))


def test_package_holds_every_module_and_the_version(installed: Installation) -> None:
    modules = {path.relative_to(ROOT) for path in sources()} - {Path("test_replication.py")}
    modules |= {Path("kvstore/manual", name) for name in MANUAL if name.endswith(".py")}
    ask = "from importlib.metadata import version; print(version('kv-store-server'))"

    assert {path.relative_to(installed.site) for path in sources(installed.site)} == modules
    assert installed.run(sys.executable, "-c", ask).strip() == VERSION
    assert not [name for name in DATA_FILES if not (installed.site / name).exists()]


def test_installed_package_contains_the_complete_manual(
    installed: Installation,
) -> None:
    assert manual_files(installed.site / "kvstore/manual") == MANUAL
    named = re.findall(r"deploy/[\w.-]*\w", "".join((ROOT / name).read_text() for name in MANUAL))
    assert {name for name in named if (ROOT / name).is_file()} <= {*MANUAL}

    ask = "from kvstore.text.manual_links import REBUILD; print(REBUILD)"
    program, *arguments = shlex.split(installed.run(sys.executable, "-c", ask))

    assert "## Rebuild a node\n" in installed.run(installed.program(program), *arguments)


def test_installed_programs_can_run_a_cluster_in_an_empty_folder(installed: Installation) -> None:
    (port, *_) = find_free_ports(3)
    manager = installed.program("kv-cluster")
    python = f"""
from example_client import KVStoreClient as same
from kv_store_server import KeyValueStore
from kvstore import KVStoreClient
assert same is KVStoreClient
with KVStoreClient("127.0.0.1:{port}") as kv:
    kv.set("city", "Berlin")
    print(kv.get("city"))
"""
    try:
        output = installed.run(manager, "--action", "start", "--base-port", port)
        assert "Cluster started successfully!" in output
        nodes = f"--nodes=127.0.0.1:{port}"
        assert "All claims held" in installed.run(
            installed.program("kv-client"), "--demo=basic", nodes
        )
        assert installed.run(sys.executable, "-c", python).strip() == "Berlin"
        client = installed.program("kv-client")
        assert installed.run(client, nodes, "GET", "city") == "Berlin\n"
        assert "kv-cluster manual from_redis" in installed.run(client, "HELP", "FT.SEARCH")
    finally:
        output = installed.run(manager, "--action", "stop")
    assert "Cluster stopped." in output
    assert [path.name for path in installed.folder.iterdir()] == ["data"]


def test_server_and_proxy_need_the_standard_library_only(
    installed: Installation, tmp_path: Path
) -> None:
    """``pip install --no-deps`` is enough on a machine that only runs a node or a proxy."""
    (port,) = find_free_ports(1)
    flags = ("--primary", f"--port={port}", f"--data-dir={tmp_path / 'node1'}")
    # -S hides the installed packages. Ours are found through PYTHONPATH.
    command = [sys.executable, "-S", str(installed.program("kv-store-server")), *flags]

    with subprocess.Popen(command, env=installed.environ) as server:
        try:
            with KVStoreClient(f"127.0.0.1:{port}", timeout_s=1) as client:
                while not answers(client):
                    assert server.poll() is None
                client.set("city", "Berlin")
                assert client.get("city") == "Berlin"
            values = [
                incr_through_proxy(
                    (sys.executable, "-S", *program),
                    f"127.0.0.1:{port}",
                    tmp_path,
                    installed.environ,
                )
                for program in ([installed.program("kv-proxy")], ["-m", "kvstore.proxy"])
            ]
            assert values == [1, 2]
        finally:
            server.terminate()


def test_client_library_needs_only_the_standard_library(installed: Installation) -> None:
    """The library works after ``pip install --no-deps``, and kv-cluster names what it lacks."""
    installed.run(sys.executable, "-S", "-c", "import kvstore; kvstore.KVStoreClient().close()")

    with pytest.raises(AssertionError, match="kv-cluster: No module named 'psutil': pip install"):
        installed.run(sys.executable, "-S", installed.program("kv-cluster"), "--action=status")


@pytest.mark.parametrize(
    "flags",
    sample([(), ("-p", "kvstore.testing", "-n", "2")], every=2, offset=1),
    ids=["alone", "xdist"],
)
def test_pytest_finds_the_plugin_and_runs_the_example_of_the_guide(
    installed: Installation, tmp_path: Path, flags: tuple[str, ...]
) -> None:
    guide = (ROOT / "docs/TESTING_GUIDE.md").read_text(encoding="utf-8")
    example = guide.partition("## Test your application")[2].split("```")[1].removeprefix("python")
    (tmp_path / "test_application.py").write_text(example)

    command = (sys.executable, "-m", "pytest", "-Werror::pytest.PytestWarning", *flags)

    assert "2 passed" in run_program(command, tmp_path, installed.environ)


def test_raft_library_installs_and_runs_as_a_standalone_package(tmp_path: Path) -> None:
    source, site = shutil.copytree(ROOT / "raft", tmp_path / "source"), tmp_path / "site"
    offline = ("--no-index", "--no-build-isolation", f"--target={site}")
    run_program((sys.executable, "-m", "pip", "install", *offline, source), tmp_path, os.environ)
    program = """
from importlib.metadata import distribution
import raft, raft.testing
it = distribution("durable-raft")
assert (it.version, it.requires) == (raft.VERSION, None)
assert "raft.Replica" in it.metadata["Description"] and it.read_text("licenses/LICENSE")
class Nothing(raft.State):
    apply, save = staticmethod(len), staticmethod(bytes)
with raft.testing.Cluster(Nothing) as cluster:
    print(cluster.replicas[2].propose(b"four"))
"""

    output = run_program((sys.executable, "-S", "-c", program), tmp_path, {"PYTHONPATH": str(site)})

    assert output.splitlines()[-1] == "4"
    modules = {path.relative_to(ROOT) for path in sources() if path.is_relative_to(ROOT / "raft")}
    assert {path.relative_to(site) for path in site.glob("raft/**/*.py")} == modules


def answers(client: KVStoreClient) -> bool:
    """Return whether the node answers before the client times out."""
    try:
        return client.exists("city") == 0
    except NoPrimaryError:
        return False
