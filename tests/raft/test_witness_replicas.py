"""Tests of two replicas and a witness, through the library's public API."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from raft import NoLeaderError, Replica
from raft.testing import QUICK, Network
from tests.raft.support.keys import Keys
from tests.raft.support.waits import eventually

pytestmark = pytest.mark.slow

SHORT_LOG = replace(QUICK, log_bytes_max=64 * 1024)


class Hosts:
    """Starts and tracks replicas by host name. A name that begins with "w" is a witness."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._network = Network()
        self.running: dict[str, Replica] = {}

    def start(self, name: str) -> Replica:
        self.running[name] = Replica(
            self._directory / name,
            Keys(),
            f"{name}:1",
            found=name == "a",
            witness=name.startswith("w"),
            name=name,
            config=SHORT_LOG,
            transport=self._network.host(name),
        )
        return self.running[name]

    def crash(self, name: str) -> None:
        replica = self.running.pop(name)
        replica.abort()
        replica.close()

    def outrun_log(self, name: str) -> None:
        """Write through this replica until every running node has compacted all earlier entries."""
        last_index = self.running[name].status().last_index

        def is_dropped() -> bool:
            self.running[name].propose(b"SET filler " + bytes(4000))
            return all(r.status().first_index > last_index + 1 for r in self.running.values())

        eventually(is_dropped, "the logs are cut")


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    hosts = Hosts(tmp_path)
    try:
        for name in "abw":
            hosts.start(name)
            hosts.running["a"].add_member(f"{name}:1")
        yield hosts
    finally:
        for name in [*hosts.running]:
            hosts.crash(name)


def test_witness_passes_a_write_on_to_the_replica_that_missed_it(hosts: Hosts) -> None:
    hosts.crash("b")
    assert hosts.running["a"].propose(b"INCR n") == 1
    hosts.crash("a")

    assert hosts.start("b").propose(b"INCR n") == 2

    with pytest.raises(NoLeaderError, match="witness"):
        hosts.running["w"].propose(b"INCR n")


def test_witness_rejoins_the_quorum_after_a_long_outage_without_receiving_data(
    hosts: Hosts, tmp_path: Path
) -> None:
    hosts.crash("w")
    hosts.outrun_log("a")
    hosts.crash("b")

    hosts.start("w")

    assert hosts.running["a"].wait_for_leader(60)
    assert hosts.running["a"].propose(b"INCR n") == 1
    assert b"filler" not in (tmp_path / "w" / "state").read_bytes()


def test_replica_too_far_behind_the_witness_recovers_when_the_other_replica_returns(
    hosts: Hosts,
) -> None:
    hosts.crash("b")
    hosts.running["a"].propose(b"INCR n")
    hosts.outrun_log("a")
    hosts.crash("a")
    b = hosts.start("b")
    for replica in hosts.running.values():
        eventually(lambda: replica.status().trouble.endswith("start a"), "it says so")  # noqa: B023

    hosts.start("a")

    assert b.wait_for_leader(60)
    assert b.propose(b"INCR n") == 2


def test_witness_keeps_recent_log_entries_after_a_snapshot(hosts: Hosts) -> None:
    hosts.outrun_log("a")
    node = hosts.running["w"]._node
    assert node is not None
    eventually(lambda: node.driver.applied_index == hosts.running["a"].status().last_index, "all")

    node.driver.snapshotter.save()

    assert node.disk.last_index - node.disk.first_index + 1 >= SHORT_LOG.log_bytes_max // 2 // 4100


def test_second_witness_is_refused(hosts: Hosts) -> None:
    hosts.start("w2")

    with pytest.raises(ValueError, match="only one"):
        hosts.running["b"].add_member("w2:1")


def test_witness_cannot_bootstrap_a_cluster(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="can't bootstrap"):
        Replica(tmp_path, Keys(), "w:1", found=True, witness=True)
