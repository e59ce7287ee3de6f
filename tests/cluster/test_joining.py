"""Real nodes that join or bootstrap a cluster: one by one, all at once, or at wrong addresses."""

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
    """Node processes on this host, each with its own data directory."""

    def __init__(self, directory: Path, count: int = 3) -> None:
        self.directory = directory
        self.ports = find_free_ports(count)
        self.processes: dict[int, Process] = {}

    def start(
        self, number: int, *flags: str, join: Sequence[int] | None = None, host: str = "127.0.0.1"
    ) -> Process:
        """Start node ``number``, counted from 1. --join lists the nodes in ``join``, or all."""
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
        """Return the node's reply, or {} if it can't be reached."""
        try:
            return ask(("127.0.0.1", self.ports[number - 1]), line)
        except OSError:
            return {}

    def status(self, number: int) -> dict[str, Any]:
        return self.ask(number, "STATUS")

    def alarm(self, number: int) -> str:
        return str(self.status(number).get("trouble") or "")

    def eventually(self, condition: Callable[[], object], what: str) -> None:
        """Wait until the condition holds. On a timeout, show the nodes' output."""
        running = self.processes.values()
        eventually(condition, what, explain=lambda: "\n".join(each.output for each in running))

    def await_one_cluster(self, voters: int = 3) -> str:
        """Wait until all running nodes are voters of one cluster, and return its id."""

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
    """The fake peer lacks the cluster secret and answers on its client port, like 0.3 and older."""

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
    """One node restarts before the cluster forms. Later a wiped node rejoins with the same flags."""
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
    """The seed node rejoins even after losing its disk, although its --join lists only itself."""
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
    """An empty data directory looks like a first start, but the other nodes may just be down.

    The setup also checks that three nodes that all start with --primary form only one cluster.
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
    """Return the --restore-from flags of two backups, keyed by each one's value of ``day``."""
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
    """The node with the file is later wiped, and must rejoin without restoring again."""
    for number in (1, 2, 3):
        flag = backups["monday"] if number == 2 else "--restore-from=missing"
        nodes.start(number, EXPECT, flag, host="localhost")
    cluster_id = nodes.await_one_cluster()
    assert day_in(nodes) == "monday"

    nodes.kill(2)
    shutil.rmtree(nodes.directory / "node2")
    nodes.start(2, EXPECT, backups["monday"], host="localhost").await_output("keeps its later")

    assert nodes.await_one_cluster() == cluster_id


def test_node_with_data_starts_only_with_the_backup_that_it_was_restored_from(
    nodes: Nodes, backups: dict[str, str]
) -> None:
    nodes.start(1, "--primary", backups["monday"], join=[1])
    assert day_in(nodes) == "monday"
    nodes.ask(1, "SET day later")
    nodes.kill(1)

    refused = nodes.start(1, "--primary", backups["tuesday"], join=[1])

    assert refused.exit_status() == EXIT_CONFIG
    assert "was not restored from" in refused.output
    nodes.start(1, "--primary", backups["monday"], join=[1])
    assert day_in(nodes) == "later"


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
    """Nodes are wiped one at a time. The first must not rejoin the old cluster and copy its data."""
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
    """If the node were admitted, it would be a member that never hears from the primary."""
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
    """This happens, for example, if an operator forgets --host after a reboot."""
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
    """The node has stored the cluster's id, but the cluster does not list it as a member."""
    nodes.start(1, "--primary", join=[1])
    nodes.eventually(lambda: nodes.status(1).get("serving"), "it serves")
    disk = ReplicationLog(nodes.directory / "node2")
    disk.save_identity(Identity(nodes.status(1)["cluster_id"], new_id(), "node2"))
    disk.close()

    nodes.start(2)

    nodes.await_one_cluster(voters=2)
