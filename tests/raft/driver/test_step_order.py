"""Tests that the driver does its steps in a safe order, such as syncing before it sends."""

import math
import threading
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from queue import SimpleQueue

import pytest

from raft.core.consensus import RaftCore
from raft.core.entries import Entry, HardState
from raft.core.membership import MemberId, Membership, Snapshot
from raft.core.messages import (
    AppendEntries,
    AppendReply,
    Message,
    VoteReply,
    VoteRequest,
)
from raft.core.ready import Ready
from raft.core.replication_policy import DELAY_S
from raft.driver.bootstrap import reconcile_log
from raft.driver.inbox import _NOT_FOR_THE_CORE
from raft.transport.links import PeerLink
from tests.raft.support.keys import command
from tests.raft.support.log_files import entry, open_log
from tests.raft.support.trio import QUICK, Server, Trio
from tests.raft.support.waits import eventually


@pytest.fixture
def trio(tmp_path: Path) -> Iterator[Trio]:
    """Yield a cluster of three nodes that have not been started."""
    trio = Trio(tmp_path, QUICK)
    yield trio
    trio.stop()
    assert not any(server.fatal for server in trio.servers)


# ---- The driver: disk, then messages -------------------------------------------------------------


def _broken_promise(server: Server, message: Message) -> str:
    """Describe what the message claims that its sender's disk does not hold, or return ""."""
    saved, held = server.disk.hard_state, server.disk.last_index
    if isinstance(message, VoteRequest | VoteReply) and message.pre_vote:
        return ""
    if type(message) in _NOT_FOR_THE_CORE:
        return ""  # receivers do not adopt the term of these messages
    if message.term > saved.term:
        return f"term {message.term}, on disk {saved.term}"
    if isinstance(message, AppendReply) and message.success and message.match_index > held:
        return f"match {message.match_index}, on disk {held}"
    votes = isinstance(message, VoteReply) and message.granted
    if votes and message.term == saved.term and saved.voted_for != message.to:
        return f"a vote for {message.to}, on disk {saved.voted_for}"
    return ""


@pytest.mark.slow
def test_raft_state_is_on_disk_before_any_message_depends_on_it(
    trio: Trio, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Checks the term, vote and log on disk as each message is sent. Source: thesis 3.8."""
    broken: list[str] = []
    seen: set[type[Message]] = set()
    put = PeerLink.put

    def checked(server: Server, link: PeerLink, message: Message) -> None:
        seen.add(type(message))
        if violation := _broken_promise(server, message):
            broken.append(f"{type(message).__name__}: {violation}")
        put(link, message)

    servers: dict[MemberId, Server] = {s.member.member_id: s for s in trio.servers}
    monkeypatch.setattr(
        PeerLink, "put", lambda link, message: checked(servers[message.sender], link, message)
    )

    trio.start()
    leader = trio.leader()
    for number in range(50):
        index = leader.set("k", str(number))
    trio.await_applied(index)

    assert not broken
    assert seen >= {AppendReply, VoteReply, VoteRequest}


@pytest.mark.slow
def test_appends_are_sent_in_order_even_if_sender_threads_race(
    trio: Trio, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A follower rejects an append that arrives early, and the leader must then resend entries."""
    leader = trio.start().leader()
    trio.await_applied(leader.set("k", "1"))
    refused: list[AppendEntries] = []
    monkeypatch.setattr(
        RaftCore, "_reject_append", lambda core, append, *hint: refused.append(append)
    )
    driver = leader.driver

    with driver.lock:
        index = driver.core.propose([command("SET", "k", "2")])
        driver.replicator.queue_due_locked(driver.clock.now_s() + DELAY_S)
        with_entry = driver.links.take_links_with_messages()
        driver.core.leadership.start_round()
        driver.replicator.queue_due_locked(driver.clock.now_s() + DELAY_S)
        heartbeats = driver.links.take_links_with_messages()
    for link in (*heartbeats, *with_entry):
        link.send()
    driver.loop.wake()

    trio.await_applied(index)
    assert not refused


# ---- The driver: no wake-up is lost --------------------------------------------------------------


def test_event_loop_does_not_sleep_while_a_callback_is_pending(
    trio: Trio, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A callback can leave work for the next iteration, such as a message to flush."""
    # Keep the loop on one thread: a slow iteration would make a new thread take over.
    monkeypatch.setattr("raft.transport.event_loop.STEP_S_MAX", math.inf)
    node = trio.servers[0].start()
    timeouts_s: SimpleQueue[float | None] = SimpleQueue()

    def iterate_with_a_late_callback() -> float | None:
        node.loop.on_iteration = node.driver.run_iteration
        node.call_each_iteration(lambda: node.call_soon(lambda: None))
        timeout_s = node.driver.run_iteration()
        node.call_each_iteration(lambda: None)
        timeouts_s.put(timeout_s)
        return timeout_s

    node.loop.on_iteration = iterate_with_a_late_callback
    node.loop.wake()

    assert timeouts_s.get() == 0


# ---- The driver: a follower's callers wait no longer than they have to ---------------------------


@pytest.mark.slow
def test_leader_announces_the_commit_of_a_forwarded_write_before_applying_it(
    trio: Trio, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = trio.start().leader()
    follower, other = trio.others(leader)
    trio.await_applied(leader.set("k", "1"))
    log = leader.driver.core.log
    index = log.last_index + 2  # a forwarded write takes two entries: a marker and the command
    steps: list[str] = []
    put, apply = PeerLink.put, leader.machine.apply

    def recording_put(link: PeerLink, message: Message) -> None:
        announces_commit = isinstance(message, AppendEntries) and message.commit_index >= index
        if announces_commit and message.to == follower.member.member_id:
            steps.append("told")
        put(link, message)

    def recording_apply(entries: Sequence[Entry]) -> list[object]:
        steps.append("applied")
        return apply(entries)

    def after_the_leader(
        append: Callable[..., None], state: HardState | None, entries: Sequence[Entry]
    ) -> None:
        # Let the leader's disk finish first, so that a follower's reply causes the commit.
        if entries:
            eventually(lambda: log.stable_index >= index, "the leader has written it")
        append(state, entries)

    monkeypatch.setattr(PeerLink, "put", recording_put)
    monkeypatch.setattr(leader.machine, "apply", recording_apply)
    for server in (follower, other):
        monkeypatch.setattr(server.disk, "append", partial(after_the_leader, server.disk.append))

    follower.node.propose([command("SET", "k", "2")], forward_to_leader=True)

    trio.await_applied(index)
    assert steps[0] == "told"
    assert "applied" in steps


def test_follower_acknowledges_a_written_entry_without_waiting_for_the_raft_lock(
    trio: Trio, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The commit waits for this acknowledgement, and another thread may hold the lock for long."""
    leader = trio.start().leader()
    core = trio.others(leader)[0].driver.core
    acknowledged = [0]
    was_acknowledged: SimpleQueue[bool] = SimpleQueue()
    put, advance = PeerLink.put, core.advance

    def recording_put(link: PeerLink, message: Message) -> None:
        if isinstance(message, AppendReply) and message.sender == core.member_id:
            acknowledged.append(message.match_index)
        put(link, message)

    def recording_advance(ready: Ready) -> None:
        if any(each.data == data for each in ready.entries):
            was_acknowledged.put(ready.entries[-1].index in acknowledged)
        advance(ready)

    data = command("SET", "k", "1")
    monkeypatch.setattr(PeerLink, "put", recording_put)
    monkeypatch.setattr(core, "advance", recording_advance)

    leader.node.propose([data])

    assert was_acknowledged.get()


def test_only_the_log_writer_thread_writes_the_log(
    trio: Trio, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A client's thread must never block on a disk write that its request does not need."""
    leader = trio.start().leader()
    threads: set[str] = set()

    def recording(append: Callable[..., None], *args: object) -> None:
        threads.add(threading.current_thread().name)
        append(*args)

    for server in trio.servers:
        monkeypatch.setattr(server.disk, "append", partial(recording, server.disk.append))
    for server in (leader, *trio.others(leader)):
        server.node.propose([command("SET", "k", "1")], forward_to_leader=True)
        server.node.read_barrier(forward_to_leader=True)

    assert threads == {"raft-log-writer"}


def test_linearizable_reads_do_not_wake_the_log_writer(
    trio: Trio, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Waking the log writer would cost every read a thread switch."""
    leader = trio.start().leader()
    submitted: list[Ready] = []

    def recording(submit: Callable[[Ready], None], ready: Ready) -> None:
        submitted.append(ready)
        submit(ready)

    for writer in (server.driver.writer for server in trio.servers):
        monkeypatch.setattr(writer, "submit", partial(recording, writer.submit))
    leader.set("k", "1")
    for _ in range(5):
        leader.node.read_barrier()

    assert submitted
    assert all(ready.entries or ready.hard_state for ready in submitted)


def test_leader_with_a_hung_disk_commits_through_its_followers(
    trio: Trio, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = trio.start().leader()
    core = leader.driver.core
    eventually(lambda: not (core.is_writing or core.has_ready), "the log writer is idle")
    hung_threads: SimpleQueue[str] = SimpleQueue()
    is_repaired = threading.Event()

    def hanging(*args: object) -> None:
        hung_threads.put(threading.current_thread().name)
        is_repaired.wait()
        write(*args)

    write = leader.disk._write_durably
    monkeypatch.setattr(leader.disk, "_write_durably", hanging)
    try:
        index = leader.node.propose([command("SET", "k", "1")], forward_to_leader=True).last_index

        assert hung_threads.get() == "raft-log-writer"
        assert core.log.stable_index < index
    finally:
        is_repaired.set()
    eventually(lambda: core.log.stable_index >= index, "the leader has written it")


def test_follower_writes_all_pending_entries_to_disk_at_shutdown(
    trio: Trio, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A restart resets a log that ends before the snapshot, leaving a gap in the log archive."""
    leader = trio.start().leader()
    follower = trio.others(leader)[0]
    trio.await_applied(leader.set("k", "0"))
    is_stopping = threading.Event()
    append, stop = follower.disk.append, follower.driver.writer.stop

    def held(*args: object) -> None:
        is_stopping.wait()
        append(*args)

    monkeypatch.setattr(follower.disk, "append", held)
    monkeypatch.setattr(follower.driver.writer, "stop", lambda: (stop(), is_stopping.set()))
    try:
        for value in "12":  # the second entry queues behind the blocked write of the first
            trio.await_applied(index := leader.set("k", value))
        assert follower.disk.last_index < index

        follower.stop()
    finally:
        is_stopping.set()

    assert follower.disk.last_index >= index


# ---- Snapshots and the log -----------------------------------------------------------------------


@pytest.mark.slow
def test_snapshot_older_than_the_applied_state_is_not_installed(
    trio: Trio,
) -> None:
    """A snapshot that was delayed in transit must not roll the node's state back."""
    server = trio.start().leader()
    server.set("k", "v")
    old = Snapshot(1, 1, server.node.membership, 1)

    def replace_state() -> None:
        raise AssertionError("it was put in place")

    assert not server.driver.install(old, replace_state)
    assert server.get("k") == b"v"


def test_startup_discards_a_log_that_is_older_than_the_snapshot(
    tmp_path: Path,
) -> None:
    """A follower can apply and snapshot committed entries before its own log has them.

    A crash at that moment leaves a snapshot whose term is newer than the log's.
    """
    with open_log(tmp_path) as log:
        log.append(HardState(2, "b" * 16), [entry(index, 2) for index in range(1, 4)])

        assert reconcile_log(log, Snapshot(6, 3, Membership(), 0))

    with open_log(tmp_path) as log:
        assert (log.first_index, log.last_index, log.term_at(6)) == (7, 6, 3)
        assert log.hard_state == HardState(3, None)
        assert not reconcile_log(log, Snapshot(6, 3, Membership(), 0))


def test_startup_resets_a_log_that_conflicts_with_the_snapshot(tmp_path: Path) -> None:
    """The node crashed after installing a snapshot, before it reset its conflicting log."""
    with open_log(tmp_path) as log:
        log.append(HardState(2, None), [entry(index) for index in range(1, 6)])

        assert reconcile_log(log, Snapshot(3, 2, Membership(), 0))

        assert (log.first_index, log.last_index, log.term_at(3)) == (4, 3, 2)
