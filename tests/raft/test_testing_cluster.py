"""Tests of ``raft.testing``, which gives the library's users clusters that need no ports."""

import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace

import pytest

import raft
from raft.core.consensus import RaftCore
from raft.core.entries import EntryKind
from raft.core.membership import Membership
from raft.core.messages import AppendEntries, Message
from raft.testing import QUICK, Cluster, Network
from raft.transport.sockets import is_at_eof
from tests.raft.support.waits import eventually


class Counter(raft.State):
    value = 0

    def apply(self, command: bytes) -> int:
        self.value += int(command)
        return self.value

    def save(self) -> bytes:
        return b"%d" % self.value

    def load(self, data: bytes) -> None:
        self.value = int(data)


@pytest.fixture
def cluster() -> Iterator[Cluster[Counter]]:
    with Cluster(Counter) as cluster:
        yield cluster


@pytest.fixture
def patient_cluster() -> Iterator[Cluster[Counter]]:
    """Yield a cluster whose election and request timeouts never fire during a test."""
    with Cluster(Counter, config=raft.NodeConfig(0.1, 3000.0, 4000.0)) as cluster:
        yield cluster


def count(cluster: Cluster[Counter], number: int) -> int:
    """Read the counter through this node, retrying until the node reaches a leader."""

    def read() -> list[int]:
        with suppress(raft.NoLeaderError, raft.NotLeaderError):
            return [cluster.replicas[number].read(lambda: cluster.states[number].value)]
        return []

    return eventually(read, "it reads")[0]


@pytest.mark.slow
def test_every_node_accepts_both_writes_and_reads(cluster: Cluster[Counter]) -> None:
    """Reads see the writes of all nodes, and a state machine's exception reaches the caller."""
    for number, replica in cluster.replicas.items():
        assert replica.propose(b"1") == number + 1
        assert count(cluster, (number + 1) % 3) == number + 1
        with pytest.raises(ValueError, match="invalid literal"):
            replica.propose(b"one")
    with pytest.raises(TypeError, match="encode it first"):
        replica.propose("1")  # type: ignore[arg-type]


@pytest.mark.slow
@pytest.mark.parametrize("end", ["crash", "stop", "isolate"])
def test_writes_through_followers_apply_exactly_once_across_a_leader_failure(end: str) -> None:
    # A request times out after twice the maximum election timeout. Allow for a busy machine.
    with Cluster(Counter, config=replace(QUICK, election_timeout_max_s=4.0)) as cluster:
        leader = cluster.leader()
        others = [replica for number, replica in cluster.replicas.items() if number != leader]
        with ThreadPoolExecutor(4) as pool:
            calls = [pool.submit(others[number % 2].propose, b"1") for number in range(200)]
            calls[20].result()

            getattr(cluster, end)(leader)

        assert sorted(call.result() for call in calls) == [*range(1, 201)]
        assert cluster.leader() != leader
        cluster.heal()
        if end != "isolate":
            cluster.start(leader)
        assert count(cluster, leader) == 200


@pytest.mark.slow
def test_partitioned_node_serves_no_stale_reads(cluster: Cluster[Counter]) -> None:
    old = cluster.leader()
    cluster.isolate(old)
    cluster.replicas[cluster.leader()].propose(b"1")

    with pytest.raises(raft.NoLeaderError):
        cluster.replicas[old].read(lambda: cluster.states[old].value)
    with pytest.raises(raft.NoLeaderError):
        cluster.replicas[old].propose(b"10")

    cluster.heal()
    assert count(cluster, old) == 1


@pytest.mark.slow
def test_state_survives_the_crash_of_all_nodes(cluster: Cluster[Counter]) -> None:
    cluster.replicas[1].propose(b"5")

    for number in range(3):
        cluster.crash(number)
    for number in range(3):
        cluster.start(number)

    assert [count(cluster, number) for number in range(3)] == [5, 5, 5]


@pytest.mark.slow
def test_members_can_be_added_and_removed_through_a_follower(
    patient_cluster: Cluster[Counter],
) -> None:
    """If the leader rejects the change, its error reaches the caller on the follower."""
    cluster = patient_cluster
    follower = cluster.replicas[(cluster.leader() + 1) % 3]
    with pytest.raises(raft.BusyError, match="start it first"):
        follower.add_member("node3:1")
    with pytest.raises(ValueError, match="no member nobody"):
        follower.remove_member("nobody")
    new = cluster.start(3)

    follower.add_member("node3:1")
    assert new.status().is_voter
    assert new.propose(b"1") == 1
    follower.remove_member("node3")

    eventually(lambda: new.status().voters == 3, "it has heard of that")
    with pytest.raises(raft.NoLeaderError, match="was removed"):
        eventually(lambda: new.read(bool), "it knows that this is committed")
    assert "was removed" in new.status().trouble


@pytest.mark.slow
def test_add_member_waits_until_the_new_node_learns_of_its_promotion(
    patient_cluster: Cluster[Counter], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Three of the four voters can commit the promotion before the new node hears of it."""
    step, lost = RaftCore.step, []

    def step_or_lose(core: RaftCore, message: Message) -> None:
        is_promotion = isinstance(message, AppendEntries) and any(
            entry.kind is EntryKind.MEMBERSHIP and len(Membership.decode(entry.data).voters) == 4
            for entry in message.entries
        )
        if is_promotion and not core.membership.is_voter(core.member_id) and len(lost) < 3:
            lost.append(message)
        else:
            step(core, message)

    monkeypatch.setattr(RaftCore, "step", step_or_lose)
    new = patient_cluster.start(3)

    patient_cluster.replicas[0].add_member("node3:1")

    assert new.status().is_voter
    assert len(lost) == 3


@pytest.mark.slow
def test_leader_that_is_removed_hands_over(patient_cluster: Cluster[Counter]) -> None:
    """No election timeout fires in this cluster, so only a handover can produce a new leader."""
    leader = patient_cluster.leader()

    patient_cluster.replicas[(leader + 1) % 3].remove_member(f"node{leader}")

    assert patient_cluster.leader() != leader


def test_isolating_a_node_that_never_ran_raises_an_error(cluster: Cluster[Counter]) -> None:
    """If a wrong node number were ignored, a user's test would pass without any partition."""
    with pytest.raises(ValueError, match="no node 3"):
        cluster.isolate(3)


def test_connection_ends_if_its_port_closes_during_the_dial(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """If it stayed open, the caller would miss the node's restart until its handshake timed out."""
    network, make_pair = Network(), socket.socketpair
    port = network.listen(("b", 1))

    def close_port_and_make_pair() -> tuple[socket.socket, socket.socket]:
        port.shutdown(socket.SHUT_RDWR)
        port.close()
        return make_pair()

    monkeypatch.setattr(socket, "socketpair", close_port_and_make_pair)

    with network.dial("a", ("b", 1)) as sock:
        assert is_at_eof(sock)
