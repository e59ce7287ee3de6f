"""A real node reports packages missing from its virtual environment, even if that changes later."""

import errno
import subprocess
import venv
from importlib.util import find_spec
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from kvstore.health.dependencies import LUA, METRICS, OK, PYTHON
from kvstore.node.watchdog import dependency_checks
from kvstore.node.watchdog.dependency_checks import DependencyChecks
from tests.raft.support.ports import find_free_ports
from tests.support.processes.cluster import RespConnection, ask, eventually
from tests.support.program import ROOT

pytest.importorskip("lupa")
pytestmark = pytest.mark.cluster


class Environment:
    """A new virtual environment without packages, and a node that runs in it."""

    def __init__(self, directory: Path) -> None:
        venv.create(directory / "venv", symlinks=True)
        self.python = directory / "venv/bin/python"
        (self.packages,) = directory.glob("venv/lib/python*/site-packages")
        port, peer_port, http_port = find_free_ports(3)
        self.address = "127.0.0.1", port
        self.command = [self.python, ROOT / "kv_store_server.py", "--primary", f"--port={port}"]
        self.command += [f"--peer-port={peer_port}", f"--http-port={http_port}"]
        self.command += [f"--data-dir={directory / 'data'}", "--fsync=no"]
        self.process: subprocess.Popen | None = None

    def install(self, name: str) -> None:
        source = Path(find_spec(name).origin).parent
        for path in source.parent.glob(f"{name}*"):
            (self.packages / path.name).symlink_to(path)

    def install_broken_lupa(self, code: str) -> None:
        (self.packages / "lupa").mkdir()
        (self.packages / "lupa/__init__.py").touch()
        (self.packages / "lupa/lua51.py").write_text(code)

    def check_config(self) -> str:
        done = subprocess.run([*self.command, "--check-config"], capture_output=True, text=True)
        assert done.returncode == 0
        return done.stderr

    def start(self) -> None:
        self.process = subprocess.Popen(self.command)
        eventually(lambda: self.status().get("ready"), "the node is ready")

    def status(self) -> dict:
        try:
            return ask(self.address, "STATUS")
        except OSError:
            return {}

    def list_codes(self) -> list[str]:
        return [each["code"] for each in self.status()["problems"]]


@pytest.fixture
def environment(tmp_path: Path):
    yield (made := Environment(tmp_path))
    if made.process:
        made.process.kill()
        made.process.wait()


@pytest.mark.parametrize(
    ("code", "reason"),
    [
        (None, "No module named 'lupa' in Python 3."),
        ("raise ImportError('liblua.so is gone')", "liblua.so is gone"),
        ("def LuaRuntime(): pass", "unexpected keyword argument"),
        ("import os; os.abort()", "crashes Python with signal 6"),
    ],
    ids=["missing", "broken", "too old", "crashing"],
)
def test_check_of_the_settings_warns_of_a_lua_that_does_not_work(environment, code, reason):
    if code:
        environment.install_broken_lupa(code)

    warnings = environment.check_config()

    assert "it can't run scripts without Lua" in warnings
    assert reason in warnings


def test_output_of_a_hook_at_the_start_of_python_is_no_result(environment):
    environment.install("lupa")
    environment.install("prometheus_client")
    (environment.packages / "hook.pth").write_text("import sys; sys.stdout.write('loaded')")

    assert "lacks" not in environment.check_config()


def test_upgrade_of_the_files_is_no_lack_until_a_worker_fails(tmp_path, monkeypatch):
    (path := tmp_path / "version.py").write_text("this version")
    monkeypatch.setattr(dependency_checks.version, "__file__", str(path))
    checks = DependencyChecks(Mock(witness=False, http_port=None))
    checks.check()

    path.unlink()
    monkeypatch.setattr(dependency_checks, "_read_installation_stamp", lambda: ["after pip"])

    with patch.object(dependency_checks, "start_module", side_effect=AssertionError):
        assert checks.check() == {PYTHON: OK, LUA: OK}
        assert "until its restart" in checks.check(has_worker_failed=True)[LUA]


def test_python_that_failed_during_an_installation_is_tried_again():
    checks = DependencyChecks(Mock(witness=False, http_port=None))
    with patch.object(dependency_checks.dependency_probe, "__name__", "not_copied_yet"):
        assert "No module named not_copied_yet" in checks.check()[PYTHON]

    assert checks.check() == {PYTHON: OK, LUA: OK}


def test_refused_script_is_a_problem_until_lupa_is_installed(environment):
    environment.start()
    assert not environment.list_codes()

    with RespConnection(environment.address) as client:
        assert "run pip install lupa" in str(client.ask("EVAL", "return 1", "0"))
        assert environment.list_codes() == ["SCRIPTS_REFUSED"]

        environment.install("lupa")
        assert client.ask("EVAL", "return 1", "0") == 1
    eventually(lambda: not environment.list_codes(), "the problem has ended")


def test_running_node_notices_that_its_python_is_gone(environment):
    environment.install("lupa")
    environment.install("prometheus_client")
    environment.start()
    assert environment.status()["dependencies"] == {PYTHON: OK, LUA: OK, METRICS: OK}

    environment.python.unlink()

    eventually(lambda: environment.list_codes() == ["DEPENDENCY_MISSING"], "it is noticed")
    assert "can't start Python for backups" in environment.status()["trouble"]


@pytest.mark.parametrize(
    "trouble",
    [
        {"side_effect": OSError(errno.ENOMEM, "Cannot allocate memory")},
        {"side_effect": lambda *_, **pipes: subprocess.Popen(["sh", "-c", "kill -9 $$"], **pipes)},
    ],
    ids=["no memory", "killed"],
)
def test_overloaded_machine_lacks_nothing_and_is_tried_again(trouble):
    checks = DependencyChecks(Mock(witness=False, http_port=None))

    with patch.object(dependency_checks, "start_module", **trouble):
        assert checks.check() == {}

    assert checks.check() == {PYTHON: OK, LUA: OK}
    with patch.object(dependency_checks, "start_module", side_effect=AssertionError):
        assert checks.check() == {PYTHON: OK, LUA: OK}
