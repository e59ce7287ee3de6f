"""The memory budget for requests and replies in flight: who waits, and for how long."""

from concurrent.futures import Future
from dataclasses import replace

import pytest

from kvstore.node.connections.listener import TCPServer
from kvstore.node.overload.request_budget import (
    LEASE_S,
    LEASE_S_MAX,
    LONG_VALUE_BYTES,
    SLOW_BYTES_PER_S,
    Lane,
    RequestBudget,
)
from kvstore.protocol.replies import ChunkedBytes
from kvstore.store.state.store import READ_MAX
from raft.util.clock import Clock
from tests.raft.support.clock import ManualLoop
from tests.raft.support.waits import WAIT_TIMEOUT_S, eventually, in_thread
from tests.support.in_process.prompt_node import client_of


class Limited:
    """A request budget with a fake clock and a limit of 100 bytes for each lane."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.loop = ManualLoop(Clock(lambda: self.now_s))
        self.budget = RequestBudget(self.loop)
        self.budget.set_limit(100)
        self.lane = self.budget.lane("", 0)

    def wait(self, owner: str, size_bytes: int) -> Future[None]:
        """Start a reservation that has to wait."""
        count = self.lane.waiting_count
        future = in_thread(lambda: self.lane.reserve(owner, size_bytes))
        await_waiters(self.lane, count + 1)
        return future

    def pass_time(self, duration_s: float) -> None:
        self.now_s += duration_s
        self.loop.iterate()


def await_waiters(lane: Lane, count: int) -> None:
    eventually(lambda: lane.waiting_count == count, f"{count} connections wait")


@pytest.fixture
def limited() -> Limited:
    return Limited()


def test_only_the_oldest_running_request_may_exceed_the_buffer_limit(limited: Limited) -> None:
    assert limited.lane.try_reserve("a", 50)
    assert limited.lane.try_reserve("b", 50)

    assert not limited.lane.try_reserve("c", 1)
    second = limited.wait("b", 1000)
    assert limited.lane.try_reserve("a", 1000)
    limited.budget.release("a")
    second.result(WAIT_TIMEOUT_S)


def test_requests_that_wait_for_memory_are_served_in_arrival_order(limited: Limited) -> None:
    limited.lane.reserve("a", 60)
    first = limited.wait("b", 60)

    assert not limited.lane.try_reserve("c", 1)
    second = limited.wait("c", 1)
    limited.lane.adjust("a", -21)
    first.result(WAIT_TIMEOUT_S)
    second.result(WAIT_TIMEOUT_S)


@pytest.mark.parametrize(
    ("size_bytes", "has_stalled", "lease_s"),
    [
        (4 * SLOW_BYTES_PER_S, False, LEASE_S + 4),
        (4 * SLOW_BYTES_PER_S, True, LEASE_S),
        (1000 * SLOW_BYTES_PER_S, False, LEASE_S_MAX),
    ],
)
def test_slow_client_holds_reserved_memory_only_for_a_limited_time(
    limited: Limited, size_bytes: int, has_stalled: bool, lease_s: float
) -> None:
    limited.lane.reserve("slow", size_bytes)
    if has_stalled:
        limited.lane.await_client("slow")

    limited.pass_time(lease_s - 0.5)
    assert not limited.lane.try_reserve("other", 1)
    limited.pass_time(0.5)
    assert limited.lane.try_reserve("other", 100)


def test_request_keeps_its_buffer_space_while_it_waits_for_more(limited: Limited) -> None:
    limited.lane.reserve("a", 1)
    limited.lane.reserve("b", 1)
    limited.lane.reserve("a", 10 * SLOW_BYTES_PER_S)
    waiting = limited.wait("b", 100)

    limited.pass_time(10)
    limited.budget.release("a")
    waiting.result(WAIT_TIMEOUT_S)
    limited.pass_time(LEASE_S / 2)

    assert "b" in limited.lane.holders


def test_large_value_in_flight_does_not_block_small_requests(limited: Limited) -> None:
    long = limited.budget.lane("a", LONG_VALUE_BYTES + 1)
    long.reserve("a", LONG_VALUE_BYTES)

    assert limited.budget.lane("b", 10).try_reserve("b", 100)
    assert limited.budget.lane("a", 10) is long, "for its next argument"


def test_request_waiting_for_buffer_space_proceeds_when_the_limit_is_removed(
    limited: Limited,
) -> None:
    limited.lane.reserve("a", 100)
    waiting = limited.wait("b", 1)

    limited.budget.set_limit(0)

    waiting.result(WAIT_TIMEOUT_S)


def test_long_reply_is_built_only_after_earlier_long_replies_are_sent(limited: Limited) -> None:
    budget, reply = limited.budget, ChunkedBytes([bytes(60)])
    budget.build_reply("a", lambda: reply)

    second = in_thread(lambda: budget.build_reply("b", lambda: reply))
    await_waiters(budget.replies, 1)
    budget.release("a")

    assert second.result(WAIT_TIMEOUT_S) is reply


def test_large_request_that_waits_for_memory_does_not_block_small_requests(
    server: TCPServer,
) -> None:
    service = server.service
    service.apply_settings(replace(service.settings, memory_bytes_max=256 << 20))
    lane = service.request_budget.lane("", 0)
    lane.reserve("another client", 100 * SLOW_BYTES_PER_S)

    with client_of(server) as writer, client_of(server) as other:
        written = in_thread(lambda: writer.set("large", bytes(900_000)))
        await_waiters(lane, 1)
        assert other.set("small", "1")
        lane.release("another client")

        assert written.result(WAIT_TIMEOUT_S)
        eventually(lambda: not lane.holders, "the writer has released its bytes")


@pytest.mark.slow
def test_large_lrange_waits_while_the_reply_memory_budget_is_full(server: TCPServer) -> None:
    service = server.service
    service.apply_settings(replace(service.settings, memory_bytes_max=256 << 20))
    lane = service.request_budget.replies
    lane.reserve("another client", 100 * SLOW_BYTES_PER_S)

    with client_of(server) as client:
        client.rpush("list", *range(2 * READ_MAX))
        elements = in_thread(lambda: client.lrange("list", 0, -1))
        await_waiters(lane, 1)
        lane.release("another client")

        assert len(elements.result(WAIT_TIMEOUT_S)) == 2 * READ_MAX
        eventually(lambda: not lane.holders, "the reader has released its bytes")
