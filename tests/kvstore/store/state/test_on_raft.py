"""The store on real Raft nodes in one process: levels, long entries, state hashes and joins."""

import socket
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

import kvstore.store.state.store
import raft.apply.applier
import raft.node
import raft.transport.admin_requests
from kvstore.errors import BadRequestError
from kvstore.errors import BusyError as NotNowError
from kvstore.node.server_commands import admin_commands
from kvstore.node.server_commands.admin_commands import change_members
from kvstore.protocol.replies import Reply
from kvstore.store.state.entry_payload import encode_argvs
from kvstore.store.state.store import Result
from kvstore.version import OLDEST_PEER, PROGRAM
from raft.core.errors import (
    AskAgainError,
    BusyError,
    NoLeaderError,
    NotLeaderError,
    OutcomeUnknownError,
)
from raft.core.limits import STEP_S_MAX
from raft.core.membership import Member, new_id
from raft.core.messages import FIRST_VERSION
from raft.driver.peers import Peers
from raft.requests.pending import PendingRequest
from raft.transport.frames import Hello
from tests.raft.support.trio import ENDLESS, QUICK, making
from tests.raft.support.waits import WAIT_TIMEOUT_S, eventually, in_thread
from tests.support.in_process.store_trio import StoreTrio, command
from tests.support.states import read_one

pytestmark = [pytest.mark.slow, pytest.mark.proof]


@pytest.fixture
def make_trio(tmp_path: Path) -> Iterator[Callable[..., StoreTrio]]:
    """Yield a factory of in-process clusters, whose first node is the leader."""
    with making(StoreTrio, tmp_path) as make:
        yield make


@pytest.fixture(scope="module")
def shared_trio(tmp_path_factory: pytest.TempPathFactory) -> Iterator[StoreTrio]:
    """Yield one cluster for the whole module. Tests must leave it unchanged."""
    with making(StoreTrio, tmp_path_factory.mktemp("trio")) as make:
        yield make(ENDLESS)


# ---- Entries and states ------------------------------------------------------------------------


def test_leader_halts_and_steps_down_on_a_committed_unknown_command(
    make_trio: Callable[..., StoreTrio],
) -> None:
    leader = make_trio(QUICK).leader()

    with pytest.raises(OutcomeUnknownError, match="start the version"):
        leader.node.propose([command("NEWCOMMAND", "k", "v"), command("SET", "k", "v")])

    assert not leader.node.is_leader
    assert "NEWCOMMAND" in leader.status.trouble
    assert leader.holds("k") is None


def test_node_downgraded_below_the_clusters_feature_level_does_not_campaign(
    make_trio: Callable[..., StoreTrio], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The log may no longer have the entry that raised the level, but the state records it too."""
    trio = make_trio(count=1)
    trio.leader().node.propose([command("LEVEL", str(PROGRAM.level), PROGRAM.version)])
    trio.stop()

    with monkeypatch.context() as patch:
        patch.setattr(kvstore.store.state.store, "PROGRAM", FIRST_VERSION)
        trio.start()
        (server,) = trio.servers
        trouble, may_lead = server.status.trouble, server.driver.core.may_campaign
        trio.stop()

    assert f"start version {PROGRAM.version}" in trouble
    assert not may_lead
    trio.start()
    assert trio.leader().status.trouble == ""


def test_requests_wait_at_every_node_until_the_level_is_raised(
    make_trio: Callable[..., StoreTrio], monkeypatch: pytest.MonkeyPatch
) -> None:
    trio = make_trio()
    leader = trio.leader()
    trio.await_applied(last_index := leader.set("k", "old"))
    writes: list[PendingRequest] = []
    for server in trio.servers:
        config = replace(server.driver.config, level_min=OLDEST_PEER.level)
        monkeypatch.setattr(server.driver, "config", config)
        monkeypatch.setattr(server.driver.tracker, "_config", config)
        server.node.propose_later(
            [command("SET", "k", "new")], writes.append, forward_to_leader=True
        )
        assert "stop all nodes" in server.status.trouble
    with pytest.raises(NoLeaderError):
        leader.node.read_barrier()
    assert leader.status.last_index == last_index

    leader.cron_commands = [command("LEVEL", str(OLDEST_PEER.level), OLDEST_PEER.version)]

    eventually(lambda: len(writes) == 3, "the writes end")
    assert all(isinstance(each.error, AskAgainError) for each in writes)
    trio.await_applied(leader.set("k", "new"))
    assert [server.status.trouble for server in trio.servers] == [""] * 3


def test_slowly_applied_entry_does_not_block_reads(
    make_trio: Callable[..., StoreTrio], monkeypatch: pytest.MonkeyPatch
) -> None:
    trio = make_trio()
    leader = trio.leader()
    leader.set("n", "0")
    machine, term, count = leader.machine, leader.status.term, 40
    begin = machine.store.apply_steps

    def slow(index: int, data: bytes) -> Iterator[Result]:
        for result in begin(index, data):
            time.sleep(STEP_S_MAX)
            yield result

    def length() -> Reply:
        with machine.lock:
            return read_one(machine.store, [b"STRLEN", b"n"], 1)

    monkeypatch.setattr(machine.store, "apply_steps", slow)
    entry = encode_argvs(1, [[b"APPEND", b"n", b"x"]] * count)
    # The proposal may time out, but the entry is applied anyway.
    in_thread(lambda: leader.node.propose([entry]))

    eventually(lambda: length() in range(2, count), "a reader comes between two commands")
    eventually(lambda: length() == count + 1, "all of them are applied")
    assert leader.status.term == term
    assert leader.node.is_leader


def test_state_hash_check_detects_a_diverged_follower(
    make_trio: Callable[..., StoreTrio], monkeypatch: pytest.MonkeyPatch
) -> None:
    trio = make_trio()
    leader = trio.leader()
    wrong = trio.others(leader)[0]
    apply, data = wrong.machine.apply, command("SET", "k", "wrong")
    monkeypatch.setattr(
        wrong.machine, "apply", lambda entries: apply([e._replace(data=data) for e in entries])
    )

    leader.set("k", "right")

    eventually(lambda: "state differs" in wrong.status.trouble, "the difference is found")
    wrong.stop()
    wrong.start()
    trio.await_applied(leader.status.last_index)
    assert wrong.holds("k") == b"right"
    eventually(lambda: not wrong.status.trouble, "it serves again")


# ---- Members -----------------------------------------------------------------------------------


@pytest.fixture
def believed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let new nodes join without the leader's check that their address is reachable."""
    monkeypatch.setattr(admin_commands, "_check_newcomer_reachable", lambda *_: None)


def joining(member: Member, boot_id: str = "0" * 16) -> list[bytes]:
    """Return the MEMBER JOIN command that this new node would send."""
    args = (member.node_id, member.member_id, member.host, member.port, member.peer_port)
    return [b"MEMBER", b"JOIN", *(str(arg).encode() for arg in args), boot_id.encode()]


@pytest.mark.usefixtures("believed")
def test_join_is_rejected_if_the_name_or_address_belongs_to_another_member(
    shared_trio: StoreTrio,
) -> None:
    """A new node must not take a live member's name: it lacks that member's votes and log.

    A second process with an existing member id comes from a copied data directory.
    """
    leader = shared_trio.leader()
    taken = shared_trio.servers[0].member
    namesake = shared_trio.new_member(taken.node_id)
    neighbour = shared_trio.new_member("other")._replace(host=taken.host, port=taken.port)
    original = shared_trio.others(leader)[0].member
    copy = original._replace(port=namesake.port, peer_port=namesake.peer_port)

    with pytest.raises(BadRequestError, match=f"name {taken.node_id} is taken"):
        change_members(leader.node, joining(namesake))
    with pytest.raises(BadRequestError, match="is taken by"):
        change_members(leader.node, joining(neighbour))
    with pytest.raises(BadRequestError, match="already running"):
        change_members(leader.node, joining(copy, new_id()))
    with pytest.raises(NotLeaderError):
        change_members(shared_trio.others(leader)[0].node, joining(shared_trio.new_member("late")))
    assert len(leader.status.members) == 3


@pytest.mark.parametrize(
    ("position", "arg"),
    [
        (2, b"../n9"),
        (3, b"0123"),
        (4, b"127.0.0..4"),
        (4, b"a" * 64),
        (4, b"fe80::1::2"),
        (5, b"80000"),
        (6, b"0"),
        (6, b"x"),
    ],
)
def test_join_request_with_a_malformed_field_is_rejected(
    shared_trio: StoreTrio, position: int, arg: bytes
) -> None:
    """Every node dials the addresses in the log, so they are validated before they get there."""
    leader = shared_trio.leader()
    argv = joining(shared_trio.new_member("n9"))
    argv[position] = arg

    with pytest.raises(BadRequestError):
        change_members(leader.node, argv)

    assert len(leader.status.members) == 3


def test_join_is_rejected_if_the_leader_cannot_reach_the_advertised_address(
    shared_trio: StoreTrio,
) -> None:
    """The refusal is temporary, because an operator may still open a firewall."""
    leader = shared_trio.leader()
    newcomer = shared_trio.new_member("n9")
    secondary = shared_trio.others(leader)[0].member

    with pytest.raises(NotNowError, match=r"n9 can't be reached .* \(Connection refused\)"):
        change_members(leader.node, joining(newcomer))
    with pytest.raises(NotNowError, match=r"n9 can't be reached .* \(another node answers\)"):
        change_members(leader.node, joining(newcomer._replace(peer_port=secondary.peer_port)))

    assert len(leader.status.members) == 3


def test_node_below_the_agreed_level_cannot_join(
    make_trio: Callable[..., StoreTrio], monkeypatch: pytest.MonkeyPatch
) -> None:
    """It would exit at its first entry, and could cost the cluster its majority."""
    trio = make_trio(count=1)
    leader, newcomer = trio.leader(), trio.new_member("n9")
    hello = Mock(Hello, sender=newcomer.member_id, boot_id="0" * 16, peer_version=OLDEST_PEER)
    monkeypatch.setattr(Peers, "probe_address", lambda peers, there: hello)
    store = leader.machine.store
    monkeypatch.setattr(store, "cluster_level", store.cluster_level._replace(level=PROGRAM.level))

    with pytest.raises(NotNowError, match=f"agreed on level {PROGRAM.level}: start a newer"):
        change_members(leader.node, joining(newcomer))


def test_node_that_accepts_connections_but_never_answers_cannot_join(
    make_trio: Callable[..., StoreTrio], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its level is unknown, so it might exit at its first entry."""
    monkeypatch.setattr(raft.transport.admin_requests, "HANDSHAKE_TIMEOUT_S", 0.1)
    trio = make_trio(count=1)
    newcomer = trio.new_member("n9")
    leader = trio.leader()

    with (
        socket.create_server(("127.0.0.1", newcomer.peer_port)),
        pytest.raises(NotNowError, match="nothing answers in time"),
    ):
        change_members(leader.node, joining(newcomer))

    assert len(leader.status.members) == 1


@pytest.mark.usefixtures("believed")
def test_join_is_not_confirmed_before_the_membership_change_commits(
    make_trio: Callable[..., StoreTrio],
) -> None:
    """An uncommitted change may be rolled back, and the new node would then wait forever."""
    trio = make_trio()
    leader = trio.leader()
    newcomer = joining(trio.new_member("n9"))
    for other in trio.others(leader):
        trio.isolate(other)
    first = in_thread(lambda: change_members(leader.node, newcomer))
    eventually(lambda: len(leader.status.members) == 4, "it is proposed")

    with pytest.raises(BusyError, match="in progress"):
        change_members(leader.node, newcomer)

    assert isinstance(first.exception(timeout=WAIT_TIMEOUT_S), OutcomeUnknownError)


def test_member_restarted_at_a_new_address_keeps_replicating(
    make_trio: Callable[..., StoreTrio],
) -> None:
    """The member announces its new address when it dials, and its peers must switch to it."""
    trio = make_trio()
    leader = trio.leader()
    moved = trio.move(trio.others(leader)[0])
    index = leader.set("k", "v")

    moved.start()

    trio.await_applied(index)
    change_members(leader.node, joining(moved.member, moved.boot_id))
    trio.await_applied(leader.set("k", "w"))
    assert all(member.link in ("up", "") for member in leader.status.members)
