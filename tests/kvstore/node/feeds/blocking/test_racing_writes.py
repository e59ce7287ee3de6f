"""Writes that land just before a blocking pop, or between the pop and its undoing."""

from collections.abc import Sequence
from typing import Any

import pytest

from kvstore.node.connections.listener import TCPServer
from kvstore.store.state.unacked_pops import delivery_name
from tests.raft.support.clock import SteppedClock
from tests.support.in_process.prompt_node import PromptNode, RawClient, blocked, client_of
from tests.support.processes.cluster import eventually
from tests.support.states import write

pytestmark = pytest.mark.slow

# This script runs each of its arguments as a command.
_RUN = """for _, line in ipairs(ARGV) do
    local argv = {}
    for word in line:gmatch('%S+') do argv[#argv + 1] = word end
    redis.call(unpack(argv))
end"""


@pytest.fixture
def r(server: TCPServer) -> Any:
    return client_of(server)


def apply_line(node: PromptNode, line: str, name: bytes | None = None) -> None:
    """Apply a command as another node's entry. With a ``name``, it is a blocking pop."""
    prefix = () if name is None else (b"DELIVER", name)
    with node.machine.lock:
        write(node.store, *prefix, *line.encode().split(), stamp_ms=node.store.last_stamp_ms)


def test_script_reaches_the_element_of_a_key_that_a_pop_has_emptied(
    node: PromptNode, r: Any
) -> None:
    for lines, ttls in (
        (["DEL q"], [-2, -2]),
        (["KEYS *", "UNLINK x q"], [-2, -2]),
        (["FLUSHALL"], [-2, -2]),
        (["SWAPDB 0 1"], [-2, -2]),
        (["EXPIRE q 500"], [500, -2]),
        (["PERSIST q"], [-1, -2]),
        (["RPUSH q b", "RENAME q r", "LPOP r"], [-2, 100]),
        (["RPUSH q b", "RENAME q r", "LPOP r", "DEL r"], [-2, -2]),
        (["DEL r"], [100, -2]),
    ):
        r.flushall()
        r.pipeline().rpush("q", "a").expire("q", 100).execute()
        apply_line(node, "BLPOP q 0", b"m b 1")

        r.eval(_RUN, 0, *lines)
        with node.machine.lock:
            write(node.store, b"REQUEUE", b"m b 1", stamp_ms=0)

        assert [r.ttl("q"), r.ttl("r")] == ttls, lines


def test_script_logs_no_deletion_of_a_missing_key_once_its_pop_is_confirmed(
    node: PromptNode, r: Any
) -> None:
    r.rpush("q", "a")
    apply_line(node, "BLPOP q 0", b"name")
    r.eval(_RUN, 0, "DEL x")
    apply_line(node, "DELIVERED name")
    count = len(node.entries)

    r.eval(_RUN, 0, "DEL q", "EXPIRE q 1", "FLUSHALL")

    assert len(node.entries) == count


def test_elements_that_are_requeued_together_keep_their_order(
    server: TCPServer, node: PromptNode, r: Any
) -> None:
    pop_acks = server.service.blocked_clients._pop_acks
    r.rpush("q", "a", "b", "c", "d")
    for number in range(3):
        apply_line(node, "BLPOP q 0", delivery_name(pop_acks._owner, number))

    pop_acks.cron()

    assert r.lrange("q", 0, -1) == ["a", "b", "c", "d"]


def overtake_next_pop(node: PromptNode, monkeypatch: pytest.MonkeyPatch, line: str) -> list[str]:
    """Apply ``line`` just before the next proposal. Return a list that is empty after that."""
    pending, apply = [line], node._apply

    def overtaken(payloads: Sequence[bytes], request: Any) -> None:
        if pending:
            apply_line(node, pending[0])
        apply(payloads, request)
        pending.clear()

    monkeypatch.setattr(node, "_apply", overtaken)
    return pending


def feed_from_another_node(server: TCPServer, node: PromptNode, line: str) -> None:
    eventually(lambda: blocked(server), "the client waits")
    apply_line(node, line)
    server.service.blocked_clients.step.schedule()


@pytest.mark.parametrize(
    ("blocks", "feeds", "reply"),
    [
        ("BLPOP q 0", "RPUSH q x", "*2 $1 q $1 x"),
        ("BLMOVE q d LEFT LEFT 0", "RPUSH q x", "$1 x"),
        ("BZPOPMIN q 0", "ZADD q 1 x", "*3 $1 q $1 x $1 1"),
    ],
)
def test_client_keeps_waiting_if_its_key_is_overwritten_just_before_its_pop(
    server: TCPServer,
    node: PromptNode,
    r: Any,
    monkeypatch: pytest.MonkeyPatch,
    blocks: str,
    feeds: str,
    reply: str,
) -> None:
    waiter = RawClient(server)
    waiter.send_lines(blocks)
    pending = overtake_next_pop(node, monkeypatch, "SET q text")
    feed_from_another_node(server, node, feeds)
    eventually(lambda: not pending, "the pop has failed")

    r.delete("q")
    r.execute_command(*feeds.split())

    waiter.expect(reply)


def test_waiting_consumer_is_unblocked_if_its_stream_is_deleted_just_before_its_read(
    server: TCPServer, node: PromptNode, r: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    r.xgroup_create("s", "g", 0, mkstream=True)
    r.xgroup_createconsumer("s", "g", "c")  # Otherwise the first pop would only create it.
    waiter = RawClient(server)
    waiter.send_lines("XREADGROUP GROUP g c BLOCK 0 STREAMS s >")
    overtake_next_pop(node, monkeypatch, "DEL s")

    feed_from_another_node(server, node, "XADD s 1 f v")

    assert waiter.file.readline().startswith(b"-NOGROUP")


def test_waiting_move_fails_if_its_destination_is_overwritten_just_before_its_pop(
    server: TCPServer, node: PromptNode, r: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    waiter = RawClient(server)
    waiter.send_lines("BLMOVE q d LEFT LEFT 0")
    overtake_next_pop(node, monkeypatch, "SET d text")

    feed_from_another_node(server, node, "RPUSH q x")

    assert waiter.file.readline().startswith(b"-WRONGTYPE")
    assert r.llen("q") == 1


def test_key_that_a_blocking_pop_saw_expired_is_deleted_through_the_log(
    clock: SteppedClock, server: TCPServer, node: PromptNode, r: Any
) -> None:
    """Otherwise a primary with a slower clock could show the key again."""
    r.pipeline().rpush("q", "a").expire("q", 1).execute()
    clock.skip(2)

    waiter = RawClient(server)
    waiter.send_lines("BLPOP q 0")
    eventually(lambda: blocked(server), "the client waits")

    assert b"q" not in node.store.keys


def test_blocking_xread_logs_the_time_before_it_takes_a_stream_for_expired(r, node, clock):
    for stream in ("expiring", "lasting"):
        r.xadd(stream, {"f": "v"})
    r.pexpire("expiring", 100)
    clock.skip(1)

    found = r.execute_command("XREAD", "BLOCK", 0, "STREAMS", "expiring", "lasting", 0, 0)

    assert "expiring" not in str(found)
    assert node.store.last_stamp_ms == node.stamp_ms()
