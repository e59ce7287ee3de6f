"""The manager bootstraps, starts, monitors and stops clusters of fake nodes."""

import itertools
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from cluster_manager import ClusterBusyError, ManagerError, main
from kvstore.health.cluster_checks import summarize
from kvstore.manager import processes
from kvstore.manager.lifecycle import NodeLifecycle
from kvstore.manager.node_client import parse_reply
from kvstore.manager.ports import find_free_ports
from kvstore.manager.processes import process_start_time
from kvstore.settings.config import PEER_PORT_OFFSET, ConfigError
from kvstore.settings.parsing import parse_settings
from kvstore.text.manual_links import CLUSTER
from tests.kvstore.manager.managed import FAKE_NODE, Cluster, FakeTimeoutClock, command, run
from tests.raft.support.waits import eventually
from tests.support.processes.cluster import WAIT_TIMEOUT_S
from tests.support.program import ROOT


@pytest.fixture
def cluster(make: Callable[..., Cluster]) -> Cluster:
    return make()


# ---- Start ---------------------------------------------------------------------------------------


@pytest.mark.cluster
def test_manager_prints_exactly_the_expected_output_when_it_creates_a_cluster(
    cluster: Cluster, monkeypatch
):
    """Scripts depend on this exact output."""
    monkeypatch.setenv("KV_TLS_CA", "ca.pem")
    monkeypatch.setenv("KV_MAX_MEMORY", "1gb")
    port = cluster.base_port

    done = run("--action", "start", "--base-port", port, "--data-dir", cluster.data_dir)

    assert done.stdout == (
        "Starting KV Store Cluster (3 nodes: 1 primary + 2 secondary)...\n"
        f"Starting node1 on port {port} (PRIMARY)...\n"
        f"Starting node2 on port {port + 1} (SECONDARY)...\n"
        f"Starting node3 on port {port + 2} (SECONDARY)...\n"
        "Cluster started successfully!\n"
    )
    assert (done.stderr, done.returncode) == ("", 0)
    status = cluster.status()
    assert [node.role for node in status.nodes] == ["PRIMARY", "SECONDARY", "SECONDARY"]
    assert all(node.voter for node in status.nodes)
    node = psutil.Process(status.nodes[2].pid)
    assert os.getsid(node.pid) == node.pid, "a hang-up of the terminal would reach it"
    # KV_TLS_CA is meant for clients here. A server would take it as an incomplete TLS setup.
    assert node.environ().keys() & {"KV_TLS_CA", "KV_MAX_MEMORY"} == {"KV_MAX_MEMORY"}


def test_cluster_start_runs_nodes_with_the_given_python(make, tmp_path: Path):
    """The given Python may have packages that the manager's own Python lacks."""
    cluster = make(nodes=1, python=str(tmp_path / "missing"))

    with pytest.raises(FileNotFoundError, match="missing"):
        cluster.begin()


@pytest.mark.cluster
def test_starting_a_partly_running_cluster_leaves_the_running_nodes_alone(cluster: Cluster):
    cluster.begin()
    cluster.failover("node2", cluster.output_lines.append)
    pid = cluster.status().nodes[1].pid
    cluster.kill_node("node1")

    output = cluster.begin()

    assert output == [
        "2 of 3 nodes run already.",
        f"Starting node1 on port {cluster.base_port} (SECONDARY)...",
        "node2 is the primary.",
        "Cluster started successfully!",
    ]
    assert cluster.running() == ["node1", "node2", "node3"]
    assert cluster.status().nodes[1].pid == pid


@pytest.mark.cluster
def test_manager_prints_the_elected_primary_after_starting_a_stopped_cluster(cluster: Cluster):
    cluster.begin()
    cluster.end()

    output = cluster.begin()

    assert output[1:-1] == [
        *(f"Starting {node.node_id} on port {node.port}..." for node in cluster.nodes),
        f"{cluster.status().primary} is the primary.",
    ]


@pytest.fixture
def namesake(tmp_path: Path) -> Iterator[psutil.Popen]:
    """Yield an idle process with node1's flags, whose name could confuse a parser of /proc."""
    program = tmp_path / "a) S 1 (b"
    program.symlink_to(Path(sys.executable).resolve())
    code = "import signal; signal.pause()"
    process = psutil.Popen([str(program), "-c", code, "--node-id=node1"])
    eventually(process.cmdline, "the kernel has its command line, which it lacks right after exec")
    yield process
    process.kill()
    process.wait()


def write_pid_file(cluster: Cluster, index: int, pid: int, start: Mapping[str, object]) -> None:
    cluster.data_dir.mkdir(exist_ok=True)
    cluster.nodes[index].pid_file.write_text(json.dumps({"pid": pid, **start, "port": 1}))


@pytest.mark.skipif(not processes.PROC.exists(), reason="Linux has it")
@pytest.mark.parametrize("other", [{"boot_id": "another"}, {"start_ticks": 1}])
def test_pid_file_with_another_boot_id_or_start_time_matches_no_process(
    cluster: Cluster, namesake: psutil.Popen, other: Mapping[str, object], monkeypatch
):
    """A different boot id or start time means that another process has reused the pid."""
    start = process_start_time(namesake)
    up_s = float(Path("/proc/uptime").read_text().split()[0])
    assert isinstance(ticks := start["start_ticks"], int)
    # The process started within the last hour.
    assert up_s - 3600 < ticks / os.sysconf("SC_CLK_TCK") <= up_s

    for mark in ({**start, **other}, {"create_time": "?"}, {}):
        write_pid_file(cluster, 0, namesake.pid, mark)
        assert cluster.running() == []

    write_pid_file(cluster, 0, namesake.pid, start)
    # psutil's creation time changes when the clock is set, so it must not be used on Linux.
    monkeypatch.setattr(psutil.Process, "create_time", lambda _: 1000.0)
    assert cluster.running() == ["node1"]


def test_stale_or_torn_pid_file_matches_no_process(
    cluster: Cluster,
):
    own = psutil.Process()
    write_pid_file(cluster, 1, own.pid, process_start_time(own))
    cluster.nodes[2].pid_file.write_text("torn {")

    assert cluster.running() == []
    assert cluster.end() == ["The cluster is not running."]


@pytest.mark.parametrize(("off_s", "running"), [(0.5, ["node1"]), (-0.5, ["node1"]), (60, [])])
def test_manager_recognizes_its_processes_by_start_time_on_systems_like_macos(
    cluster: Cluster,
    namesake: psutil.Popen,
    off_s: float,
    running: list[str],
    tmp_path: Path,
    monkeypatch,
):
    """Without /proc, the creation time is the only way to detect a reused pid."""
    monkeypatch.setattr(processes, "PROC", tmp_path / "missing")
    # The real creation time shifts when the clock is set.
    monkeypatch.setattr(psutil.Process, "create_time", lambda _: 1000.0)
    assert process_start_time(namesake) == {"create_time": 1000.0}
    write_pid_file(cluster, 0, namesake.pid, {"create_time": 1000.0 + off_s})

    assert cluster.running() == running


@pytest.mark.slow
@pytest.mark.parametrize("offset", [1, 1 + PEER_PORT_OFFSET])
def test_cluster_start_names_the_process_that_occupies_a_port(cluster: Cluster, offset: int):
    """All client and peer ports are checked before any node starts."""
    port = cluster.base_port + offset

    with (
        socket.create_server(("127.0.0.1", port)),
        pytest.raises(ManagerError, match=rf"port {port} \(node2.* is in use by pid {os.getpid()}"),
    ):
        cluster.begin()

    assert not cluster.data_dir.exists()


@pytest.mark.cluster
def test_manager_shows_the_log_of_a_node_that_crashes_during_its_first_start(
    cluster: Cluster, monkeypatch
):
    monkeypatch.setenv("FAKE_DIES", "node2")

    with pytest.raises(ManagerError) as caught:
        cluster.begin()

    lines = str(caught.value).splitlines()
    assert lines[0].startswith("node2 exited with status 3 while it was starting.")
    assert lines[0].endswith(f"The end of {cluster.node('node2').log}:")
    assert [line.strip() for line in lines[1:]] == [f"line {number}" for number in range(5, 20)]
    assert cluster.running() == []
    assert not list(cluster.data_dir.glob("*.pid"))


@pytest.mark.cluster
@pytest.mark.parametrize("is_interrupted", [False, True])
def test_timed_out_start_of_an_existing_cluster_leaves_its_nodes_running(
    cluster: Cluster, make, monkeypatch, is_interrupted: bool
):
    """Nodes may just be slow to replay a long log, and stopping them would waste that work."""
    cluster.begin()
    cluster.end()
    monkeypatch.setenv("FAKE_BEHIND", "node3")
    clock = FakeTimeoutClock("node3 has applied", is_interrupted)

    with pytest.raises(clock.error):
        make(clock=clock).start(print, clock.progress)

    assert cluster.running() == ["node1", "node2", "node3"]


@pytest.mark.cluster
@pytest.mark.parametrize(
    ("behaviour", "message"),
    [
        ("DIES", r"node2 exited with status 3(?s:.*)A majority"),
        ("FOREIGN", r"node2 belongs to cluster elsewhere, but .*data/node2"),
    ],
)
def test_other_nodes_keep_running_when_one_node_fails_to_start(
    cluster: Cluster, monkeypatch, behaviour, message
):
    cluster.begin()
    cluster.end()
    monkeypatch.setenv(f"FAKE_{behaviour}", "node2")

    with pytest.raises(ManagerError, match=message):
        cluster.begin()

    assert cluster.running() == ["node1", "node3"]
    assert cluster.status().healthy


@pytest.mark.cluster
@pytest.mark.parametrize(
    ("behaviour", "message", "is_interrupted"),
    [
        ("LEARNER", "node2 is not a voter yet", False),
        ("BEHIND", "node2 has applied 6 of 7 entries", False),
        ("LEARNER", "node2 is not a voter yet", True),
    ],
)
def test_manager_stops_all_nodes_if_creating_the_cluster_times_out(
    make, monkeypatch, behaviour: str, message: str, is_interrupted: bool
):
    """A node is ready only when it is a voter and has applied all committed entries."""
    monkeypatch.setenv(f"FAKE_{behaviour}", "node2")
    clock = FakeTimeoutClock(message, is_interrupted)
    cluster = make(nodes=2, clock=clock)

    with pytest.raises(clock.error, match=None if is_interrupted else f"in time: {message}"):
        cluster.start(cluster.output_lines.append, clock.progress)

    assert cluster.running() == []
    assert not list(cluster.data_dir.glob("*.pid"))


@pytest.mark.cluster
def test_cluster_start_waits_while_a_loading_node_makes_progress(make, monkeypatch):
    monkeypatch.setenv("FAKE_BEHIND", "node2")
    shown: list[str] = []
    cluster = make(nodes=2, clock=lambda: 0.6 * WAIT_TIMEOUT_S * len(shown))
    node = cluster.node("node2")

    def load_more(waiting: str) -> None:
        if "is loading" in waiting:
            shown.append(waiting)
        if "node2" in waiting and node.directory.exists() and len(shown) < 3:
            pid = json.loads(node.pid_file.read_text())["pid"]
            (node.directory / "load-progress").write_text(f"{pid} {len(shown) + 1} 4")

    with pytest.raises(ManagerError, match="in time: node2 is loading its data: 75%"):
        cluster.start(print, load_more)


@pytest.mark.cluster
def test_starting_with_a_higher_node_count_adds_nodes_to_the_cluster(make):
    two = make(nodes=2)
    two.begin()
    three = make(nodes=3, base_port=two.base_port)

    output = three.begin()

    assert output[0] == "2 of 3 nodes run already."
    assert three.status().failures_tolerated == 1
    with pytest.raises(ManagerError, match="has 3 nodes from port"):
        two.begin()
    # Starting a running cluster again is not an error.
    again = run("--action", "start", "--data-dir", two.data_dir)
    assert again.stdout == "The cluster is already running (3 nodes, primary node1).\n"
    assert again.returncode == 0


# ---- Bootstrap -----------------------------------------------------------------------------------


RECORD = """{"format": 2, "cluster_id": "c", "base_port": PORT,
    "nodes": {"node1": {"port": PORT, "learner": false}}}"""


@pytest.mark.parametrize(
    ("record", "offset", "message"),
    [
        # A lost cluster is not silently replaced by an empty one.
        (RECORD, 0, r"holds data any more.*Restore.*delete .*cluster\.json"),
        # The ports can't change, because members know each other by their addresses.
        (RECORD, 1, "--base-port PORT"),
        # A damaged record, or one of another format, must not be treated as missing.
        ("torn {", 0, r"cluster\.json cannot be read"),
        ('{"format": 2}', 0, r"cluster\.json cannot be read"),
        ('{"cluster_id": "c", "nodes": 3}', 0, "has format 1, but .* knows format 2"),
        ('{"format": 3, "nodes": []}', 0, "has format 3, but .* knows format 2"),
    ],
)
def test_start_subcommand_explains_what_is_wrong_with_an_invalid_cluster_file(
    cluster: Cluster, record: str, offset: int, message: str
):
    port = str(cluster.base_port + offset)
    cluster.data_dir.mkdir()
    (cluster.data_dir / "cluster.json").write_text(record.replace("PORT", port))

    with pytest.raises(ManagerError, match=message.replace("PORT", port)):
        cluster.begin()


@pytest.mark.cluster
def test_second_start_does_not_bootstrap_the_cluster_again(cluster: Cluster):
    cluster.begin()
    founded = cluster.cluster_id()
    cluster.end()
    # Simulate a manager that died before it wrote ``cluster.json``.
    (cluster.data_dir / "cluster.json").unlink()
    shutil.rmtree(cluster.node("node1").directory)

    cluster.begin()

    assert cluster.cluster_id() == founded
    starts = {node.node_id: cluster.argv(node.node_id) for node in cluster.nodes}
    assert ["--primary" in argv for argv in starts["node1"]] == [True, False]
    assert not any("--primary" in argv for argv in starts["node2"] + starts["node3"])
    join = f"--join=127.0.0.1:{cluster.base_port},127.0.0.1:{cluster.base_port + 1}"
    assert join in starts["node3"][0]


@pytest.mark.cluster
def test_cluster_with_data_on_disk_refuses_to_start_in_memory_only_mode(make):
    """The cluster would start empty, and later conflict with the data on disk."""
    cluster = make(nodes=1)
    cluster.begin()
    in_memory = make(nodes=None, server_args=["--in-memory"])

    with pytest.raises(ManagerError, match=r"has its data on disk.* Leave out --in-memory, or"):
        in_memory.restart(print)
    assert cluster.running() == ["node1"]
    cluster.end()
    with pytest.raises(ManagerError, match=r"has its data on disk.* Leave out --in-memory, or"):
        in_memory.begin()

    assert cluster.begin()[-1] == "Cluster started successfully!"


@pytest.mark.cluster
def test_manager_refuses_to_start_if_its_saved_cluster_id_matches_no_node(make):
    """If no node matches ``cluster.json``, the manager blames that file, not the nodes' data."""
    cluster = make(nodes=2)
    cluster.begin()
    cluster.end()
    founded = cluster.cluster_id()
    path = cluster.data_dir / "cluster.json"
    path.write_text(path.read_text().replace(founded, "elsewhere"))

    with pytest.raises(
        ManagerError, match=rf"names cluster elsewhere, but .* of {founded}\. Leave the"
    ):
        cluster.begin()

    assert cluster.running() == []
    path.unlink()
    assert cluster.begin()[-1] == "Cluster started successfully!"


# ---- Stop ----------------------------------------------------------------------------------------


@pytest.mark.cluster
def test_manager_stops_the_primary_last(cluster: Cluster):
    cluster.begin()
    pids = {node.node_id: node.pid for node in cluster.status().nodes}

    output = cluster.end()

    order = ("node2", "node3", "node1")
    stopping = [f"Stopping {node_id} (pid {pids[node_id]})..." for node_id in order]
    assert output == [*stopping, "Cluster stopped."]
    assert cluster.running() == []
    assert not list(cluster.data_dir.glob("*.pid"))
    assert cluster.end() == ["The cluster is not running."]


def test_stop_subcommand_succeeds_even_if_there_is_no_cluster(cluster: Cluster):
    arguments = ["--action", "stop", *map(str, cluster.layout_args)]
    # Name a server script that no process runs, or other clusters on this host would be found.
    assert main(arguments, cluster.data_dir / "nobody.py") == 0
    assert not cluster.data_dir.exists()


@pytest.mark.cluster
def test_stop_subcommand_kills_a_node_that_ignores_sigterm(make, monkeypatch):
    monkeypatch.setenv("FAKE_STUBBORN", "node2")
    cluster = make(nodes=2, stop_timeout_s=0.5)
    cluster.begin()

    output = cluster.end()

    assert "node2 did not stop within 0.5 s: killed with SIGKILL." in output
    assert cluster.running() == []


@pytest.mark.cluster
def test_stopping_a_cluster_waits_until_its_ports_are_free(make, monkeypatch):
    """Otherwise a start right after the stop would find the ports in use."""
    cluster = make(nodes=1)
    cluster.begin()
    answers = [True, True, False, False]
    monkeypatch.setattr(processes, "is_port_free", lambda host, port: answers.pop())

    cluster.end()

    assert answers == []


@pytest.mark.parametrize(
    "action",
    [
        *("restart", "add n", "replace n", "remove n", "failover"),
        *("backup missing", "export missing", "import redis://NOBODY", "monitor"),
    ],
)
def test_manager_commands_without_a_cluster_fail_and_create_no_directory(
    make, capsys, nobody: str, action: str
):
    """The directory's name may be mistyped, and the user has not asked for a new cluster."""
    cluster = make(nodes=1)
    argv = ["--action", *action.replace("NOBODY", nobody).split(), *map(str, cluster.layout_args)]

    assert main(argv, FAKE_NODE) == 1

    start = (
        f"{CLUSTER} start --data-dir {cluster.data_dir} --nodes 1 --base-port {cluster.base_port}"
    )
    output = f"there is no cluster in {cluster.data_dir}/. To create one: {start}. For nodes"
    assert capsys.readouterr().err.startswith(f"cluster_manager: {output}")
    assert not cluster.data_dir.exists()


@pytest.mark.slow
def test_manager_says_how_to_install_a_missing_package():
    """Python's -S flag hides installed packages, as if the virtual environment were not active."""
    done = subprocess.run(
        [sys.executable, "-S", ROOT / "cluster_manager.py", "--help"],
        capture_output=True,
        text=True,
        check=False,
    )

    assert done.returncode == 1
    assert done.stderr.startswith("cluster_manager.py: No module named 'psutil': pip install -r")


@pytest.mark.parametrize(
    ("action", "exit_status", "message"),
    [
        ("backup DIR/missing/b.kv", 1, "there is no directory DIR/missing: the argument names the"),
        ("export DIR", 1, "DIR is a directory: the argument names the file to write"),
        ("certs DIR/file", 1, "DIR/file is a file: the argument names the directory for the cert"),
        # Reading from a named pipe could block for ever.
        ("verify DIR/pipe", 1, "DIR/pipe is not a file"),
        ("start --data-dir DIR/file", 2, "--data-dir: DIR/file is not a directory"),
    ],
)
def test_manager_says_why_a_path_argument_is_unusable(
    make, tmp_path, capsys, monkeypatch, action: str, exit_status: int, message: str
):
    monkeypatch.chdir(tmp_path)  # The real working directory may contain a cluster.
    (tmp_path / "file").touch()
    os.mkfifo(tmp_path / "pipe")
    needs_cluster = not action.startswith(("certs", "verify"))
    ports = ["--base-port", str(make(nodes=1).base_port)] if needs_cluster else []

    argv = ["--action", *action.replace("DIR", str(tmp_path)).split(), *ports]

    assert main(argv, FAKE_NODE) == exit_status
    message = message.replace("DIR", str(tmp_path))
    assert capsys.readouterr().err.startswith(f"cluster_manager: {message}")


def test_manager_gives_up_waiting_for_another_managers_lock(make):
    one, other = make(), make(clock=itertools.count().__next__)

    with one._local.locked(), pytest.raises(ClusterBusyError, match="another"):
        other.begin()


# ---- Status --------------------------------------------------------------------------------------

DESIGN_FIELDS = [
    *("node_id", "port", "pid", "alive", "role", "term", "commit_index", "applied_index", "lag"),
    *("keys", "memory_bytes", "cpu_percent", "uptime_seconds"),
]


@pytest.mark.cluster
def test_status_exits_with_0_only_while_a_majority_is_healthy(cluster: Cluster):
    """Scripts rely on the exit status and on the field names in the JSON."""
    argv = ("--action", "status", "--data-dir", cluster.data_dir)
    cluster.begin()
    # On a busy machine a node may answer late.
    eventually(lambda: cluster.status().failures_tolerated == 1, "one node may fail")

    done = run(*argv, "--json")
    status = json.loads(done.stdout)

    assert done.returncode == 0
    assert status["healthy"] is True
    assert (status["primary"], status["failures_tolerated"]) == ("node1", 1)
    assert [list(node)[: len(DESIGN_FIELDS)] for node in status["nodes"]] == [DESIGN_FIELDS] * 3
    node2 = status["nodes"][1]
    assert (node2["role"], node2["alive"], node2["lag"], node2["keys"]) == ("SECONDARY", True, 0, 5)
    assert node2["memory_bytes"] > 1_000_000

    cluster.kill_node("node2")
    table = run(*argv)

    assert table.returncode == 0
    assert "node2 is not running." in table.stdout
    assert "node1 is primary; 2 of 3 nodes tolerate 0 failures." in table.stdout
    cluster.kill_node("node3")
    assert run(*argv).returncode == 1
    cluster.kill_node("node1")
    assert run(*argv).returncode == 1


@pytest.mark.cluster
def test_status_shows_a_hung_node_as_alive_but_not_healthy(make):
    """A suspended process can't handle SIGTERM, so the manager must resume it in order to stop it."""
    cluster = make(nodes=2)
    cluster.begin()
    cluster.suspend("node2")

    status = cluster.status()
    output = cluster.end()

    hung = status.nodes[1]
    assert (hung.alive, hung.role, hung.overloaded) == (True, None, True)
    assert hung.problem == "does not answer: it accepts connections, but is overloaded or hangs"
    assert not status.healthy
    assert not [line for line in output if "SIGKILL" in line]
    assert cluster.running() == []


def test_status_shows_a_node_whose_port_is_not_open_yet_as_starting(make, monkeypatch, capsys):
    """A node counts as starting only for ``OPENS_PORT_S_MAX``, and then as not answering."""
    cluster = make(nodes=1)
    arguments = ["--action", "status", *map(str, cluster.layout_args)]

    with monkeypatch.context() as patch:
        patch.setattr(processes.NodeProcesses, "find", lambda *_: psutil.Process())
        patch.setattr(processes, "_settings_of", lambda *_: parse_settings([], {}))
        patch.setattr(processes, "OPENS_PORT_S_MAX", float("inf"))
        main(arguments)
        starting = capsys.readouterr().out
        patch.setattr(processes, "OPENS_PORT_S_MAX", -float("inf"))
        main(arguments)

    assert starting.splitlines()[1].split()[:2] == ["node1", "starting"]
    assert "node1 is starting." in starting and "Lost quorum" not in starting
    assert "node1 does not answer" in capsys.readouterr().out


def test_manager_reports_a_connection_closed_without_an_answer():
    with pytest.raises(ValueError, match="closed the connection without an answer"):
        parse_reply(b"")


def test_status_table_omits_columns_without_data(make, capsys, monkeypatch):
    cluster = make(nodes=1)
    monkeypatch.setattr("cluster_manager.ClusterManager.check_founded", lambda _: None)

    assert main(["--action", "status", *map(str, cluster.layout_args)]) == 1

    shown = capsys.readouterr().out
    assert [line.split() for line in shown.splitlines()[:2]] == [
        ["node", "role", "port"],
        ["node1", "down", str(cluster.base_port)],
    ]
    for text in ("Not healthy", f"{CLUSTER} start", "--endpoints HOST:PORT"):
        assert text in shown


@pytest.mark.cluster
def test_status_raises_alarms_after_a_crash_but_not_after_a_stop(make, capsys):
    cluster = make(nodes=1)
    cluster.begin()
    status = ["--action", "status", *map(str, cluster.layout_args)]

    cluster.kill_node("node1")
    assert main(status) == 1
    assert "NODE_DOWN" in capsys.readouterr().out

    cluster.end()
    assert main(status) == 1
    shown = capsys.readouterr().out
    assert "all nodes here are stopped" in shown and f"{CLUSTER} start" in shown
    assert "NODE_DOWN" not in shown and "disaster" not in shown


# ---- Monitor -------------------------------------------------------------------------------------


@pytest.mark.cluster
def test_interrupting_the_cluster_monitor_leaves_the_nodes_running(make):
    cluster = make(nodes=1)
    cluster.begin()
    cluster.end()
    watching = subprocess.Popen(
        command("--action", "monitor", "--data-dir", cluster.data_dir),
        stdout=subprocess.PIPE,
        text=True,
    )
    assert watching.stdout is not None
    lines = iter(watching.stdout.readline, "")
    assert any("successfully" in line for line in lines)
    cluster.kill_node("node1")
    assert any("node1 was restarted with pid" in line for line in lines)

    eventually(lambda: cluster.status().healthy, "it is healthy")
    watching.send_signal(signal.SIGINT)
    stdout, _ = watching.communicate(timeout=WAIT_TIMEOUT_S)

    assert watching.returncode == 0
    assert stdout.endswith(f"running ({CLUSTER} stop --data-dir {cluster.data_dir} stops them).\n")
    assert cluster.running() == ["node1"]


class Clock:
    """A clock that advances only when a test sets it."""

    now = 1000.0

    def __call__(self) -> float:
        return self.now


def watched(
    make: Callable[..., Cluster], exit_status: int
) -> tuple[Cluster, Clock, list[tuple[object, ...]]]:
    """Return a one-node cluster whose node exits at each start, its clock, and its list of starts."""
    clock = Clock()
    starts: list[tuple[object, ...]] = []

    def spawn(*argv: object, **_: object) -> SimpleNamespace:
        starts.append(argv)
        no_pid = 2**22  # higher than any pid on Linux
        return SimpleNamespace(pid=no_pid, create_time=lambda: 0.0, poll=lambda: exit_status)

    cluster = make(nodes=1, spawn=spawn, clock=clock)
    cluster.data_dir.mkdir()
    cluster.start_node("node1")
    return cluster, clock, starts


@pytest.mark.slow
def test_cluster_monitor_backs_off_exponentially_if_a_node_keeps_crashing(make):
    """The backoff is reset once the node has run for a minute."""
    cluster, clock, starts = watched(make, exit_status=3)
    pauses = []

    for _ in range(8):
        due = clock.now
        died = cluster.watch()
        while len(died) < 2:
            clock.now += 0.5
            died += cluster.watch()
        assert died[0].startswith("node1 exited with status 3; it is restarted")
        pauses.append(clock.now - due)

    assert pauses == [0, 1, 2, 4, 8, 16, 30, 30]
    assert len(starts) == 9
    assert not any("--primary" in str(argv) for argv in starts)
    clock.now += 60
    assert cluster.watch()[0] == "node1 exited with status 3; it is restarted now."


@pytest.mark.parametrize(
    ("exit_status", "why"),
    [(78, "its data or its cluster is wrong"), (79, "it was removed from the cluster")],
)
def test_cluster_monitor_does_not_restart_a_removed_or_misconfigured_node(make, exit_status, why):
    cluster, clock, starts = watched(make, exit_status)

    events = cluster.watch()
    clock.now += 100

    assert len(events) == 1
    assert events[0].startswith(f"node1 exited with status {exit_status}: {why}, so it is not")
    assert cluster.watch() == []
    assert len(starts) == 1


def test_cluster_monitor_does_not_restart_a_node_that_was_stopped_on_purpose(make):
    """Another manager's stop holds the lock while it works, and then removes the pid file."""
    cluster, _, starts = watched(make, exit_status=1)

    with make(nodes=1)._local.locked():
        assert cluster.watch() == []
    cluster.node("node1").pid_file.unlink()
    assert cluster.watch() == []

    assert len(starts) == 1


# ---- Command line --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["--action", "explode"], "there is no command 'explode'"),
        ([], "COMMAND --help shows its flags"),
        (["--act", "start"], "start has no --act"),
        (["--action", "start", "--nodes", "0"], "1 to 7 voters, not 0"),
        (["--action", "start", "--nodes", "8"], "1 to 7 voters, not 8. For more copies"),
        (["--action", "start", "--timeout", "-1"], "--timeout: expected seconds, more than 0, not"),
        (["--action", "status", "--endpoints", ":1"], "expected HOST:PORT, not ':1'"),
        (["--action", "backup", "b", "--from-node", "h:"], "--from-node: expected a port"),
        (["--action", "start", "--fsync", "no"], "no --fsync. Flags for the servers go after --"),
        (["--action", "start", "--base-port", "55534"], "peer port would be 65536"),
        (["--action", "start", "--", "--prot", "1"], "did you mean '--port'?"),
        (["--action", "start", "--", "--fsync", "maybe"], "--fsync: expected always or no"),
        (["--action", "start", "--", "--port=1"], "leave out --port: the manager sets it"),
        (["--action", "start", "--", "--primary"], "leave out --primary: the manager sets it"),
        (["--action", "start", "--", "--learner"], "leave out --learner: the manager sets it"),
        (["add"], "add needs NAME"),
        (["stop", ""], "stop needs [NAME]"),
        (["remove", "n", "--learner"], "remove has no --learner: it goes with add"),
        (["--action", "move", "u", "--back", "--dry-run"], "not allowed with"),
        (["--action", "restore", "--force"], "restore needs FILE, or --at TIME"),
        (["--action", "restore", "--from", "f", "--keys", "*"], "--keys and --to go with --at"),
        (
            ["--action", "restore", "--at", "1:00", "--endpoints", "h:1"],
            "--endpoints goes with --keys",
        ),
    ],
)
def test_manager_exits_with_2_and_a_reason_on_invalid_arguments(argv, message, capsys, make):
    cluster = make(nodes=1)
    where = ["--base-port", str(cluster.base_port), "--data-dir", str(cluster.data_dir)]
    with pytest.raises(SystemExit) as caught:
        sys.exit(main([*where, *argv], FAKE_NODE))

    assert caught.value.code == 2
    assert message in capsys.readouterr().err
    assert not cluster.data_dir.exists()


def test_manager_refuses_a_config_file_that_makes_every_node_bootstrap(make, tmp_path):
    """Each node would bootstrap a separate cluster."""
    (tmp_path / "kv.toml").write_text("primary = true")

    with pytest.raises(ConfigError, match=r"remove `primary` from .*kv\.toml"):
        make(server_args=["--config", str(tmp_path / "kv.toml")])


@pytest.mark.cluster
def test_manager_reuses_the_server_flags_each_time_it_starts_the_cluster(make):
    """Otherwise a restart would silently change the cluster's settings."""
    cluster = make(nodes=1)
    done = run("--action", "start", *cluster.layout_args, "--", "--replication", "async")
    assert done.stdout.splitlines()[0] == (
        "Starting KV Store Cluster (1 node: 1 primary + 0 secondary)..."
    )
    assert done.stdout.splitlines()[-1] == "Flags of all nodes: --replication=async"
    [argv] = cluster.argv("node1")
    assert argv[-2:] == ["--replication=async", "--primary"]
    # With only its own address in --join, the node can't join another cluster.
    assert f"--join=127.0.0.1:{cluster.base_port}" in argv

    def flags_of_next_start(*more: str) -> list[str]:
        cluster.end()
        assert run("--action", "start", "--data-dir", cluster.data_dir, *more).returncode == 0
        own = ("--node-id", "--port", "--peer-port", "--data-dir", "--join")
        return [arg for arg in cluster.argv("node1")[-1] if not arg.startswith(own)]

    assert flags_of_next_start() == ["--replication=async"]
    assert cluster.status().healthy
    cluster.kill_node("node1")
    cluster.start_node("node1")
    assert cluster.argv("node1")[-1][-1] == "--replication=async"
    assert flags_of_next_start("--", "--fsync", "no") == ["--replication=async", "--fsync=no"]
    assert flags_of_next_start("--", "--replication=") == ["--fsync=no"]
    assert flags_of_next_start("--") == []
    assert flags_of_next_start() == []


@pytest.mark.cluster
def test_manager_asks_for_a_restart_if_new_flags_differ_from_those_of_running_nodes(make):
    """The new flags would reach only the nodes that are down, if any."""
    cluster = make(server_args=["--fsync", "no"])
    cluster.begin()
    other = make(nodes=None, server_args=["--backup-every", "6h"])
    hint = r"other flags \(--fsync=no\).*cluster_manager.py restart --data-dir \S+ -- --backup-every 6h$"

    for act in (other.begin, lambda: other.add("node4"), other.monitor):
        with pytest.raises(ManagerError, match=hint):
            act()
    cluster.kill_node("node2")
    with pytest.raises(ManagerError, match=hint):
        make(nodes=4, server_args=["--backup-every", "6h"]).begin()

    assert cluster.recorded()["server_args"] == ["--fsync=no"]
    assert list(cluster.recorded()["nodes"]) == ["node1", "node2", "node3"]
    assert make(nodes=None, server_args=["--fsync=no"]).begin()[-2:] == [
        "Cluster started successfully!",
        "Flags of all nodes: --fsync=no",
    ]
    other.restart(other.output_lines.append)
    assert other.output_lines[-1] == "Flags of all nodes: --fsync=no --backup-every=6h"


def test_manager_starts_and_stops_no_node_if_a_server_flag_names_a_missing_file(make):
    """Otherwise a restart would take a node down that can't come back."""
    flags, message = (
        ["--password-file", "missing"],
        r"--password-file: can't read .*/missing: No such",
    )
    cluster = make(nodes=1, server_args=flags)
    with pytest.raises(ConfigError, match=message):
        cluster.begin()
    assert cluster.argv("node1") == []

    cluster = make(nodes=3)
    cluster.begin()
    with pytest.raises(ConfigError, match=message):
        make(nodes=None, server_args=flags).restart(print)
    assert cluster.running() == ["node1", "node2", "node3"]
    assert [len(cluster.argv(node_id)) for node_id in cluster.running()] == [1, 1, 1]


def test_node_that_has_not_joined_yet_is_not_reported_as_part_of_another_cluster(make, monkeypatch):
    cluster = make(nodes=1)
    waiting = replace(cluster.status().nodes[0], role="LEARNER", managed=True)
    monkeypatch.setattr(NodeLifecycle, "inspect", lambda _: summarize([waiting], None, ()))

    assert cluster.status().stranger == ""


@pytest.mark.cluster
def test_manager_reports_nodes_that_run_from_another_data_directory(make, tmp_path: Path):
    """With a mistyped --data-dir, the manager finds another cluster's nodes on its ports."""
    cluster = make(nodes=1)
    cluster.begin()
    other = tmp_path / "other"
    other.mkdir()
    shape = ("--nodes", 1, "--base-port", cluster.base_port, "--data-dir", other)

    status = run("--action", "status", *shape)
    remove = run("--action", "remove", "node1", *shape)
    start = run("--action", "start", *shape)
    # ``stop`` finds the other cluster's processes even if they use different ports.
    stop = run("--action", "stop", "--base-port", find_free_ports(1)[0], "--data-dir", other)

    output = " ".join(status.stdout.split())
    assert f"There is no cluster in {other}. " in output
    assert f"to cluster {cluster.cluster_id()}, with its data in {cluster.data_dir}." in output
    assert "Healthy, but another cluster: node1 is primary" in output
    assert status.returncode == 0
    assert f"{cluster.data_dir}. Nothing was removed. Use that --data-dir" in remove.stderr
    assert f"{cluster.data_dir}. Nothing was started. Use that --data-dir" in start.stderr
    assert stop.returncode == 1
    assert f"no node runs in {other}" in stop.stderr
    assert f"pid {cluster._processes.find(cluster.node('node1')).pid} (" in stop.stderr
    assert cluster.running() == ["node1"]


@pytest.mark.cluster
def test_cluster_start_completes_when_its_stdout_is_closed(make):
    """``kv-cluster start | head -1`` does not interrupt the start."""
    cluster = make(nodes=1)
    reader, writer = os.pipe()
    os.close(reader)

    done = subprocess.run(
        command("--action", "start", *cluster.layout_args),
        stdout=writer,
        timeout=WAIT_TIMEOUT_S,
        check=False,
    )
    os.close(writer)

    assert done.returncode == 0
    assert cluster.running() == ["node1"]


def test_allocated_ports_are_consecutive_and_below_the_ephemeral_range():
    ports = find_free_ports(5)

    assert ports == list(range(ports[0], ports[0] + 5))
    assert ports[0] >= 10_000
    assert ports[-1] + PEER_PORT_OFFSET < 32_768
