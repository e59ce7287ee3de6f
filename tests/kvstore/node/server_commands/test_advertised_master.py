"""The advertised master: which node Redis clients see as the master, and when that changes."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from kvstore.node.connections.listener import TCPServer
from kvstore.node.http.metrics import render_metrics
from kvstore.node.server_commands.advertised_master import (
    DEAD_S,
    PARTITIONED_S,
    MasterAdvertiser,
    with_advertised_leader,
    without_other_learners,
)
from kvstore.node.server_commands.discovery_commands import known_primary
from kvstore.store.state.internal_entries import ADVERTISED_MASTER, advertise_master_request
from raft.core.membership import Identity, Member, MemberId
from raft.core.ready import Role
from raft.status import MemberStatus, NodeStatus
from tests.raft.support.clock import SteppedClock
from tests.support.in_process.prompt_node import PromptNode, RawClient, client_of, serving
from tests.support.processes.cluster import NO_ELECTIONS, Cluster, eventually
from tests.support.states import write


def member(number: int, *, leads: int = 1, link: str = "up", voter: bool = True) -> MemberStatus:
    found = Member(f"m{number}", f"node{number}", "10.0.0.1", number, 0, voter)
    return MemberStatus(found, number == leads, None, None, link, None, None, None)


def as_learner(status: MemberStatus) -> MemberStatus:
    """Return the same member as a permanent learner."""
    return replace(status, member=status.member._replace(voter=False, stays_learner=True))


def status_of(me: int = 1, leads: int = 1, second: MemberStatus | None = None) -> NodeStatus:
    """Return the status of node ``me`` in a cluster of three that node ``leads`` leads."""
    members = [member(n, leads=leads, link="up" if n != me else "") for n in (1, 2, 3)]
    if second is not None:
        members[1] = second
    return NodeStatus(
        Identity("c", f"m{me}", f"node{me}"),
        is_serving=True,
        role=Role.LEADER if me == leads else Role.FOLLOWER,
        leader=member(leads).member,
        members=tuple(members),
    )


# ---- What clients see ----------------------------------------------------------------------------


@pytest.mark.parametrize("me", [1, 2, 3])
def test_all_nodes_name_the_same_master_even_if_another_node_leads_raft(
    me: int,
) -> None:
    advertised = with_advertised_leader(status_of(me, leads=1), "m2")
    assert advertised.leader == member(2).member
    assert [each.is_leader for each in advertised.members] == [False, True, False]
    assert (advertised.role is Role.LEADER) == (me == 2)


def test_no_master_is_reported_to_clients_while_no_leader_is_available() -> None:
    """Without a Raft leader, no node could serve the clients that were sent to it."""
    unsure = replace(status_of(me=1, leads=1), is_serving=False)
    leaderless = replace(status_of(me=3), leader=None)
    assert known_primary(with_advertised_leader(unsure, "m2")) is None
    assert known_primary(with_advertised_leader(leaderless, "m2")) is None


@pytest.mark.parametrize("advertised", ["m1", "m2"])
def test_isolated_secondary_tells_clients_that_it_knows_no_master(advertised: str) -> None:
    """The node must not even name itself, because the majority may have chosen another master."""
    reported = with_advertised_leader(replace(status_of(me=2), is_serving=False), advertised)
    assert (known_primary(reported), reported.role) == (None, Role.FOLLOWER)


def test_clients_see_the_raft_leader_as_master_by_default() -> None:
    """No master has been advertised yet in a new cluster, or after a restore."""
    status = status_of()
    assert with_advertised_leader(status, "") == with_advertised_leader(status, "gone") == status


def test_other_nodes_do_not_list_a_permanent_learner_as_a_replica() -> None:
    """A firewall may hide the learner from other hosts, so only its own clients are told of it."""
    learner = as_learner(member(2))

    def seen_by(me: int) -> list[str]:
        advertised = without_other_learners(status_of(me, second=learner))
        return [each.member.node_id for each in advertised.members]

    assert seen_by(1) == ["node1", "node3"]
    assert seen_by(2) == ["node1", "node2", "node3"]


# ---- A node that leads ---------------------------------------------------------------------------


class LeadingNode(PromptNode):
    """A node whose view of the cluster's members is set by the test."""

    seen = status_of()
    dead: MemberId = ""
    was_asked = False  # whether the server has asked if ``dead`` is alive

    def status(self) -> NodeStatus:
        return self.seen

    def assemble(self, *parts: Any) -> None:
        super().assemble(*parts)
        self.peers.is_alive = self._is_alive  # type: ignore[method-assign]

    def _is_alive(self, member_id: MemberId, *, except_boot_id: str = "") -> bool:
        self.was_asked |= member_id == self.dead
        return member_id != self.dead


class Scene:
    """A server that sees node 1 as the Raft leader, and node 2 as the advertised master."""

    def __init__(self, node: LeadingNode, server: TCPServer) -> None:
        self.node = node
        self.server = server
        self.announcer = MasterAdvertiser(server.service)

    def advertise(self, name: MemberId) -> None:
        write(self.node.store, *advertise_master_request(self.node.store, name), stamp_ms=0)
        assert self.node.store.system_value(ADVERTISED_MASTER) == name.encode()


@pytest.fixture
def scene(tmp_path: Path, clock: SteppedClock) -> Iterator[Scene]:
    node = LeadingNode()
    with serving(node, tmp_path, clock=clock) as server:
        scene = Scene(node, server)
        scene.advertise("m2")
        yield scene


# ---- What its clients see ------------------------------------------------------------------------


def test_info_sentinel_and_cluster_commands_all_name_the_same_master(
    scene: Scene,
) -> None:
    """ioredis compares INFO with SENTINEL; StackExchange.Redis writes to no read-only replica."""
    with client_of(scene.server) as client:
        for me, role in ((1, "slave"), (2, "master"), (3, "slave")):
            scene.node.seen = status_of(me, leads=1)
            info, (output, *more) = client.info("replication"), client.execute_command("ROLE")
            assert info["role"] == output == role
            assert client.execute_command("HELLO")["role"] == role.replace("slave", "replica")
            if role == "slave":
                assert (info["master_port"], info["master_link_status"]) == (2, "up")
                assert info["slave_read_only"] == 0
                assert more[:3] == ["10.0.0.1", 2, "connected"]
            else:
                assert [info[f"slave{n}"]["port"] for n in (0, 1)] == [1, 3]
                assert [int(port) for _, port, _ in more[1]] == [1, 3]
            master = client.sentinel_master("mymaster")
            assert (master["port"], master["num-slaves"]) == (2, 2)
            assert [each["port"] for each in client.sentinel_slaves("mymaster")] == [1, 3]
            slots = client.execute_command("CLUSTER SLOTS")
            assert [port for _, port, *_ in slots[0][2:]] == [2, 1, 3]
            assert client.config_get("*-read-only") == {
                "replica-read-only": "no",
                "slave-read-only": "no",
            }


def test_sentinel_clients_are_not_told_of_replicas_that_would_refuse_them(tmp_path: Path) -> None:
    """Sentinel clients read from replicas without sending READONLY, so they would be refused."""
    node = LeadingNode()
    with serving(node, tmp_path, "--secondaries=refuse") as server, client_of(server) as client:
        write(node.store, *advertise_master_request(node.store, "m2"), stamp_ms=0)
        master = client.sentinel_master("mymaster")
        assert (master["port"], master["num-slaves"]) == (1, 0)
        assert client.sentinel_slaves("mymaster") == []
        assert client.config_get("replica-read-only") == {"replica-read-only": "yes"}
        assert MasterAdvertiser(server.service).due_master() is None


@pytest.mark.slow
def test_change_of_master_is_published_as_sentinel_events(
    clock: SteppedClock, tmp_path: Path
) -> None:
    """node-redis needs a +slave event for each replica after +switch-master."""
    node = LeadingNode()
    with serving(node, tmp_path, clock=clock) as server:
        client = RawClient(server)
        client.send_lines("PSUBSCRIBE +s*")
        client.expect("*3 $10 psubscribe $3 +s* :1")

        def expect(channel: str, message: str) -> None:
            client.expect(f"*4 $8 pmessage $3 +s* ${len(channel)} {channel} ${len(message)}")
            assert client.file.readline() == f"{message}\r\n".encode()

        for former, new, replicas in ((2, 2, (1, 3)), (2, 3, (1, 2))):
            write(node.store, *advertise_master_request(node.store, f"m{new}"), stamp_ms=0)
            clock.advance(0)
            expect("+switch-master", f"mymaster 10.0.0.1 {former} 10.0.0.1 {new}")
            for port in replicas:
                address = f"10.0.0.1:{port} 10.0.0.1 {port}"
                expect("+slave", f"slave {address} @ mymaster 10.0.0.1 {new}")


def test_sentinel_master_query_waits_for_the_successor_of_a_dead_master(scene: Scene) -> None:
    scene.node.dead = "m2"
    client = RawClient(scene.server)
    client.send_lines("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster")
    eventually(lambda: scene.node.was_asked, "somebody looks whether it lives")
    scene.advertise("m3")
    client.expect("*2 $8 10.0.0.1 $1 3")


# ---- When the leader advertises itself -----------------------------------------------------------


def test_raft_election_alone_does_not_trigger_a_sentinel_failover(scene: Scene) -> None:
    assert scene.announcer.due_master() is None


def test_raft_leader_becomes_the_sentinel_master_if_there_is_no_master_yet(tmp_path: Path) -> None:
    node = LeadingNode()
    with serving(node, tmp_path) as server:
        announcer = MasterAdvertiser(server.service)
        assert announcer.due_master() == "m1"
        node.seen = status_of(me=1, leads=3)
        assert announcer.due_master() is None
        node.seen = replace(status_of(), is_serving=False)  # as during a leadership transfer
        assert announcer.due_master() is None


@pytest.mark.parametrize("second", [member(2, voter=False), member(4)], ids=["learner", "gone"])
def test_sentinel_master_is_replaced_when_it_is_no_longer_a_voter(
    scene: Scene, second: MemberStatus
) -> None:
    scene.node.seen = status_of(second=second)
    assert scene.announcer.due_master() == "m1"


@pytest.mark.parametrize("sickness", ["is_slow", "has_bad_disk"])
def test_unhealthy_sentinel_master_is_replaced_only_by_a_healthy_node(
    scene: Scene, sickness: str
) -> None:
    scene.node.seen = status_of(second=replace(member(2), **{sickness: True}))
    assert scene.announcer.due_master() == "m1"
    scene.node.seen = replace(scene.node.seen, is_disk_slow=True)
    assert scene.announcer.due_master() is None


@pytest.mark.parametrize(("dead", "timeout_s"), [("m2", DEAD_S), ("", PARTITIONED_S)])
def test_unreachable_sentinel_master_is_replaced_after_a_timeout(
    scene: Scene, clock: SteppedClock, dead: str, timeout_s: float
) -> None:
    """The timeout gives a briefly broken connection time to come back."""
    for _ in range(2):
        scene.node.seen, scene.node.dead = status_of(second=member(2, link="refused")), dead
        assert scene.announcer.due_master() is None
        clock.skip(0.9 * timeout_s)
        assert scene.announcer.due_master() is None
        scene.node.seen = status_of()
        assert scene.announcer.due_master() is None
    scene.node.seen = status_of(second=member(2, link="refused"))
    assert scene.announcer.due_master() is None
    clock.skip(1.1 * timeout_s)
    assert scene.announcer.due_master() == "m1"


def test_sentinel_master_is_replaced_while_it_is_receiving_a_snapshot(scene: Scene) -> None:
    """A node refuses its clients while it receives a snapshot."""
    scene.node.seen = status_of(second=replace(member(2), snapshot=0.5))
    assert scene.announcer.due_master() == "m1"


def test_outdated_request_to_change_the_sentinel_master_is_ignored(scene: Scene) -> None:
    """An old and a new leader may both propose a change."""
    late = advertise_master_request(scene.node.store, "m3")
    scene.advertise("m1")
    write(scene.node.store, *late, stamp_ms=0)
    assert scene.node.store.system_value(ADVERTISED_MASTER) == b"m1"


# ---- Three nodes ---------------------------------------------------------------------------------


@pytest.mark.cluster
@pytest.mark.slow
@pytest.mark.parametrize("leads", [False, True])
def test_clients_see_a_new_master_only_when_the_old_master_stops(leads: bool) -> None:
    """Election timeouts are off here, so the other nodes react only to the master's exit."""
    with Cluster(*NO_ELECTIONS) as cluster:

        def masters() -> set[int]:
            """Return the ports that the running nodes report for the master."""
            running = filter(cluster.process, cluster.node_ids)
            asked = [b"SENTINEL", b"GET-MASTER-ADDR-BY-NAME", b"mymaster"]
            found = set()
            for node_id in running:
                with cluster.resp(node_id) as client:
                    address = client.ask(*asked)
                    assert isinstance(address, list)
                    found.add(int(str(address[1], "ascii")))
            return found

        first = cluster.primary()
        port = cluster.address(first).port
        cluster.eventually(lambda: masters() == {port}, "all know the first master")
        if not leads:
            cluster.ask(first, "FAILOVER")
            assert cluster.primary() != first
        assert masters() == {port}

        cluster.kill(first)

        cluster.eventually(
            lambda: masters() == {cluster.address(cluster.primary()).port},
            "the primary is announced",
        )


# ---- Learners that are away ----------------------------------------------------------------------


@pytest.mark.parametrize(("link", "is_announced"), [("up", True), ("refused", False)])
def test_metrics_omit_the_lag_of_a_disconnected_learner(
    scene: Scene, link: str, is_announced: bool
) -> None:
    """A learner's machine may be switched off for days, and that must not trigger an alert."""
    learner = replace(as_learner(member(2, link=link)), lag=10**6)
    scene.node.seen = status_of(second=learner)

    text, _ = render_metrics(scene.server.service)

    assert (b'kv_member_lag_entries{member="node2"} 1e+06' in text) == is_announced
