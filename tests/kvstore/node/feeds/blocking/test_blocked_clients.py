"""Blocked clients at one node. ``test_same_as_redis.py`` checks their replies."""

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from queue import SimpleQueue
from typing import Any
from unittest.mock import patch
from weakref import ref

import pytest

from kvstore.client import KVStoreClient
from kvstore.node.connections.listener import TCPServer
from kvstore.node.feeds.blocking import blocked_clients
from kvstore.node.feeds.blocking.blocked_client import BlockedClient
from kvstore.node.feeds.blocking.blocked_clients import CONFIRM_DELAY_S, RETRY_S
from kvstore.node.feeds.blocking.pop_acks import Delivery
from kvstore.node.persistence.state_machine import commands_in
from kvstore.store.data.engine.dirty_rows import DirtyTracker, Table
from kvstore.store.state.entry_payload import encode_payload
from kvstore.store.state.store import Result
from raft.core.errors import NoLeaderError
from raft.requests.pending import PendingRequest
from tests.raft.support.clock import SteppedClock, step_loop
from tests.support.in_process.prompt_node import (
    PromptNode,
    RawClient,
    blocked,
    client_of,
)
from tests.support.processes.cluster import WAIT_TIMEOUT_S, eventually
from tests.support.states import write

Wait = Callable[[str], RawClient]


@pytest.fixture
def wait(server: TCPServer, node: PromptNode) -> Wait:
    """Return a function that sends a command on a new connection, and waits until it blocks."""

    def wait(line: str) -> RawClient:
        count, client = blocked(server), RawClient(server)
        client.send_lines(line)
        eventually(lambda: blocked(server) == count + 1, f"{line} waits")
        return client

    return wait


def say(server: TCPServer, line: str) -> object:
    return client_of(server).execute_command(*line.split())  # type: ignore[no-untyped-call]


def come_from_elsewhere(node: PromptNode, line: str) -> None:
    """Apply a write as if a client of another node had sent it."""
    with node.machine.lock:
        write(node.store, *line.encode().split())
    node.machine.apply([])  # notifies the observers


def test_blpop_clients_get_pushed_elements_in_the_order_they_blocked(
    server: TCPServer, wait: Wait
) -> None:
    first, second, third = (wait("BLPOP q 0") for _ in range(3))

    client_of(server).rpush("q", 1, 2)
    client_of(server).rpush("q", 3)

    for client, value in ((first, "1"), (second, "2"), (third, "3")):
        client.expect(f"*2 $1 q $1 {value}")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "push", "reply"),
    [
        ("BLPOP a b 0", "RPUSH b x y", "*2 $1 b $1 x"),
        ("BRPOP a b 0", "RPUSH b x y", "*2 $1 b $1 y"),
        ("BLMPOP 0 2 a b LEFT COUNT 2", "RPUSH b x y z", "*2 $1 b *2 $1 x $1 y"),
        ("BLMOVE a d LEFT RIGHT 0", "RPUSH a x y", "$1 x"),
        ("BRPOPLPUSH a d 0", "RPUSH a x y", "$1 y"),
        ("BZPOPMIN a b 0", "ZADD b 1 x 2 y", "*3 $1 b $1 x $1 1"),
        ("BZPOPMAX a b 0", "ZADD b 1 x 2 y", "*3 $1 b $1 y $1 2"),
        ("BZMPOP 0 2 a b MIN", "ZADD b 1 x 2 y", "*2 $1 b *1 *2 $1 x $1 1"),
        ("XREAD BLOCK 0 STREAMS a b $ $", "XADD b 1-1 f v", "*1 *2 $1 b *1 *2 $3 1-1 *2 $1 f $1 v"),
        ("BLPOP a 0", "EVAL return(redis.call('RPUSH','a','x')) 0", "*2 $1 a $1 x"),
    ],
)
def test_each_blocking_command_wakes_with_the_newly_added_element(
    server: TCPServer, wait: Wait, line: str, push: str, reply: str
) -> None:
    client = wait(line)

    say(server, push)

    client.expect(reply)


NO_GROUP = "-NOGROUP No such key 's' or consumer group 'g' in XREADGROUP with GROUP option"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "reply"),
    [
        ("XADD s 1-1 f v", "*1"),
        ("DEL s", NO_GROUP),
        ("SET s x", "-WRONGTYPE Operation against a key holding the wrong kind of value"),
        ("FLUSHALL", NO_GROUP),
        (
            "XGROUP DESTROY s g",
            NO_GROUP,
        ),
    ],
)
def test_blocked_xreadgroup_wakes_when_its_stream_or_group_changes(
    server: TCPServer, wait: Wait, change: str, reply: str
) -> None:
    client_of(server).xgroup_create("s", "g", mkstream=True)
    client = wait("XREADGROUP GROUP g c BLOCK 0 STREAMS s >")

    say(server, change)

    assert client.file.readline() == f"{reply}\r\n".encode()


def test_blpop_does_not_get_an_element_pushed_and_popped_in_one_transaction(
    server: TCPServer, wait: Wait
) -> None:
    client = wait("BLPOP q 0")
    with client_of(server).pipeline() as pipe:
        pipe.rpush("q", "gone")
        pipe.lpop("q")
        pipe.execute()

    client_of(server).rpush("q", "there")

    client.expect("*2 $1 q $5 there")


def test_pushed_element_skips_blocked_clients_that_have_disconnected(
    server: TCPServer, wait: Wait
) -> None:
    """The SET that a disconnected client sent behind its BLPOP must not run either."""
    gone, busy, there = wait("BLPOP q 0"), wait("BLPOP q 0"), wait("BLPOP q 0")
    gone.sock.close()
    gone.file.close()
    busy.send_lines("SET k v")
    busy.sock.close()
    busy.file.close()
    eventually(lambda: blocked(server) == 1, "the others have left the queue")

    client_of(server).rpush("q", 1)

    there.expect("*2 $1 q $1 1")
    assert client_of(server).get("k") is None


def test_requests_pipelined_behind_blpop_are_answered_after_the_pop(
    server: TCPServer, wait: Wait
) -> None:
    client = wait("BLPOP q 0")
    client.send_lines("PING", "BLPOP q 0")

    client_of(server).rpush("q", 1, 2)

    client.expect("*2 $1 q $1 1 +PONG *2 $1 q $1 2")


@pytest.mark.parametrize(
    "line", ["BLPOP q 0.01", "BLMOVE q r LEFT LEFT 0.01", "XREAD BLOCK 1 STREAMS s $"]
)
def test_blocking_command_returns_null_at_its_timeout(
    clock: SteppedClock, server: TCPServer, wait: Wait, line: str
) -> None:
    client = wait(line)

    clock.advance(0.01)

    client.expect("*-1")
    assert blocked(server) == 0


def test_blpop_with_a_huge_timeout_still_gets_its_element(server: TCPServer, wait: Wait) -> None:
    """The timeout is longer than ``epoll`` accepts."""
    client = wait("BLPOP q 1000000000")

    client_of(server).rpush("q", 1)

    client.expect("*2 $1 q $1 1")


def test_blpop_is_served_as_soon_as_a_client_pause_expires(
    clock: SteppedClock, server: TCPServer, node: PromptNode, wait: Wait
) -> None:
    """The node gets no further request, so a timer must notice the end of the pause."""
    client = wait("BLPOP q 0")
    server.service.pause_clients(20)

    come_from_elsewhere(node, "RPUSH q 1")

    clock.advance(0.03 + RETRY_S)  # The event loop may have seen the pause, and set a timer.
    client.expect("*2 $1 q $1 1")


@pytest.mark.parametrize(("only_writes", "left"), [(True, 1), (False, 2)])
def test_pausing_writes_delays_blpop_but_not_a_blocking_xread(
    server: TCPServer, node: PromptNode, wait: Wait, only_writes: bool, left: int
) -> None:
    reader, taker = wait("XREAD BLOCK 0 STREAMS s $"), wait("BLPOP q 0")
    server.service.pause_clients(60_000, only_writes=only_writes)

    come_from_elsewhere(node, "RPUSH q 1")
    come_from_elsewhere(node, "XADD s 1-1 f v")
    looked = threading.Event()
    node.call_soon(looked.set)
    assert looked.wait(WAIT_TIMEOUT_S)

    assert blocked(server) == left
    server.service.pause_clients(None)
    reader.expect("*1 *2 $1 s *1 *2 $3 1-1 *2 $1 f $1 v")
    taker.expect("*2 $1 q $1 1")


def test_blocking_xread_is_answered_even_while_writes_are_paused(
    server: TCPServer, node: PromptNode
) -> None:
    write(node.store, b"XADD", b"s", b"1-1", b"f", b"v")
    server.service.pause_clients(60_000, only_writes=True)
    client = RawClient(server)

    client.send_lines("XREAD BLOCK 0 STREAMS s 0")

    client.expect("*1 *2 $1 s *1 *2 $3 1-1 *2 $1 f $1 v")


def test_blpop_times_out_while_writes_are_paused_even_if_an_element_arrives(
    clock: SteppedClock, server: TCPServer, node: PromptNode, wait: Wait
) -> None:
    client = wait("BLPOP q 2")
    server.service.pause_clients(60_000, only_writes=True)

    come_from_elsewhere(node, "RPUSH q 1")
    clock.advance(2)

    client.expect("*-1")


def test_blpop_on_a_non_empty_list_does_not_time_out_during_client_pause(
    clock: SteppedClock, server: TCPServer, node: PromptNode
) -> None:
    """The client waits for the pause to end, not for an element, so its timeout does not run."""
    write(node.store, b"RPUSH", b"q", b"1")
    ends: SimpleQueue[Result | None] = SimpleQueue()
    server.service.pause_clients(100, only_writes=True)

    server.service.blocked_clients.block(
        BlockedClient(
            [b"BLPOP", b"q", b"0.01"],
            0,
            lambda: None,
            lambda: None,
            lambda result, _: ends.put(result),
            None,
            began_s=clock.now_s(),
        )
    )

    clock.advance(0.05)
    assert ends.empty()
    clock.advance(0.1)

    result = ends.get(timeout=WAIT_TIMEOUT_S)
    assert result is not None
    assert result[0] == [b"q", b"1"]


def test_element_goes_to_the_next_blocked_client_if_the_first_lost_its_permission(
    server: TCPServer, node: PromptNode, wait: Wait
) -> None:
    operator = client_of(server)
    operator.execute_command("ACL", "SETUSER", "worker", "on", "nopass", "~*", "+@all")  # type: ignore[no-untyped-call]
    refused = RawClient(server)
    refused.send_lines("AUTH worker x", "BLPOP q 0")
    refused.expect("+OK")
    eventually(lambda: blocked(server) == 1, "the first one waits")
    client = wait("BLPOP q 0")
    operator.execute_command("ACL", "SETUSER", "worker", "-blpop")  # type: ignore[no-untyped-call]

    come_from_elsewhere(node, "RPUSH q 1")

    assert refused.file.readline().startswith(b"-NOPERM")
    client.expect("*2 $1 q $1 1")


@pytest.mark.parametrize("wait_s", ["0", "0.001"])
def test_blpop_without_a_primary_gets_a_loading_error(
    server: TCPServer, node: PromptNode, wait_s: str
) -> None:
    come_from_elsewhere(node, "RPUSH q 1")
    node.refusals = 10**9
    client = RawClient(server)

    client.send_lines(f"BLPOP q {wait_s}")

    assert client.file.readline().startswith(b"-LOADING")


def test_blocked_clients_are_disconnected_only_after_two_election_timeouts_without_a_primary(
    clock: SteppedClock, server: TCPServer, node: PromptNode, wait: Wait
) -> None:
    """The first election may fail, so clients get the time for a second one."""
    timeout_s = server.service.settings.election_timeout_max_s
    client = wait("BLPOP q 0")
    node.has_leader = False
    clock.advance(1.9 * timeout_s)
    node.has_leader = True
    clock.advance(0)
    client_of(server).rpush("q", 1)
    client.expect("*2 $1 q $1 1")

    client = wait("BLPOP q 0")
    node.has_leader = False
    clock.advance(2.1 * timeout_s)
    assert client.file.readline() == b""


def test_memory_of_a_blocking_request_is_freed_as_soon_as_it_is_served(
    server: TCPServer, wait: Wait
) -> None:
    client = wait("BLPOP q 3600")
    (waiter,) = (ref(each.blocked) for each in server.service.clients.values() if each.blocked)

    client_of(server).rpush("q", 1)

    client.expect("*2 $1 q $1 1")
    eventually(lambda: waiter() is None, "the memory is free")


@pytest.mark.parametrize("line", ["BLPOP q 0", "XREAD BLOCK 0 STREAMS s $"])
def test_time_spent_blocked_does_not_count_as_client_idle_time(
    clock: SteppedClock, server: TCPServer, wait: Wait, line: str
) -> None:
    """Otherwise the ``timeout`` setting would disconnect a worker right after it got its job."""
    raw = wait(line)
    (client,) = (each for each in server.service.clients.values() if each.blocked)
    clock.skip(3600)

    client_of(server).rpush("q", 1)
    client_of(server).xadd("s", {"f": "v"})
    raw.file.readline()

    assert " idle=0 " in client.describe()


def test_blocked_blmove_is_served_above_maxmemory(
    server: TCPServer, node: PromptNode, wait: Wait
) -> None:
    client = wait("BLMOVE q r LEFT RIGHT 0")
    client_of(server).config_set("maxmemory", 1)

    come_from_elsewhere(node, "RPUSH q 1")

    client.expect("$1 1")


def test_blocked_xread_gets_an_entry_that_is_deleted_right_after_xadd(
    server: TCPServer, wait: Wait
) -> None:
    client, other = wait("XREAD COUNT 5 BLOCK 0 STREAMS a b $ $"), RawClient(server)

    other.send_lines("XADD b 1-1 f v", "XDEL b 1-1")

    client.expect("*1 *2 $1 b *1 *2 $3 1-1 *2 $1 f $1 v")


def test_chained_blmove_requests_are_served_in_one_log_entry(
    server: TCPServer, node: PromptNode, wait: Wait
) -> None:
    """With one entry, no other write can come between the two moves."""
    last, first = wait("BLMOVE b c LEFT RIGHT 0"), wait("BRPOPLPUSH a b 0")
    before = len(node.entries)

    client_of(server).rpush("a", "x")

    first.expect("$1 x")
    last.expect("$1 x")
    entries = [[argv[0] for argv in commands_in(data)] for data in node.entries[before:]]
    assert [b"DELIVER", b"DELIVER"] in entries


@pytest.mark.parametrize(
    "look",
    [
        "LRANGE q 0 -1",
        "KEYS *",
        pytest.param(
            "EVAL return(redis.call('LRANGE','q',0,-1)) 0", marks=pytest.mark.slow, id="script"
        ),
    ],
)
def test_readers_do_not_see_an_element_that_is_on_its_way_to_a_blocked_client(
    server: TCPServer, node: PromptNode, wait: Wait, monkeypatch: pytest.MonkeyPatch, look: str
) -> None:
    """The test holds back the pop's log entry, so the element is still in the list meanwhile."""
    client, reader = wait("BLPOP q 0"), RawClient(server)
    propose_later, kept = node.propose_later, list[Callable[[], None]]()

    def keep(commands: Sequence[bytes], *args: Any, **options: Any) -> None:
        call = partial(propose_later, commands, *args, **options)
        is_pop = any(argv[0] == b"DELIVER" for data in commands for argv in commands_in(data))
        kept.append(call) if is_pop else call()

    monkeypatch.setattr(node, "propose_later", keep)
    client_of(server).rpush("q", "x")
    eventually(lambda: kept, "it is asked for")

    reader.send_lines("GET other")
    reader.expect("$-1")
    reader.send_lines(look)
    client_of(server).ping()
    kept[0]()

    client.expect("*2 $1 q $1 x")
    reader.expect("*0")


def test_blpop_with_its_reply_turned_off_does_not_hold_back_earlier_replies(
    server: TCPServer,
) -> None:
    client = RawClient(server)

    client.send_lines("PING", "CLIENT REPLY SKIP", "BLPOP q 0", "LLEN q")

    client.expect("+PONG")
    client_of(server).rpush("q", 1, 2)
    client.expect(":1")


def test_blpop_with_too_many_keys_is_refused(server: TCPServer) -> None:
    """Registering so many keys would stall the event loop, which also handles Raft messages."""
    client = RawClient(server)

    client.send_lines("BLPOP" + " q" * 10_000 + " 0")

    assert b"10000 arguments at most" in client.file.readline()


@pytest.mark.parametrize(
    ("how", "reply"),
    [([], "*-1"), (["ERROR"], "-UNBLOCKED client unblocked via CLIENT UNBLOCK")],
)
def test_client_unblock_ends_blpop_with_null_or_an_error(
    server: TCPServer, wait: Wait, how: list[str], reply: str
) -> None:
    client = wait("BLPOP q 0")
    (row,) = [row for row in client_of(server).client_list() if "b" in row["flags"]]

    assert say(server, " ".join(("CLIENT UNBLOCK", row["id"], *how))) == 1

    assert client.file.readline() == f"{reply}\r\n".encode()
    assert say(server, f"CLIENT UNBLOCK {row['id']}") == 0


def test_pushing_one_element_replicates_one_pop_even_if_many_clients_are_blocked(
    server: TCPServer, node: PromptNode, wait: Wait
) -> None:
    talks = [wait("BLPOP q 0") for _ in range(10)]
    before = len(node.entries)

    client_of(server).rpush("q", 1)

    talks[0].expect("*2 $1 q $1 1")
    commands = [argv[0] for data in node.entries[before:] for argv in commands_in(data)]
    assert commands.count(b"DELIVER") == 1


def test_blocked_pop_is_retried_after_a_brief_loss_of_the_primary(
    clock: SteppedClock, node: PromptNode, wait: Wait
) -> None:
    client = wait("BLPOP q 0")
    node.refusals = 3

    # as if a client of another node had pushed
    node.propose([encode_payload(node.stamp_ms(), [b"RPUSH", b"q", b"1"])])

    clock.advance_until(client.has_reply, "the pop is tried again")
    client.expect("*2 $1 q $1 1")


def test_blpop_on_a_lagging_node_gets_an_element_committed_before_the_call(
    clock: SteppedClock, server: TCPServer, node: PromptNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The element was committed before BLPOP arrived, but this node has not applied it yet."""
    read_later = node.read_later

    def catch_up(on_done: Callable[[PendingRequest], None], **options: bool) -> None:
        write(node.store, b"RPUSH", b"q", b"1")
        read_later(on_done, **options)

    monkeypatch.setattr(node, "read_later", catch_up)
    client = RawClient(server)

    client.send_lines("BLPOP q 0.05")

    clock.advance_until(client.has_reply, "it has caught up")
    assert client.file.readline() == b"*2\r\n"


def test_flushing_a_database_wakes_blocked_clients_even_if_one_leaves_meanwhile() -> None:
    """One thread may apply the flush while another thread removes a blocked client."""
    changes = DirtyTracker[bytes](Table.KEY)
    awaited: dict[bytes, object] = {}

    class Key(bytes):
        def __hash__(self) -> int:
            awaited.pop(b"left", None)
            return super().__hash__()

    awaited[Key(b"k")] = awaited[b"left"] = None
    changes.awaited = awaited

    changes.clear(())

    assert (0, b"k") in changes.woken


def test_xread_accepts_the_same_stream_twice_with_different_ids(server: TCPServer) -> None:
    client = RawClient(server)
    say(server, "XADD s 2-0 f v")

    client.send_lines("XREAD BLOCK 1 STREAMS s s 1-0 3-0")

    assert client.file.readline() == b"*1\r\n"


@pytest.mark.slow
@pytest.mark.usefixtures("real_time")
def test_client_timeout_does_not_cut_a_blocking_command_short(server: TCPServer) -> None:
    address = f"127.0.0.1:{server.socket.getsockname()[1]}"
    with KVStoreClient([address], timeout_s=3.0) as kv, ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(kv.execute, "BLPOP", "q", 100)
        eventually(lambda: blocked(server), "it waits")
        assert kv.execute("BLMOVE", "q", "r", "LEFT", "LEFT", "3.1") is None

        kv.execute("RPUSH", "q", "1")

        assert waiting.result() == [b"q", b"1"]


def hold_write(server: TCPServer, *lines: str) -> RawClient:
    """Send a write, and keep it in flight until the test opens ``scripts.gate``."""
    loop = server.service.node.loop
    step_loop(loop)  # Let the event loop finish its check of the blocked clients.
    gate, client = server.service.scripts.gate, RawClient(server)
    gate.close()
    client.send_lines(*lines)
    eventually(lambda: gate._deferred, "the write is in flight")
    step_loop(loop)
    return client


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "push", "reply"),
    [
        ("BRPOP q 0", "LPUSH q x", "*2 $1 q $1 x"),
        ("BLMOVE q r LEFT LEFT 0", "RPUSH q x", "$1 x"),
        ("BZPOPMIN q 0", "ZADD q 1 x", "*3 $1 q $1 x $1 1"),
        ("XREADGROUP GROUP g c BLOCK 0 STREAMS s >", "XADD s 1-1 f v", "*1 *2 $1 s *1 *2 $3 1-1"),
    ],
)
def test_waiting_blpop_is_replicated_without_waiting_for_the_push_to_commit(
    server: TCPServer, wait: Wait, line: str, push: str, reply: str
) -> None:
    client_of(server).xgroup_create("s", "g", mkstream=True)
    first, _second = wait(line), wait(line)

    hold_write(server, push)

    eventually(lambda: server.service.blocked_clients.has_pops_in_flight, "the pop is proposed")
    server.service.scripts.gate.open()
    first.expect(reply)
    assert blocked(server) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("commands", "is_early", "key"),
    [
        ("SADD queues q; RPUSH q x", True, "q"),
        ("MULTI; SADD queues q; RPUSH q x; EXEC", True, "q"),
        ("RPUSH q x; SADD queues q", False, "q"),
        ("MULTI; RPUSH p x; RPUSH q y; EXEC", False, "p"),
        ("MULTI; RENAME source p; RPUSH q y; EXEC", False, "p"),
        ("MULTI; SWAPDB 0 2; RPUSH q x; EXEC", False, "q"),
        ("MULTI; SELECT 1; MOVE p 0; SELECT 0; RPUSH q y; EXEC", False, "p"),
    ],
)
def test_blpop_on_several_keys_pops_from_the_key_that_was_filled_first(
    server: TCPServer, wait: Wait, commands: str, is_early: bool, key: str
) -> None:
    say(server, "RPUSH source x")
    other = RawClient(server)
    other.send_lines("SELECT 1", "RPUSH p x")
    other.expect("+OK :1")
    client = wait("BLPOP q p 0")

    hold_write(server, *commands.split("; "))

    assert server.service.blocked_clients.has_pops_in_flight == is_early
    server.service.scripts.gate.open()
    client.expect(f"*2 $1 {key} $1 x")


def test_blocked_clients_are_answered_in_bounded_batches(
    server: TCPServer, wait: Wait, monkeypatch: pytest.MonkeyPatch
) -> None:
    waiting = [wait("BLPOP q 0") for _ in range(7)]
    clients, answered = server.service.blocked_clients, list[int]()
    answer_finished = clients._answer_finished

    def counted() -> None:
        before = clients.count
        answer_finished()
        answered.append(before - clients.count)

    monkeypatch.setattr(blocked_clients, "ANSWERS_MAX", 2)
    monkeypatch.setattr(clients, "_answer_finished", counted)

    client_of(server).rpush("q", *range(7))

    for number, client in enumerate(waiting):
        client.expect(f"*2 $1 q $1 {number}")
    assert max(answered) == 2


def test_identical_blocked_xreads_are_executed_once(
    server: TCPServer, node: PromptNode, wait: Wait
) -> None:
    readers = [wait("XREAD BLOCK 0 STREAMS s 0") for _ in range(3)]
    later = wait("XREAD BLOCK 0 STREAMS s 1")
    step_loop(node.loop)

    with patch.object(node.store, "read_commands", wraps=node.store.read_commands) as read:
        with node.machine.lock:
            write(node.store, b"XADD", b"s", b"1-0", b"f", b"a")
            write(node.store, b"XADD", b"s", b"2-0", b"f", b"b")
        node.machine.apply([])
        second = "*2 $3 2-0 *2 $1 f $1 b"
        for reader in readers:
            reader.expect(f"*1 *2 $1 s *2 *2 $3 1-0 *2 $1 f $1 a {second}")
        later.expect(f"*1 *2 $1 s *1 {second}")

    assert read.call_count == 2


def test_blocked_client_keeps_its_queue_position_when_a_push_fails(
    server: TCPServer, wait: Wait
) -> None:
    """The pop is proposed along with the push. Both fail, but only the pusher gets WRONGTYPE."""
    first, _second = wait("BLPOP q 0"), wait("BLPOP q 0")
    say(server, "SET q x")
    pusher = hold_write(server, "RPUSH q lost")
    clients = server.service.blocked_clients
    eventually(lambda: clients.has_pops_in_flight, "the pop is proposed")

    server.service.scripts.gate.open()
    assert pusher.file.readline().startswith(b"-WRONGTYPE")
    eventually(lambda: not clients.has_pops_in_flight, "the pop has failed")
    say(server, "DEL q")
    say(server, "RPUSH q 1")

    first.expect("*2 $1 q $1 1")


def test_confirming_a_delivered_pop_shares_a_raft_entry_with_the_next_pop(
    server: TCPServer, node: PromptNode, wait: Wait
) -> None:
    client = wait("BLPOP q 0")
    hold_write(server, "SET other 1")
    server.service.pop_acks.ack(Delivery(b"m b 1", 0, []))
    step_loop(node.loop)

    come_from_elsewhere(node, "RPUSH q 1")
    eventually(lambda: len(server.service.scripts.gate._deferred) == 2, "the pop is proposed")
    server.service.scripts.gate.open()

    client.expect("*2 $1 q $1 1")
    entries = [[argv[0] for argv in commands_in(data)] for data in node.entries]
    assert [b"DELIVER", b"DELIVERED"] in entries


def test_primary_serves_a_short_blpop_without_an_extra_quorum_check(
    server: TCPServer, node: PromptNode, wait: Wait
) -> None:
    node.read_errors.append(NoLeaderError())
    client = wait("BLPOP q 0")

    come_from_elsewhere(node, "RPUSH q 1")

    client.expect("*2 $1 q $1 1")
    assert node.read_errors


@pytest.mark.parametrize("wait_s", [CONFIRM_DELAY_S / 2, 0])
def test_blpop_at_a_deposed_primary_gets_an_error_instead_of_null(
    server: TCPServer, node: PromptNode, clock: SteppedClock, wait: Wait, wait_s: float
) -> None:
    """The new primary may have an element, so the node must confirm that the list is empty."""
    node.read_errors.append(NoLeaderError())
    client = wait(f"BLPOP q {wait_s}")
    step_loop(node.loop)
    assert node.read_errors

    clock.advance(wait_s or CONFIRM_DELAY_S)

    assert client.file.readline().startswith(b"-LOADING")
