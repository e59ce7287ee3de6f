"""deploy/nodes.sh stops at the first fault, and says what it is. The programs that it calls are stubs here.

``test_guides.py`` and ``tests/compatibility/releases/test_rollback.py`` run the script against real nodes.
"""

import os
import subprocess
from pathlib import Path

import pytest

from kvstore.health.codes import Code
from tests.support.program import ROOT

pytestmark = pytest.mark.slow

# The stub logs each call, and fails if it contains $FAILING. A fake backup holds its last index.
STUB = """#!/bin/bash
call="${0##*/} $*"
echo "$call" >> calls
[ -e loading ] && [ "$(grep -c load-progress calls)" = "$(cat loading)" ] && FAILING="no call"
case $call in
    *"$FAILING"*) echo "the cluster was not ready in time: one is loading" >&2; exit 1 ;;
    *load-progress*) [ -e loading ] && echo "7 $(grep -c load-progress calls) $(cat loading)" ;;
    *is-active*) [ ! -e exited ] ;;
    "kv-cluster verify"*) echo "$2 is intact: 2 keys, the state after entry $(cat $2)." ;;
    "kv-cluster status --json") echo '"cluster_id": "ours",'; exit 1 ;;
    "kv-cluster status --json --endpoints one:6379,two:6379") [ ! -e version ] || cat version ;;
    "kv-cluster status --json --endpoints"*) [ ! -e problem ] || echo "\\"code\\": \\"$(cat problem)\\"," ;;
    "kv-cluster status --wait --json"*) echo "  \\"failures_tolerated\\": $(cat tolerated),"; exit 1 ;;
    "ssh root@two"*"witness|learner"*) bash -c "${2//\\/etc/$PWD/two}" ;;
    ssh*"mv -T"*) bash -c "${2//\\/var\\/lib/$PWD}" ;;
    "rclone lsf"*) printf '%s\\n' kv-1-ours kv-2-ours kv-3-other ;;
    "rclone copyto bucket/kv-2-ours"*) echo 10 > $3 ;;
esac
"""


@pytest.fixture
def admin(tmp_path: Path) -> Path:
    for name in ("bin", "nodes", "certs/one"):
        (tmp_path / name).mkdir(parents=True)
    for name in ("calls", "kv-store.toml", "a.kv"):
        (tmp_path / name).touch()
    (tmp_path / "tolerated").write_text("1")
    for name in ("git", "kv-cluster", "rclone", "scp", "ssh"):
        (tmp_path / "bin" / name).write_text(STUB)
        (tmp_path / "bin" / name).chmod(0o755)
    return tmp_path


def run(admin: Path, arguments: str, failing: str = "no call") -> subprocess.CompletedProcess[str]:
    environ = {"PATH": f"{admin}/bin:{os.defpath}", "FAILING": failing}
    command = [ROOT / "deploy/nodes.sh", *arguments.split()]
    return subprocess.run(command, cwd=admin, env=environ, capture_output=True, text=True)


@pytest.mark.parametrize(
    "arguments", ["", "start one", "upgrade HEAD", "restore-alone a.kv one two", "configure one -n"]
)
def test_deploy_script_rejects_invalid_arguments_with_a_usage_message(admin: Path, arguments: str):
    done = run(admin, arguments)

    assert (done.returncode, done.stderr) == (2, run(admin, "restore --help").stdout)
    assert not (admin / "calls").read_text()


@pytest.mark.parametrize(
    ("arguments", "failing", "error", "never_called"),
    [
        ("install one two", "no call", "two has no certificate", "ssh"),
        ("install one", "python3.15", "no usable python3.15 on one", "mkdir"),
        (
            "configure one two",
            "--check-config",
            "one refuses the new settings",
            "systemctl stop",
        ),
        ("configure one two", "--wait --timeout", "name one first", "two set -e; systemctl"),
        ("configure one two", "two set -e; \n", "two refuses", "systemctl stop"),
        ("upgrade HEAD one two", "--check-config", "refuses the settings", "rm -rf kvstore"),
        ("upgrade HEAD one two", "root@two", "no node was restarted", "systemctl stop"),
        ("upgrade typo one", "cat-file", "no commit typo", "ssh"),
        ("upgrade HEAD one", " archive ", "could not install", "rm -rf"),
        ("upgrade HEAD one two", "python", "no usable python3.15 on one", "pip install"),
        ("upgrade HEAD one two", "pip install", "could not install", "systemctl stop"),
        ("upgrade HEAD one two", "--wait --timeout", "name one first", "two set -e; systemctl"),
        ("restore a.kv one two", "verify", "not an intact backup", "ssh"),
        ("restore a.kv one two", "root@two", "No node was stopped", "systemctl"),
        ("restore a.kv one two", "systemctl stop", "No data was moved", "mv -T"),
        ("restore a.kv one two", "mv -T", "Do not start its node", "systemctl enable"),
        ("restore a.kv one two", "status --wait", "has not finished", "rm -f"),
        ("keep-newer a.kv bucket", "status --json", "no node answers", "rclone"),
        ("keep-newer a.kv bucket", "lsf", "found no backup", "copyto"),
    ],
)
def test_nodes_sh_stops_at_the_first_failed_step(
    admin: Path, arguments: str, failing: str, error: str, never_called: str
):
    done = run(admin, arguments, failing)

    assert done.returncode == 1
    assert error in done.stderr
    assert never_called not in (admin / "calls").read_text()


@pytest.mark.parametrize(
    ("entry", "files"), [(9, {"a.kv": 10, "a.kv.survivor": 9}), (11, {"a.kv": 11})]
)
def test_deploy_script_picks_the_newer_of_two_backups(
    admin: Path, entry: int, files: dict[str, int]
):
    (admin / "a.kv").write_text(str(entry))

    assert run(admin, "keep-newer a.kv bucket").returncode == 0
    assert {path.name: int(path.read_text()) for path in admin.glob("a.kv*")} == files


@pytest.mark.parametrize("command", ["configure", "upgrade HEAD"])
def test_deploy_script_refuses_a_restart_that_would_break_the_quorum(admin: Path, command: str):
    (admin / "tolerated").write_text("0")

    assert "nothing was changed" in run(admin, f"{command} one").stderr
    assert "systemctl stop" not in (admin / "calls").read_text()
    assert run(admin, f"{command} one", failing="is-active").returncode == 0


@pytest.mark.parametrize("command", ["configure", "upgrade HEAD"])
@pytest.mark.parametrize(
    ("code", "restarts"),
    [
        *((code, 1) for code in (Code.LUA_MISSING, Code.SCRIPTS_REFUSED, Code.DEPENDENCY_MISSING)),
        (Code.DISK_LOW, 2),
    ],
)
def test_nodes_sh_restarts_no_further_node_while_one_lacks_a_dependency(
    admin: Path, command: str, code: Code, restarts: int
):
    (admin / "problem").write_text(code)

    done = run(admin, f"{command} one two")

    assert (admin / "calls").read_text().count("systemctl stop") == restarts
    assert ("a node lacks Lua or a package" in done.stderr) == (restarts == 1) == done.returncode


@pytest.mark.parametrize("command", ["install", "configure", "restore a.kv"])
@pytest.mark.parametrize("role", ["witness", "learner"])
def test_nodes_sh_does_not_overwrite_the_role_of_a_node(admin: Path, command: str, role: str):
    for name in ("two", "certs/two"):
        (admin / name).mkdir()
    (admin / "two/kv-store.toml").write_text(f"port = 6379\n{role} = true  # the small one\n")

    assert f"two is a {role}" in run(admin, f"{command} one two").stderr
    assert "scp" not in (admin / "calls").read_text()

    (admin / "kv-store.toml").write_text(f"{role}=true\n")
    assert run(admin, f"{command} two").returncode == 0


def test_deploy_script_resumes_an_interrupted_restore(admin: Path):
    for path in (admin / "kv-store.before-unfinished/log", admin / "kv-store/state.db"):
        path.parent.mkdir()
        path.touch()

    assert run(admin, "restore a.kv one").returncode == 0
    (old,) = admin.glob("kv-store.before-*")
    assert {path.name for path in old.iterdir()} == {"log", "state.db"}


@pytest.mark.parametrize("command", ["configure", "upgrade HEAD", "restore a.kv"])
def test_deploy_script_says_which_node_it_is_waiting_for(admin: Path, command: str):
    said = run(admin, f"{command} one", failing="--wait --timeout").stdout

    assert "Waiting until one has loaded its data" in said
    assert said.count("Still waiting: one is loading\n") == 1


def test_nodes_sh_keeps_waiting_while_a_node_makes_loading_progress(admin: Path):
    (admin / "loading").write_text(
        "100"
    )  # Loading takes 100 polls. Without progress, the script gives up after 60.

    done = run(admin, "configure one", failing="--wait --timeout")

    assert done.returncode == 0
    assert "Still waiting: one is loading its data: 99%, about 0 s left\n" in done.stdout


def test_nodes_sh_stops_waiting_for_a_node_that_has_exited(admin: Path):
    (admin / "exited").touch()

    done = run(admin, "configure one", failing="--wait --timeout")

    assert "The node on one does not run" in done.stderr
    assert (admin / "calls").read_text().count("--wait --timeout") == 1


@pytest.mark.parametrize("command", ["install", "upgrade HEAD"])
def test_nodes_sh_compiles_new_code_before_installing_it(admin: Path, command: str):
    assert run(admin, f"{command} one").returncode == 0

    calls = (admin / "calls").read_text()
    assert calls.index("compileall -q next/kvstore next/raft") < calls.index("cp -a next/.")


def test_nodes_sh_replaces_the_code_only_while_its_node_is_stopped(admin: Path):
    assert run(admin, "upgrade HEAD one").returncode == 0

    calls = (admin / "calls").read_text()
    assert calls.index("systemctl stop") < calls.index("rm -rf kvstore")
    assert calls.index("cp -a next/.") < calls.index("systemctl start")


@pytest.mark.parametrize(("version", "status"), [("0.9.0", 1), ("0.10.0", 0)])
def test_upgrade_refuses_nodes_below_level_11_before_it_touches_one(
    admin: Path, version: str, status: int
):
    (admin / "version").write_text(f'"version": "{version}",')

    done = run(admin, "upgrade HEAD one two")

    assert done.returncode == status
    assert ("'systemctl stop kv-store' on all nodes" in done.stderr) == bool(status)
    assert ("ssh" in (admin / "calls").read_text()) != bool(status)


def test_upgrade_of_stopped_nodes_starts_all_before_it_waits(admin: Path):
    (admin / "exited").touch()

    assert run(admin, "upgrade HEAD one two").returncode == 0

    calls = (admin / "calls").read_text()
    assert calls.rindex("cp -a next") < calls.index("systemctl start")
    assert calls.index("two set -e; systemctl start") < calls.index("--wait")
