"""Tests of whole nodes, with real threads, sockets and disks (see ``support/trio.py``)."""

import contextlib
import logging
import socket
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import wait
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

import raft.node
import raft.transport.admin_requests
from raft.apply.cluster_clock import ClusterClock
from raft.core.config import NodeConfig
from raft.core.entries import DATA_BYTES_MAX, Entry
from raft.core.errors import (
    BusyError,
    NoLeaderError,
    NotLeaderError,
    OutcomeUnknownError,
    RaftError,
    TooLargeError,
)
from raft.core.membership import Member
from raft.core.messages import AppendReply, HashReport, SnapshotChunk
from raft.driver.timer import Ticker
from raft.requests.pending import PendingRequest
from raft.transport.frames import FrameError
from tests.raft.support.keys import KeysMachine, command
from tests.raft.support.trio import ENDLESS, QUICK, Server, Trio
from tests.raft.support.waits import WAIT_TIMEOUT_S, eventually, in_thread

pytestmark = [pytest.mark.slow, pytest.mark.proof]

# ---- Writes and reads --------------------------------------------------------------------------


def test_followers_apply_a_write_without_waiting_for_a_heartbeat(
    make_trio: Callable[..., Trio],
) -> None:
    trio = make_trio(NodeConfig(600.0, 1300.0, 1400.0))

    trio.await_applied(trio.leader().set("a", "1"))


def test_leader_that_cannot_apply_an_unknown_command_steps_down_and_fails_the_write(
    make_trio: Callable[..., Trio],
) -> None:
    leader = make_trio(QUICK).leader()

    with pytest.raises(OutcomeUnknownError, match="start the version"):
        leader.node.propose([command("NEWCOMMAND", "k", "v"), command("SET", "k", "v")])

    assert not leader.node.is_leader
    assert "NEWCOMMAND" in leader.status.trouble
    assert leader.holds("k") is None


def test_command_too_large_for_a_message_is_refused(shared_trio: Trio) -> None:
    """Once in the log, such a command would break the links to the followers on every resend."""
    node = shared_trio.leader().node
    last_index = node.status().last_index
    with pytest.raises(TooLargeError):
        node.propose([bytes(DATA_BYTES_MAX + 1)])
    with pytest.raises(TooLargeError):
        node.propose_later([bytes(DATA_BYTES_MAX + 1)], lambda _: None)
    assert node.status().last_index == last_index


def test_follower_gives_no_timestamps_until_its_clock_is_synchronized(
    make_trio: Callable[..., Trio], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without clock reports, a restarted follower can only guess the time."""
    monkeypatch.setattr(ClusterClock, "on_report", lambda clock, report: None)
    trio = make_trio(ENDLESS)
    follower = trio.others(trio.leader())[0]
    follower.stop()
    follower.start()
    trio.leader()  # wait until the follower knows the leader

    with pytest.raises(NotLeaderError):
        follower.node.stamp_ms()


def test_only_the_leader_proposes_background_writes_such_as_expiry(
    shared_trio: Trio,
) -> None:
    leader = shared_trio.leader()
    index = leader.set("old", "1")
    shared_trio.await_applied(index)
    for server in shared_trio.servers:
        server.cron_commands = [command("DEL", "old")]

    eventually(lambda: not leader.cron_commands, "the leader was asked")

    shared_trio.await_applied(index + 1)
    assert [server.holds("old") for server in shared_trio.servers] == [None] * 3
    for follower in shared_trio.others(leader):
        assert follower.cron_commands, "a secondary proposes nothing"
        follower.cron_commands = []


@pytest.mark.parametrize("error", [BusyError, NoLeaderError])
def test_node_keeps_running_when_a_background_write_is_rejected(
    shared_trio: Trio, monkeypatch: pytest.MonkeyPatch, error: type[Exception]
) -> None:
    """A rejected background write is harmless, because the state machine asks for it again."""
    leader = shared_trio.leader()
    core, refused = leader.driver.core, threading.Event()
    propose = core.propose

    def refuse(payloads: Sequence[bytes]) -> int:
        if payloads == [command("DEL", "old")] and not refused.is_set():
            refused.set()
            raise error
        return propose(payloads)

    monkeypatch.setattr(core, "propose", refuse)
    leader.cron_commands = [command("DEL", "old")]
    assert refused.wait(WAIT_TIMEOUT_S)
    leader.cron_commands = [command("DEL", "old")]

    eventually(lambda: not leader.cron_commands, "the applier asks again")
    assert not leader.fatal


def test_writes_and_reads_never_wait_for_a_timer_tick(
    make_trio: Callable[..., Trio], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Ticks are hours apart here, so a missing wake-up of the event loop makes the test hang."""
    leader = make_trio(NodeConfig(20_000.0, 50_000.0, 60_000.0)).leader()
    monkeypatch.setattr(Ticker, "_sleep_s_locked", lambda ticker: 20_000.0)

    def write_and_read(name: str) -> None:
        for number in range(200):
            leader.set(name, str(number))
            assert leader.get(name) == b"%d" % number

    done = [in_thread(partial(write_and_read, f"k{number}")) for number in range(4)]

    for each in done:
        each.result(WAIT_TIMEOUT_S)


def test_leader_with_a_stuck_event_loop_is_replaced(make_trio: Callable[..., Trio]) -> None:
    """Such a leader can't process replies, so its clients would wait forever."""
    trio = make_trio()
    old = trio.leader()
    stuck, go_on = threading.Event(), threading.Event()

    def hold() -> None:
        stuck.set()
        assert go_on.wait(WAIT_TIMEOUT_S)

    old.driver.callbacks.append(hold)
    old.driver.loop.wake()
    assert stuck.wait(WAIT_TIMEOUT_S)

    new = trio.leader(among=trio.others(old))
    assert new.get("k") is None
    assert not old.node.is_leader
    go_on.set()
    trio.await_applied(new.set("k", "1"))


def test_leader_stays_leader_during_a_command_longer_than_the_election_timeout(
    make_trio: Callable[..., Trio], monkeypatch: pytest.MonkeyPatch
) -> None:
    """For example, intersecting two large sets can take seconds."""
    trio = make_trio()
    leader = trio.leader()
    term, apply = leader.status.term, leader.machine.apply

    def apply_late(entries: Sequence[Entry]) -> object:
        late_s = time.monotonic() + 1.5 * QUICK.election_timeout_max_s
        while any(b"slow" in entry.data for entry in entries) and time.monotonic() < late_s:
            assert leader.node.is_leader
            time.sleep(0.01)
        return apply(entries)

    monkeypatch.setattr(leader.machine, "apply", apply_late)
    leader.set("slow", "1")

    assert leader.status.term == term
    assert leader.get("slow") == b"1"


def test_slow_tasks_in_the_event_loop_are_logged_by_name(
    shared_trio: Trio, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "raft.transport.event_loop")
    monkeypatch.setattr("raft.transport.event_loop.SLOW_STEP_S", -1)
    wanted = {"apply", "replicate", "PendingRequest.finish"}

    def logged() -> set[str]:
        return {
            each.split()[1].removeprefix("step=") for each in caplog.messages if " took=" in each
        }

    shared_trio.leader().set("a", "1")

    eventually(lambda: wanted <= logged(), "all steps are named")


# ---- A leader that is cut off ------------------------------------------------------------------


def test_write_on_a_partitioned_leader_fails_with_unknown_outcome(
    make_trio: Callable[..., Trio],
) -> None:
    """The leader can't know that the write will be rolled back (guarantee G4)."""
    trio = make_trio()
    old = trio.leader()
    trio.isolate(old)

    with pytest.raises(OutcomeUnknownError):
        old.set("lost", "1")

    eventually(lambda: old.step_downs, "its clients' connections are closed")
    new = trio.leader(among=trio.others(old))
    index = new.set("kept", "1")
    trio.heal()
    trio.await_applied(index)
    assert old.holds("lost") is None
    assert old.holds("kept") == b"1"


# ---- Leadership transfer -----------------------------------------------------------------------


def test_leadership_transfer_fails_if_another_node_than_its_target_is_elected(
    make_trio: Callable[..., Trio], monkeypatch: pytest.MonkeyPatch
) -> None:
    trio = make_trio(ENDLESS)
    leader = trio.leader()
    target, winner = (each.member for each in trio.others(leader))
    core = leader.driver.core
    elect_winner = partial(core.transfer_leadership_to, winner.member_id)
    monkeypatch.setattr(core, "transfer_leadership_to", lambda *_, lagging: elect_winner())

    with pytest.raises(BusyError, match=f"{winner.node_id} was elected instead"):
        leader.node.transfer_leadership(target.member_id)


# ---- Fatal errors and shutdown -------------------------------------------------------------------


def test_assertion_failure_in_a_client_thread_is_reported_as_fatal(
    tmp_path: Path,
) -> None:
    """A failed assertion means that the core is broken, whichever thread hits it."""
    trio = Trio(tmp_path, QUICK, count=1).start()
    server = trio.leader()

    def fail(*args: object) -> int:
        raise AssertionError("a bug")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(server.driver.core, "propose", fail)
        with pytest.raises(AssertionError):
            server.set("k", "v")
    assert [str(error) for error in server.fatal] == ["a bug"]

    trio.stop()


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
@pytest.mark.parametrize("during", ["apply", "append", "cron"])
def test_crash_of_a_node_thread_is_reported_as_fatal(tmp_path: Path, during: str) -> None:
    """A node that kept running without one of its threads, or its disk, would harm the cluster."""
    trio = Trio(tmp_path, QUICK, count=1).start()
    server = trio.leader()
    failure = OSError("broken on purpose")

    def fail(*args: object) -> Sequence[bytes]:
        raise failure

    with pytest.MonkeyPatch.context() as patch:
        if during == "apply":
            server.machine.failure = failure
        elif during == "append":
            patch.setattr(server.disk, "append", fail)
        else:
            patch.setattr(server.node._cron, "_due_commands", fail)
        threading.Thread(target=lambda: _try_to_set(server), daemon=True).start()

        eventually(lambda: server.fatal, "the process is told to end")
        assert failure in server.fatal
        # The dead thread never releases what it holds, so do not wait for a clean shutdown.
        patch.setattr(raft.node, "STOP_TIMEOUT_S", 0.0)
        trio.stop()


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_broken_raft_invariant_is_reported_as_fatal(tmp_path, monkeypatch) -> None:
    """A node with a bug or bad memory must stop before it misleads the other nodes."""
    trio = Trio(tmp_path, QUICK, count=1).start()
    server = trio.leader()
    core = server.driver.core

    # Corrupt a value that only the invariant check rejects, so that no other thread fails first.
    monkeypatch.setattr(type(core.log), "last_term", core.term + 1)

    eventually(lambda: server.fatal, "the process is told to end")
    assert isinstance(server.fatal[0], AssertionError)
    trio.stop()


def _try_to_set(server: Server) -> None:
    with contextlib.suppress(RaftError, OSError):
        server.set("k", "v")


def never_doubting(server: Server, monkeypatch: pytest.MonkeyPatch) -> Server:
    """Disable the node's ticks, so that it stays leader even if no follower replies."""
    monkeypatch.setattr(server.driver.core, "tick", lambda: None)
    return server


def test_shutdown_fails_a_pending_write_with_unknown_outcome(
    make_trio: Callable[..., Trio], monkeypatch: pytest.MonkeyPatch
) -> None:
    trio = make_trio()
    leader = never_doubting(trio.leader(), monkeypatch)
    trio.isolate(leader)
    last = leader.status.last_index
    write = in_thread(lambda: leader.set("k", "v"))
    eventually(lambda: leader.status.last_index > last, "it is proposed")
    assert not write.done()

    leader.stop()

    assert isinstance(write.exception(timeout=WAIT_TIMEOUT_S), OutcomeUnknownError)


def test_shutdown_fails_each_pending_read_exactly_once(make_trio: Callable[..., Trio]) -> None:
    """The core still tracks the read, and may confirm it after the shutdown has failed it."""
    trio = make_trio()
    leader = trio.leader()
    core = leader.driver.core
    for other in trio.others(leader):
        trio.isolate(other)
    ended: list[PendingRequest] = []
    leader.node.read_later(ended.append)
    leader.node.read_later(ended.append)
    answers = [
        AppendReply(
            other.member.member_id, core.member_id, core.term, True, 0, core.leadership.round
        )
        for other in trio.others(leader)
    ]

    leader.stop()
    leader.inbox.on_messages(answers)

    assert [type(pending.error) for pending in ended] == [NoLeaderError, NoLeaderError]


def test_leader_rejects_an_impossible_peer_message_and_keeps_running(
    make_trio: Callable[..., Trio],
) -> None:
    trio = make_trio()
    leader = trio.leader()
    liar = trio.others(leader)[0].member.member_id
    term = leader.status.term
    lie = AppendReply(liar, leader.member.member_id, term, True, 1 << 40, 0)

    with pytest.raises(FrameError, match="not sent"):
        leader.inbox.on_messages([lie])

    leader.set("k", "v")
    assert not leader.fatal


def test_entries_for_a_lagging_follower_are_read_from_disk_off_the_event_loop(
    make_trio: Callable[..., Trio], monkeypatch: pytest.MonkeyPatch
) -> None:
    trio = make_trio()
    leader = trio.leader()
    behind = trio.others(leader)[0]
    behind.stop()
    monkeypatch.setattr(leader.driver.core.log, "_window_bytes_max", 0)
    for number in range(10):
        index = leader.set(f"k{number}", "v" * 400_000)  # together, too large for one append
    readers: set[str] = set()
    read = leader.disk.read

    def recording(*args: int) -> list[Entry]:
        readers.add(threading.current_thread().name)
        return read(*args)

    monkeypatch.setattr(leader.disk, "read", recording)
    behind.start()

    trio.await_applied(index)
    assert readers == {"snapshot-transfer"}


def test_stopped_node_leaves_no_thread_running(tmp_path: Path) -> None:
    before = set(threading.enumerate())
    trio = Trio(tmp_path, QUICK).start()
    trio.leader().set("k", "v")

    trio.stop()

    ours = {t for t in threading.enumerate() if t.name.startswith("raft-")} - before
    eventually(lambda: not any(t.is_alive() for t in ours), "every thread has ended")


# ---- The hash check of states (promise G6) -----------------------------------------------------


def test_follower_whose_state_hash_differs_from_the_majority_stops_serving(
    make_trio: Callable[..., Trio], caplog: pytest.LogCaptureFixture
) -> None:
    """The follower's log is still correct, so a restart repairs its state."""
    trio = make_trio()
    leader = trio.leader()
    wrong = trio.others(leader)[0]
    wrong.machine.is_wrong = True

    with caplog.at_level(logging.ERROR):
        leader.set("k", "right")
        eventually(lambda: wrong.status.trouble, "the difference is found")

    message = f"the state of {wrong.member.node_id} differs from the majority's"
    assert "this node's state differs from the majority's" in wrong.status.trouble
    eventually(lambda: leader.status.trouble == message, "the primary names it")
    with pytest.raises(NoLeaderError, match="start it with an empty one"):
        wrong.node.propose([command("SET", "k", "v")])
    with pytest.raises(OSError, match="start it with an empty one"):
        wrong.node.save_state()
    assert wrong.node.halt_reason
    assert leader.get("k") == b"right"
    # Each node logs the mismatch only once, however many more hash checks run.
    audits = leader.node._cron._next_hash_check_s
    eventually(
        lambda: leader.node._cron._next_hash_check_s > audits + 1.0, "they compare again and again"
    )
    assert caplog.text.count(message) == 1
    assert caplog.text.count("this node's state differs") == 1

    wrong.stop()
    wrong.start()
    trio.await_applied(leader.status.last_index)
    assert wrong.holds("k") == b"right"
    eventually(lambda: not wrong.status.trouble, "it serves again")


# ---- Asynchronous replication and leases ---------------------------------------------------------

ASYNC = NodeConfig(0.2, 0.8, 1.2, async_replication=True)
LEASE = NodeConfig(0.3, 1.0, 1.5, lease_reads=True)


class Clock:
    """A node's clock, which is frozen until the test advances or resumes it."""

    def __init__(self) -> None:
        self.now_s = time.monotonic()
        self.stands = True

    def __call__(self) -> float:
        return self.now_s if self.stands else time.monotonic()


def test_async_write_is_acknowledged_without_a_majority_and_can_be_lost(
    make_trio: Callable[..., Trio], caplog: pytest.LogCaptureFixture
) -> None:
    trio = make_trio(ASYNC)
    old = trio.leader()
    trio.isolate(old)

    done = old.node.propose([command("SET", "hasty", "1")], ack_before_apply=True)

    assert not done.results
    assert old.disk.read(done.last_index, done.last_index, 1024)[0].data == command(
        "SET", "hasty", "1"
    )
    new = trio.leader(among=trio.others(old))
    index = new.set("kept", "1")
    with caplog.at_level(logging.WARNING):
        trio.heal()
        trio.await_applied(index)
        eventually(lambda: "rolled back entries=" in caplog.text, "the loss is told")
    assert old.holds("hasty") is None


def test_read_sees_a_preceding_async_write(make_trio: Callable[..., Trio]) -> None:
    trio = make_trio(ASYNC)
    leader = trio.leader()

    for i in range(200):
        leader.node.propose([command("SET", "k", str(i))], ack_before_apply=True)
        assert leader.get("k") == str(i).encode()


def test_read_never_returns_the_old_value_after_an_asynchronous_write_is_acknowledged(
    make_trio: Callable[..., Trio],
) -> None:
    """The read must wait for the write to commit, which never happens on this isolated leader."""
    trio = make_trio(replace(LEASE, async_replication=True))
    leader, clock = _with_lease(trio)
    trio.await_applied(leader.set("k", "old"))
    trio.isolate(leader)
    leader.node.propose([command("SET", "k", "new")], ack_before_apply=True)

    read = in_thread(lambda: leader.get("k"))
    wait([read], timeout=0.1)  # give a wrong, stale read the time to complete
    clock.stands = False

    assert isinstance(read.exception(WAIT_TIMEOUT_S), NoLeaderError | NotLeaderError)


def test_partitioned_leader_without_a_lease_refuses_reads(
    make_trio: Callable[..., Trio],
) -> None:
    """Another node may have become the leader (thesis 6.4)."""
    trio = make_trio()
    leader = trio.leader()
    leader.set("k", "v")

    trio.isolate(leader)

    assert _refuses_reads(leader)


def test_partitioned_leader_serves_reads_until_its_lease_expires(
    make_trio: Callable[..., Trio],
) -> None:
    """No other node can become the leader before the lease expires (thesis 6.4.1)."""
    trio = make_trio(LEASE)
    leader, clock = _with_lease(trio)
    leader.set("k", "v")
    trio.isolate(leader)

    assert leader.get("k") == b"v", "answered though nobody else can be reached"

    clock.stands = False
    eventually(lambda: _refuses_reads(leader), "the lease ends")
    eventually(lambda: not leader.node.is_leader, "it steps down")


def test_lease_expires_while_the_machine_is_suspended(
    make_trio: Callable[..., Trio], monkeypatch: pytest.MonkeyPatch
) -> None:
    """``time.monotonic`` stops during a suspend, while the other nodes may elect a new leader."""
    driver, gettime_ns = make_trio(LEASE).leader().driver, time.clock_gettime_ns

    def sleep() -> bool:
        with driver.lock:  # keeps the lease from being renewed
            was_valid = driver.lease.is_valid()
            with monkeypatch.context() as patch:
                patch.setattr(time, "clock_gettime_ns", lambda clock: gettime_ns(clock) + 10**13)
                assert not driver.lease.is_valid()
            return was_valid

    eventually(sleep, "there was a lease")


def _with_lease(trio: Trio) -> tuple[Server, Clock]:
    """Freeze the nodes' lease clock while the lease is valid. Return the leader and the clock."""
    leader = trio.leader()

    def stopped() -> Clock | None:
        clock = Clock()
        for server in trio.servers:
            server.driver.lease._clock = clock
        if leader.driver.lease.is_valid():
            return clock
        clock.stands = False
        return None

    return leader, eventually(stopped, "there is a lease")


def _refuses_reads(server: Server) -> bool:
    try:
        server.node.read_barrier()
    except RaftError:
        return True
    return False


def test_new_leader_refuses_requests_until_the_old_lease_expires(
    make_trio: Callable[..., Trio],
) -> None:
    """A dead leader is replaced so quickly that its lease may not have expired yet."""
    trio = make_trio(LEASE)
    old = trio.leader()
    old.set("k", "v")
    others = trio.others(old)
    clock = Clock()
    for server in others:
        server.driver.lease._clock = clock
    old.stop()
    new = eventually(lambda: next((s for s in others if s.node.is_leader), None), "one leads")
    clock.now_s += 0.99 * LEASE.election_timeout_min_s

    with pytest.raises(NoLeaderError, match="lease"):
        new.node.propose([command("SET", "k", "new")])
    with pytest.raises(NoLeaderError, match="lease"):
        new.node.read_barrier()

    clock.now_s += 0.02 * LEASE.election_timeout_min_s
    assert new.node.wait_for_leader(WAIT_TIMEOUT_S) == new.member
    assert new.get("k") == b"v"


# ---- Members -----------------------------------------------------------------------------------


def put_member(leader: Server, member: Member) -> None:
    """Add this learner, or give a member another address."""
    members = leader.node.settled_membership()
    leader.node.change_members(members, members.with_member(member))


def test_snapshot_omits_an_uncommitted_membership_change(
    make_trio: Callable[..., Trio], monkeypatch: pytest.MonkeyPatch
) -> None:
    """An uncommitted change can still be rolled back."""
    trio = make_trio()
    leader = never_doubting(trio.leader(), monkeypatch)
    founded = leader.node.membership
    trio.isolate(leader)
    in_thread(lambda: put_member(leader, trio.new_member("n9")))
    eventually(lambda: len(leader.node.membership.members) == 4, "it is proposed")

    leader.node.save_state()

    saved = KeysMachine(trio.directory / leader.member.node_id)
    assert saved.position.membership == founded


def test_snapshot_or_state_hash_from_a_deposed_leader_is_ignored(
    make_trio: Callable[..., Trio], monkeypatch: pytest.MonkeyPatch
) -> None:
    trio = make_trio()
    leader = trio.leader()
    secondary, other = trio.others(leader)
    me, sender, term = secondary.member.member_id, other.member.member_id, leader.status.term
    chunks: list[SnapshotChunk] = []
    monkeypatch.setattr(secondary.driver.snapshotter, "on_chunk", chunks.append)
    index, state_hash = leader.set("k", "v"), leader.machine.state_hash
    trio.await_applied(index)
    hash_check = secondary.driver.hash_check
    eventually(lambda: hash_check._own[0] >= index, "it was asked for its hash")

    secondary.inbox.on_messages(
        [
            SnapshotChunk(sender, me, term - 1, 7, 0, b"bytes", False),
            HashReport(sender, me, term - 1, hash_check._own[0], state_hash ^ 1, True),
        ]
    )

    moved = threading.Event()
    # This task is queued after the chunk, so once it has run, an accepted chunk would show.
    secondary.driver.snapshotter.transfer_tasks.put(moved.set)
    assert moved.wait(WAIT_TIMEOUT_S)
    assert chunks == []
    assert not secondary.status.trouble


def test_membership_change_based_on_a_stale_membership_is_refused(
    make_trio: Callable[..., Trio],
) -> None:
    """With two concurrent changes, the second was validated against an outdated membership."""
    trio = make_trio(count=1)
    leader = trio.leader()
    before = leader.node.settled_membership()
    put_member(leader, trio.new_member("n9"))

    with pytest.raises(BusyError, match="have changed"):
        leader.node.change_members(before, before.with_member(trio.new_member("n8")))

    assert len(leader.status.members) == 2


def test_member_is_dialled_at_its_new_address_once_that_is_in_the_log(
    make_trio: Callable[..., Trio],
) -> None:
    trio = make_trio()
    leader = trio.leader()
    moved = trio.move(trio.others(leader)[0])
    with socket.create_server(("127.0.0.1", moved.member.peer_port)) as there:
        there.settimeout(WAIT_TIMEOUT_S)
        put_member(leader, moved.member)

        there.accept()[0].close()  # TimeoutError if nobody dials


def test_learner_whose_address_has_changed_stays_reachable_after_promotion(
    make_trio: Callable[..., Trio],
) -> None:
    """The promotion entry repeats the old address, which must not replace the discovered one."""
    trio = make_trio(count=1)
    leader = trio.leader()
    announced, here = trio.new_member("n9"), trio.new_member("n9")
    put_member(leader, announced)
    newcomer = Server(trio, here._replace(member_id=announced.member_id), QUICK)
    trio.servers.append(newcomer)
    newcomer.start()

    def is_promoted() -> bool:
        # Reconnect on each attempt, because a node drops its links to servers that are not members.
        newcomer.node.peers.connect_to(leader.member)
        return leader.status.voters == 2

    eventually(is_promoted, "it is promoted by itself")
    trio.await_applied(leader.set("k", "v"))


def test_peers_stop_dialling_a_removed_member(make_trio: Callable[..., Trio]) -> None:
    others = set(threading.enumerate())
    trio = make_trio()
    leader = trio.leader()
    removed = trio.others(leader)[0]
    removed.stop()

    def links() -> list[str]:
        name = f"raft-peer-{removed.member.node_id}"
        return [t.name for t in threading.enumerate() if t.name == name and t not in others]

    assert len(links()) == 2
    members = leader.node.settled_membership()
    leader.node.change_members(members, members.without_member(removed.member.member_id))

    eventually(lambda: not links(), "nobody dials it any more")
    leader.set("k", "v")
