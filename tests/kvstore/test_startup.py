"""A program that can't run in this Python environment says why in one sentence."""

import ast
import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Final

import pytest

from kvstore.manager.ports import find_free_ports
from kvstore.startup import PROGRAMS
from kvstore.version import VERSION
from tests.support.program import ROOT

pytestmark = pytest.mark.slow

SCRIPTS: Final = [name for name in PROGRAMS if name.endswith(".py")]
OLD_VERSION: Final = 'import runpy, sys; sys.version_info = (3, 14, 2, "final", 0)\n'
# Imports a program as pip's console scripts do, so that other packages can shadow ours.
INSTALLED: Final = """
import importlib, sys
sys.argv = [sys.argv[1]]
importlib.import_module(sys.argv[0].replace("kv-cluster", "cluster_manager").replace("-", "_"))
"""


def run(*argv: object, path: Path = ROOT) -> subprocess.CompletedProcess[str]:
    """Run a new interpreter that searches ``path`` for modules before the repository."""
    return subprocess.run(
        [sys.executable, *map(str, argv)],
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": f"{path}{os.pathsep}{ROOT}", "PYTHONSAFEPATH": "1"},
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.parametrize(
    "name", [*SCRIPTS, "kvstore/__init__.py", "kvstore/startup.py", "raft/__init__.py"]
)
def test_entry_scripts_parse_with_python_3_8_syntax(name: str) -> None:
    """Newer syntax would raise a SyntaxError before the script can check the Python version."""
    ast.parse((ROOT / name).read_text(), feature_version=(3, 8))


@pytest.mark.parametrize("script", SCRIPTS)
def test_programs_report_a_too_old_python_in_one_line(script: str) -> None:
    done = run("-c", f"{OLD_VERSION}sys.argv = [{script!r}]; runpy.run_path({script!r})")

    assert done.returncode == 1
    assert done.stderr.startswith(f"{script}: Python 3.15 or newer is needed, and ")
    assert done.stderr.count("\n") == 1


def test_module_run_as_a_program_reports_a_too_old_python_in_one_line() -> None:
    done = run("-c", f"{OLD_VERSION}sys.argv = ['-m']; runpy.run_module('kvstore.proxy')")

    assert done.stderr.startswith("Python 3.15 or newer is needed, and ")
    assert done.stderr.count("\n") == 1


@pytest.mark.parametrize("package", ["raft", "kvstore"])
def test_importing_a_package_on_a_too_old_python_names_the_needed_one(package: str) -> None:
    done = run("-c", f"{OLD_VERSION}import {package}")

    assert done.stderr.splitlines()[-1].startswith("ImportError: Python 3.15 or newer is needed")


@pytest.mark.parametrize("script", SCRIPTS)
def test_every_program_prints_its_version(script: str) -> None:
    assert run(script, "--version").stdout == f"{script} {VERSION}\n"


@pytest.mark.parametrize("module", ["proxy", "cli.kubernetes_hooks", "cli.container_health"])
def test_every_module_that_users_run_prints_its_version(module: str) -> None:
    command = [sys.executable, "-m", f"kvstore.{module}", "--version"]

    assert subprocess.check_output(command, cwd=ROOT, text=True).endswith(f" {VERSION}\n")


@pytest.mark.parametrize("script", SCRIPTS)
def test_programs_find_their_packages_in_python_isolated_mode(script: str, tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-I", ROOT / script, "--version"],
        cwd=tmp_path,
        capture_output=True,
        check=False,
    )

    assert done.stdout.decode() == f"{script} {VERSION}\n", done.stderr


def test_program_gives_advice_in_one_line_if_another_module_is_named_raft(tmp_path: Path) -> None:
    """PyPI has a package called ``raft``, and users have modules of their own."""
    (tmp_path / "raft.py").touch()

    done = run("-c", INSTALLED, "kv-cluster", path=tmp_path)

    assert done.returncode == 1
    assert done.stderr.startswith("kv-cluster: No module named 'raft.")
    assert done.stderr.endswith("in a virtual environment of its own\n")


def test_importing_kvstore_errors_loads_only_a_few_modules() -> None:
    done = run(
        "-c",
        "import importlib.util, sys, typing; before = {*sys.modules}; import kvstore.errors;"
        "print(*sorted(m for m in {*sys.modules} - before if 'importlib' not in m))",
    )

    assert done.stdout.split() == [
        *("__future__", "kvstore", "kvstore.errors", "kvstore.startup"),
        *("raft", "raft.core", "raft.core.errors"),
    ]


def test_help_of_kv_cluster_loads_neither_the_manager_nor_other_packages() -> None:
    done = run("-X", "importtime", "cluster_manager.py", "--help")
    loaded = {line.rpartition("|")[2].strip() for line in done.stderr.splitlines()}

    assert "kvstore.cli.parsing" in loaded
    assert not loaded & {"kvstore.manager.manager", "kvstore.client.client", "psutil", "rich"}


def test_kv_cluster_with_endpoints_loads_neither_the_manager_nor_the_raft_node() -> None:
    (port,) = find_free_ports(1)
    argv = "import", "keys.jsonl", "--endpoints", f"127.0.0.1:{port}"
    done = run("-X", "importtime", "cluster_manager.py", *argv)
    loaded = {line.rpartition("|")[2].strip() for line in done.stderr.splitlines()}

    assert "kvstore.manager.remote_cluster" in loaded
    assert not loaded & {"kvstore.manager.manager", "raft.driver.driver", "rich"}


def test_node_imports_all_of_its_own_modules_at_the_start() -> None:
    """An upgrade replaces the files of a running node, so a later import would mix two releases."""
    done = run("-c", "import sys, kv_store_server; print(*sys.modules)")
    loaded = {name for name in done.stdout.split() if name.startswith(("kv", "raft"))}
    late = set()
    # The two packages themselves only offer names to applications.
    for name in loaded - {"kvstore", "raft"}:
        for node in ast.walk(ast.parse(Path(find_spec(name).origin).read_text())):
            is_ours = isinstance(node, ast.ImportFrom) and node.module.startswith(("kv", "raft"))
            if is_ours and (node.is_lazy or node.module not in loaded):
                late.add((name, node.module))

    assert "kvstore.node.http.server" in loaded
    # These imports run only in the node's child processes, as they start.
    assert late == {
        ("kvstore.node.scripts.library_process", "kvstore.node.scripts.runner"),
        ("kvstore.node.scripts.worker_process", "kvstore.node.scripts.runner"),
        ("kvstore.node.watchdog.dependency_probe", "kvstore.node.scripts.lua_sandbox"),
    }
