"""Real nodes that join or bootstrap a cluster: one by one, all at once, or at wrong addresses."""

from __future__ import annotations

import json
import shutil
import socketserver
import threading
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from kvstore.manager.ports import find_free_ports
from kvstore.settings.config import EXIT_CONFIG
from raft.core.membership import Identity, new_id
from raft.storage.wal import ReplicationLog
from tests.support.processes.cluster import (
    SHORT_TIMERS,
    STEADY_TIMERS,
    Cluster,
    Process,
    ask,
    eventually,
)

pytestmark = [pytest.mark.cluster, pytest.mark.proof]


class Nodes:
    """Nodes on this host. Each has its own directory, and all have the same --join."""

    def __init__(self, directory: Path, count: int = 3) -> None:
        self.directory = directory
        self.ports = find_free_ports(count)
        self.processes: dict[int, Process] = {}

    def start(
        self, number: int, *flags: str, join: Sequence[int] | None = None, host: str = "127.0.0.1"
    ) -> Process:
        """Start node 1, 2, ...; ``join`` has the numbers of the nodes that --join names."""
        named = range(1, len(self.ports) + 1) if join is None else join
        addresses = ",".join(f"{host}:{self.ports[other - 1]}" for other in named)
        self.processes[number] = Process(
            self.directory,
            "--node-id",
            f"node{number}",
            "--port",
            str(self.ports[number - 1]),
            "--data-dir",
            f"node{number}",
            "--join",
            addresses,
            *STEADY_TIMERS,
            *flags,
        )
        return self.processes[number]

    def kill(self, number: int) -> None:
        process = self.processes.pop(number).popen
        process.kill()
        process.wait()

    def ask(self, number: int, line: str) -> dict[str, Any]:
        """The node's answer; {} if there is none."""
        try:
            return ask(("127.0.0.1", self.ports[number - 1]), line)
        except OSError:
            return {}

    def status(self, number: int) -> dict[str, Any]:
        return self.ask(number, "STATUS")

    def alarm(self, number: int) -> str:
        return str(self.status(number).get("trouble") or "")

    def eventually(self, condition: Callable[[], object], what: str) -> None:
        """As the function of this name. A failure also shows the output of the nodes."""
        running = self.processes.values()
        eventually(condition, what, explain=lambda: "\n".join(each.output for each in running))

    def await_one_cluster(self, voters: int = 3) -> str:
        """Wait until all running nodes are voters of one cluster; returns its id."""

        def is_one() -> bool:
            found = [self.status(number) for number in self.processes]
            return all(status.get("voters") == voters and status["serving"] for status in found)

        self.eventually(is_one, "all are voters")
        ids = {self.status(number)["cluster_id"] for number in self.processes}
        assert len(ids) == 1
        return str(ids.pop())

    def close(self) -> None:
        for number in list(self.processes):
            self.kill(number)


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    nodes = Nodes(tmp_path)
    yield nodes
    nodes.close()


# ---- Bootstrap -----------------------------------------------------------------------------------


def test_new_node_does_not_join_a_cluster_through_an_unauthenticated_peer(
    nodes: Nodes,
) -> None:
    """The peer has no secret, and answers on the client port, as versions before 0.4.0 did."""

    class UnauthenticatedPeer(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            while line := self.rfile.readline():
                asked.append(line)
                answer = {"status": "OK", "cluster_id": "abad" * 4, "peer_port": closed}
                self.wfile.write(json.dumps(answer).encode() + b"\n")

    asked: list[bytes] = []
    (closed,) = find_free_ports(1)
    with socketserver.ThreadingTCPServer(
        ("127.0.0.1", nodes.ports[1]), UnauthenticatedPeer
    ) as foreign:
        foreign.daemon_threads = True
        threading.Thread(target=foreign.serve_forever, args=(0.05,), daemon=True).start()
        nodes.start(1, "--bootstrap-expect", "2", join=[2])
        nodes.eventually(lambda: len(asked) > 2, "it has asked the stranger again and again")
        join = f"MEMBER JOIN mallory {new_id()} 127.0.0.1 {nodes.ports[1]} {closed} {new_id()}"
        assert "waiter" not in nodes.ask(1, join)
        assert nodes.status(1)["cluster_id"] is None
        foreign.shutdown()


def test_nodes_form_one_cluster_once_the_expected_number_of_nodes_has_started(
    nodes: Nodes,
) -> None:
    """The nodes start at any time, and one restarts meanwhile. Later a new node joins with the same flags."""
    flags = ("--bootstrap-expect", "3")
    nodes.start(3, *flags)
    nodes.start(1, *flags)
    nodes.eventually(lambda: "waiting for" in nodes.alarm(1), "it waits, and STATUS says so")
    waiting = nodes.status(1)
    assert (waiting["cluster_id"], waiting["serving"], waiting["role"]) == (None, False, "LEARNER")
    assert nodes.ask(1, "SET k v")["code"] == "NO_PRIMARY"
    nodes.kill(1)

    nodes.start(2, *flags)
    nodes.start(1, *flags)

    cluster_id = nodes.await_one_cluster()
    nodes.kill(1)
    shutil.rmtree(nodes.directory / "node1")
    nodes.start(1, *flags)
    assert nodes.await_one_cluster() == cluster_id


def test_nodes_with_the_bootstrap_expect_flag_form_a_cluster_through_one_seed_node(
    nodes: Nodes,
) -> None:
    """It finds them even after it has lost its disk: no node is named to it, but the members name it."""
    for number in (1, 2, 3):
        nodes.start(number, "--bootstrap-expect", "3", join=[1])
    cluster_id = nodes.await_one_cluster()
    nodes.kill(1)
    shutil.rmtree(nodes.directory / "node1")

    nodes.start(1, "--bootstrap-expect", "3", join=[1])

    assert nodes.await_one_cluster() == cluster_id


def test_primary_with_an_unmounted_disk_bootstraps_no_second_cluster(
    nodes: Nodes,
) -> None:
    """That looks like a first start, and the other nodes may only be down.

    Nor do three nodes bootstrap three clusters if all of them are started with --primary.
    """
    for number in (1, 2, 3):
        nodes.start(number, "--primary")
    cluster_id = nodes.await_one_cluster()
    for number in (1, 2, 3):
        nodes.kill(number)
    shutil.move(nodes.directory / "node1", nodes.directory / "not-mounted")

    nodes.start(1, "--primary").await_output(f"waiting for 127.0.0.1:{nodes.ports[1]}, ")

    assert nodes.status(1)["cluster_id"] is None
    nodes.start(2, "--primary")
    nodes.start(3, "--primary")
    assert nodes.await_one_cluster() == cluster_id


def test_node_refuses_writes_if_two_clusters_were_created_by_mistake(
    nodes: Nodes,
) -> None:
    """Two clusters were bootstrapped by mistake. A node whose --join names the other says what to do."""
    nodes.start(1, "--primary", join=[1])
    nodes.start(2, "--primary", join=[2])
    for number in (1, 2):
        nodes.eventually(lambda: nodes.status(number).get("serving"), "it serves")  # noqa: B023
    assert nodes.ask(1, "SET k v")["status"] == "OK"
    nodes.kill(2)

    process = nodes.start(2)

    process.await_output("code=TWO_CLUSTERS nodes=node2: there are two clusters")
    refusal = nodes.ask(2, "SET k v")
    assert refusal["code"] == "NO_PRIMARY"
    assert "move their data directories away" in refusal["message"]
    assert "there are two clusters" in nodes.alarm(2)
    nodes.kill(2)
    shutil.rmtree(nodes.directory / "node2")
    nodes.start(2)
    nodes.await_one_cluster(voters=2)


# ---- Restore -------------------------------------------------------------------------------------

EXPECT = "--bootstrap-expect=3"


@pytest.fixture(scope="module")
def backups(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The flag for each of two backups, by the value of their key ``day``."""
    directory, flags = tmp_path_factory.mktemp("backups"), {}
    with Cluster(*SHORT_TIMERS, nodes=1) as cluster:
        for day in ("monday", "tuesday"):
            cluster.ask("node1", f"SET day {day}")
            cluster.manager.backup(directory / day, report=lambda _: None)
            flags[day] = f"--restore-from={directory / day}"
    return flags


def day_in(nodes: Nodes) -> object:
    def read() -> list[object]:
        answers = (nodes.ask(number, "GET day") for number in nodes.processes)
        return [each.get("value") for each in answers if each.get("status") in ("OK", "NOT_FOUND")]

    return eventually(read, "a primary answers")[0]


def test_restore_needs_the_backup_file_on_only_one_node(
    nodes: Nodes, backups: dict[str, str]
) -> None:
    """Later that node loses its disk, and joins again with the same flags."""
    for number in (1, 2, 3):
        flag = backups["monday"] if number == 2 else "--restore-from=missing"
        nodes.start(number, EXPECT, flag, host="localhost")
    cluster_id = nodes.await_one_cluster()
    assert day_in(nodes) == "monday"

    nodes.kill(2)
    shutil.rmtree(nodes.directory / "node2")
    nodes.start(2, EXPECT, backups["monday"], host="localhost").await_output("keeps its later")

    assert nodes.await_one_cluster() == cluster_id


def test_restore_is_refused_if_the_nodes_have_different_backups(
    nodes: Nodes, backups: dict[str, str]
) -> None:
    started = [
        nodes.start(n, "--bootstrap-expect=2", flag, join=[1, 2])
        for n, flag in enumerate(backups.values(), 1)
    ]

    (first, *_) = eventually(lambda: [p for p in started if p.popen.poll()], "one refuses")

    assert first.exit_status() == EXIT_CONFIG
    assert "has a different backup" in first.output
    assert not any("restored path" in each.output for each in started)


def test_restore_waits_until_the_old_cluster_is_gone(nodes: Nodes, backups: dict[str, str]) -> None:
    """The operator goes from machine to machine. The first node must not take the old data again."""
    for number in (1, 2, 3):
        nodes.start(number, EXPECT)
    old_id = nodes.await_one_cluster()

    for number in (1, 2, 3):
        nodes.kill(number)
        shutil.rmtree(nodes.directory / f"node{number}")
        process = nodes.start(number, EXPECT, backups["monday"])
        if number < 3:
            process.await_output("Nothing is restored while that node has a cluster's data")

    assert nodes.await_one_cluster() != old_id
    assert day_in(nodes) == "monday"


# ---- Addresses -----------------------------------------------------------------------------------


def test_unreachable_new_node_reports_the_problem_and_joins_once_it_is_fixed(
    nodes: Nodes,
) -> None:
    """Else it would be a member that never hears from a primary, and would not say why."""
    nodes.start(1, "--primary", join=[1])
    nobody = str(find_free_ports(1)[0])
    text = f"node2 can't be reached by its peers at 127.0.0.1:{nobody} (Connection refused)"

    nodes.start(2, "--advertise-peer-port", nobody).await_output(text)

    nodes.eventually(lambda: text in nodes.alarm(2), "STATUS says so")
    assert [m["node_id"] for m in nodes.ask(1, "CLUSTER")["members"]] == ["node1"]
    nodes.kill(2)
    nodes.start(2)
    nodes.await_one_cluster(voters=2)


def test_member_restarted_with_a_wrong_address_raises_an_alarm_until_fixed(
    nodes: Nodes,
) -> None:
    """For instance, after a reboot somebody forgets --host."""
    for number in (1, 2, 3):
        nodes.start(number, "--primary")
    nodes.await_one_cluster()
    nodes.kill(2)
    nobody = str(find_free_ports(1)[0])

    nodes.start(2, "--advertise-peer-port", nobody).await_output("can't be reached by its peers")

    nodes.eventually(lambda: "can't be reached by its peers" in nodes.alarm(2), "STATUS as well")
    nodes.kill(2)
    nodes.start(2)
    nodes.await_one_cluster()
    nodes.eventually(lambda: not nodes.alarm(2), "nothing is wrong any more")


def test_node_joins_again_if_the_cluster_forgot_its_unfinished_join(
    nodes: Nodes,
) -> None:
    """Version 0.1.0 lets a node in at an address where nobody reaches it, and drops it after a minute."""
    nodes.start(1, "--primary", join=[1])
    nodes.eventually(lambda: nodes.status(1).get("serving"), "it serves")
    disk = ReplicationLog(nodes.directory / "node2")
    disk.save_identity(Identity(nodes.status(1)["cluster_id"], new_id(), "node2"))
    disk.close()

    nodes.start(2)

    nodes.await_one_cluster(voters=2)
