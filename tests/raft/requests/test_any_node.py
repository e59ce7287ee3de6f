"""Tests that any node accepts writes and reads, whichever node is the leader.

``tests/simulated/consensus`` covers message faults, and ``tests/cluster/test_any_node.py`` covers
real server processes.
"""

import math
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial

import pytest

from raft.core.errors import (
    AskAgainError,
    NoLeaderError,
    NoSpaceError,
    OutcomeUnknownError,
)
from raft.requests.pending import PendingRequest, wait_for
from raft.storage.disk_health import DISK_FLOOR_BYTES
from tests.raft.support.keys import command
from tests.raft.support.trio import ENDLESS, QUICK, Server, Trio
from tests.raft.support.waits import WAIT_TIMEOUT_S, eventually, in_thread

LEASES = replace(QUICK, lease_reads=True)


def increment(server: Server) -> object:
    """Send INCR through this node, and return the reply. Retry until there is a leader."""
    while True:
        with suppress(AskAgainError, NoLeaderError):
            (reply,) = server.node.propose([command("INCR", "n")], forward_to_leader=True).results
            return reply


def test_forwarded_write_returns_after_the_follower_has_applied_it(
    make_trio: Callable[..., Trio],
) -> None:
    trio = make_trio(ENDLESS)
    follower = trio.others(trio.leader())[0]

    assert increment(follower) == 1
    assert follower.holds("n") == b"1"


@pytest.mark.slow
def test_large_forwarded_write_gets_a_longer_timeout(
    make_trio: Callable[..., Trio],
) -> None:
    trio = make_trio(ENDLESS)
    follower = trio.others(trio.leader())[0]
    callers = follower.node.driver.tracker
    callers._config = replace(callers._config, election_timeout_max_s=0.0)

    follower.node.propose([command("SET", "k", "v" * 8_000_000)], forward_to_leader=True)

    assert follower.holds("k") == b"v" * 8_000_000


@pytest.mark.slow
def test_write_pending_during_a_failover_is_applied_exactly_once(
    make_trio: Callable[..., Trio],
) -> None:
    """Clients are waiting both at the old leader and at a follower."""
    trio = make_trio(QUICK)
    old = trio.leader()
    follower = trio.others(old)[0]
    increment(old)
    trio.isolate(old)

    waiting = [in_thread(partial(increment, server)) for server in (old, follower)]
    trio.leader(among=trio.others(old))
    trio.heal()

    assert {future.result(WAIT_TIMEOUT_S) for future in waiting} == {2, 3}
    assert trio.leader().get("n") == b"3"


@pytest.mark.slow
def test_follower_read_succeeds_after_a_leader_change(make_trio: Callable[..., Trio]) -> None:
    trio = make_trio(QUICK)
    old = trio.leader()
    follower = trio.others(old)[0]
    increment(old)
    trio.isolate(old)

    def read() -> None:
        while True:
            with suppress(NoLeaderError):
                follower.node.read_barrier(forward_to_leader=True)
                return

    in_thread(read).result(WAIT_TIMEOUT_S)
    assert follower.holds("n") == b"1"


@pytest.mark.slow
def test_each_read_completes_exactly_once_during_a_leadership_transfer(
    make_trio: Callable[..., Trio],
) -> None:
    """One read needs a timestamp and is retried, while two other reads are in flight."""
    trio = make_trio(ENDLESS)
    leader, target, _ = trio.servers
    callers, core = leader.driver.tracker, leader.driver.core
    trio.isolate(target)  # the target can't take over, so the transfer stays pending
    ended: list[PendingRequest] = []

    def read(*, needs_timestamp: bool = False) -> PendingRequest:
        reader = PendingRequest(
            core.term,
            math.inf,
            ended.append,
            forward_to_leader=True,
            needs_timestamp=needs_timestamp,
        )
        callers.start_linearizable_read(reader)
        return reader

    with leader.driver.core_lock:
        core.transfer_leadership_to(target.member.member_id)
        in_round, waiting = read(), read()
        stamped = read(needs_timestamp=True)
        callers.tick(1, 0.0)
    eventually(lambda: leader.fatal or {in_round, waiting} <= {*ended}, "both have ended")
    with leader.driver.core_lock:
        core.leadership.transferee = None
    eventually(lambda: leader.fatal or stamped in ended, "the third one too")

    assert leader.fatal == []
    assert len(ended) == 3


def test_new_leader_answers_a_read_that_arrived_before_it_was_elected(
    make_trio: Callable[..., Trio],
) -> None:
    """A client's thread can be waiting for the node's lock while the election completes."""
    leader = make_trio(ENDLESS).leader()
    callers, core = leader.driver.tracker, leader.driver.core
    ended: list[PendingRequest] = []

    with leader.driver.core_lock:
        callers.read(PendingRequest(core.term - 1, math.inf, ended.append))

    eventually(lambda: leader.fatal or ended, "it has ended")
    assert leader.fatal == []
    assert ended[0].term == core.term


@pytest.mark.slow
def test_write_without_a_majority_fails_with_unknown_outcome(
    make_trio: Callable[..., Trio],
) -> None:
    trio = make_trio(QUICK)
    leader = trio.leader()
    for other in trio.others(leader):
        other.stop()

    with pytest.raises(OutcomeUnknownError):
        increment(leader)


@pytest.mark.slow
def test_follower_refuses_a_write_when_all_disks_are_full(
    make_trio: Callable[..., Trio], monkeypatch: pytest.MonkeyPatch
) -> None:
    trio = make_trio(ENDLESS)
    leader = trio.leader()
    follower = trio.others(leader)[0]
    for server in trio.servers:
        monkeypatch.setattr(server.disk, "bytes_free", lambda: DISK_FLOOR_BYTES - 1)
    eventually(lambda: follower.driver.tracker.disk_space_alarm, "the leader has told it")

    with pytest.raises(NoSpaceError):
        increment(follower)


def test_write_is_queued_while_the_leader_has_too_many_uncommitted_bytes(
    make_trio: Callable[..., Trio],
) -> None:
    trio = make_trio(ENDLESS)
    leader = trio.leader()
    calls = Counter[str]()
    trio.isolate(leader)
    leadership = leader.driver.core.leadership
    leadership.config = replace(leadership.config, uncommitted_bytes_max=1)
    under_way = in_thread(partial(increment, leader))
    eventually(lambda: leader.driver.core.leadership.is_full, "the first one waits for a majority")

    def count(done: PendingRequest) -> None:
        calls[type(done.error).__name__] += 1

    leader.node.propose_later([command("SET", "k", "v")], count, forward_to_leader=True)
    callers = leader.driver.tracker
    for _ in range(2):
        with leader.driver.core_lock:
            callers.flush_writes()
            assert callers.writes.queued
    trio.heal()
    leader.driver.core.leadership.on_connected(trio.others(leader)[0].member.member_id)

    eventually(lambda: calls, "there is room")
    assert calls == {"AskAgainError": 1}
    assert under_way.result(WAIT_TIMEOUT_S) == 1


@pytest.mark.slow
def test_new_leader_acknowledges_writes_only_after_the_old_lease_expires(
    make_trio: Callable[..., Trio],
) -> None:
    """The old leader may serve reads until its lease expires, and would miss those writes."""
    trio = make_trio(LEASES)
    old = trio.leader()
    follower = trio.others(old)[0]
    trio.isolate(old)

    assert increment(follower) == 1

    assert not old.node.is_leader or not old.driver.lease.is_valid()


@pytest.mark.slow
def test_request_timeout_shrinks_the_longer_the_cluster_has_no_leader(
    make_trio: Callable[..., Trio],
) -> None:
    """The timeout counts from the start of the outage, but never falls below a tenth."""
    trio = make_trio(ENDLESS)
    callers = trio.leader().driver.tracker
    timeout_s = 2 * ENDLESS.election_timeout_max_s

    def wait_limit_s() -> float:
        return callers.deadline_s() - time.monotonic()

    assert wait_limit_s() == pytest.approx(timeout_s, abs=WAIT_TIMEOUT_S)
    callers._leaderless_since_s = time.monotonic() - 0.4 * timeout_s
    assert wait_limit_s() == pytest.approx(0.6 * timeout_s, abs=WAIT_TIMEOUT_S)
    callers._leaderless_since_s = time.monotonic() - 9 * timeout_s
    assert wait_limit_s() == pytest.approx(0.1 * timeout_s, abs=WAIT_TIMEOUT_S)


def test_write_is_refused_if_the_current_term_is_not_the_term_it_requires(
    make_trio: Callable[..., Trio],
) -> None:
    trio = make_trio(ENDLESS)
    leader = trio.leader()
    follower, term = trio.others(leader)[0], leader.node.term

    def propose(server: Server, only_in_term: int) -> PendingRequest:
        begin = partial(server.node.propose_later, [command("INCR", "n")])
        return wait_for(partial(begin, forward_to_leader=True, only_in_term=only_in_term))

    for server, only_in_term in (follower, term), (leader, term + 1):
        with pytest.raises(AskAgainError):
            propose(server, only_in_term)

    assert propose(leader, term).results == [1]
