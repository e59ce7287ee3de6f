"""The event loop answers every request that can't block, and never waits."""

import socket
import threading
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from kvstore.node.client_state.client_states import OPEN
from kvstore.node.connections import connection
from kvstore.node.connections.client_threads import IDLE_S_MAX, ClientThread, ClientThreadPool
from kvstore.node.connections.connection import ClientConnection
from kvstore.node.connections.connection_states import ConnectionState
from kvstore.node.connections.listener import TCPServer
from kvstore.node.execution.retries import PRIMARY_WAIT_S
from kvstore.node.overload.thread_starter import ThreadStarter
from kvstore.node.service.proposals import CATCH_UP_TIMEOUT_S
from kvstore.protocol.resp import ReplyParser, encode_request
from kvstore.store.commands import registry
from kvstore.store.state.store import READ_MAX, KeyValueStore
from raft.core.errors import NoLeaderError, NotLeaderError, RaftError
from raft.core.limits import STEP_ITEM_BYTES_MAX, STEP_S_MAX
from raft.core.membership import Member
from raft.requests.pending import PendingRequest
from raft.transport.pacer import Pacer
from raft.util.clock import Clock
from tests.raft.support.clock import ManualLoop, SteppedClock, step_loop
from tests.support.in_process.prompt_node import PromptNode, RawClient, connect
from tests.support.processes.cluster import WAIT_TIMEOUT_S, eventually
from tests.support.states import write


@pytest.fixture
def wakeups(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return a list that gets the name of a client thread each time that thread is woken."""
    woken: list[str] = []
    submit = ClientThread.submit

    def record(self: ClientThread, task: Callable[[], None]) -> None:
        woken.append(self.thread.name)
        submit(self, task)

    monkeypatch.setattr(ClientThread, "submit", record)
    return woken


@pytest.fixture
def sock(server: TCPServer) -> Iterator[socket.socket]:
    with connect(server) as connected:
        yield connected


def ask(sock: socket.socket, *commands: str | list[bytes]) -> list[object]:
    """Send the commands as one pipeline, and return their replies."""
    argvs = [each.encode().split() if isinstance(each, str) else each for each in commands]
    sock.sendall(b"".join(map(encode_request, argvs)))
    parser, replies = ReplyParser(), []
    while len(replies) < len(commands):
        data = sock.recv(1 << 20)
        assert data, f"the connection ended after {replies}"
        parser.feed(data)
        replies += parser.take()
    return [str(each) if isinstance(each, Exception) else each for each in replies]


CONVERSATIONS = {
    "connection": {
        "PING": "PONG",
        "ECHO x": b"x",
        "AUTH default any": "OK",
        "CLIENT SETNAME web": "OK",
        "CLIENT SETINFO lib-name x": "OK",
        "CLIENT GETNAME": b"web",
        "SELECT 1": "OK",
        "READONLY": "OK",
        "GET k": None,
        "RESET": "RESET",
    },
    "publish": {"SET k v": "OK", "PUBLISH c m": 0, "INCR n": 1, "SPUBLISH c m": 0},
    "transaction": {
        "WATCH k": "OK",
        "GET k": None,
        "MULTI": "OK",
        "INCR k": "QUEUED",
        "PUBLISH c m": "QUEUED",
        "SET k v EX x": "QUEUED",
        "EXEC": None,
    },
    "discard": {
        "WATCH k": "OK",
        "UNWATCH": "OK",
        "MULTI": "OK",
        "GET k": "QUEUED",
        "DISCARD": "OK",
    },
    "scans": {
        "SCAN 0": [b"0", []],
        "HSCAN h 0": [b"0", []],
        "XRANGE s - +": [],
        "XREAD STREAMS s 0": None,
        "GETRANGE k 0 1": b"",
    },
    "errors": {"GET": "wrong number of arguments for 'get' command", "PING": "PONG"},
}


@pytest.mark.parametrize("name", CONVERSATIONS)
@pytest.mark.parametrize("is_pipelined", [False, True])
@pytest.mark.slow
def test_non_blocking_commands_run_entirely_on_the_event_loop(
    server: TCPServer, wakeups: list[str], name: str, is_pipelined: bool
) -> None:
    expected = CONVERSATIONS[name]
    if is_pipelined and name == "publish":
        # A PUBLISH between two pipelined writes would need the client's thread.
        expected = {"SET k v": "OK", "PUBLISH c m": 0}
    with connect(server) as sock:
        if is_pipelined:
            replies = ask(sock, *expected)
        else:
            replies = [reply for command in expected for reply in ask(sock, command)]
    eventually(lambda: not server.service.clients, "the connection is closed")

    if name == "transaction":
        count, receivers, error = replies.pop()
        assert (count, receivers, str(error)) == (1, 0, "value is not an integer or out of range")
        replies.append(None)
    assert replies == [*expected.values()]
    assert not wakeups


def test_hello_and_quit_commands_run_on_the_event_loop(
    server: TCPServer, sock: socket.socket, wakeups: list[str]
) -> None:
    hello, done = ask(sock, "HELLO 3 AUTH default any SETNAME web", "QUIT")

    assert (hello[b"proto"], done) == (3, "OK")
    assert sock.recv(1) == b""
    assert not wakeups


@pytest.mark.parametrize("command", ["INFO server", "CLIENT LIST", "WAIT 0 0", "KEYS *"])
def test_pipeline_runs_off_the_event_loop_if_one_of_its_commands_may_block(
    sock: socket.socket, wakeups: list[str], command: str
) -> None:
    replies = ask(sock, "PING", command, "ECHO end")

    assert (replies[0], replies[2], len(wakeups)) == ("PONG", b"end", 1)


def test_commands_marked_to_run_on_the_event_loop_never_use_the_store() -> None:
    flagged = [spec for spec in registry.TABLE if "on_loop" in spec.flags]

    assert flagged
    assert not [spec.name for spec in flagged if spec.is_for_store or "subscribes" in spec.flags]
    for spec in flagged:
        assert spec.blocking_subcommands <= {name.encode() for name in spec.subcommands}


@pytest.mark.parametrize(("size", "count"), [(300_000, 0), (STEP_ITEM_BYTES_MAX + 1, 1)])
def test_write_runs_off_the_event_loop_only_if_its_value_is_very_large(
    sock: socket.socket, wakeups: list[str], size: int, count: int
) -> None:
    value = b"\r\n" * (size // 2) + b"x"

    assert ask(sock, [b"SET", b"k", value, b"EX", b"100"]) == ["OK"]
    assert len(wakeups) == count
    assert ask(sock, "GET k") == [value]


def test_client_that_stalls_mid_request_is_disconnected(
    server: TCPServer, sock: socket.socket, wakeups: list[str], clock: SteppedClock
) -> None:
    with connect(server) as idle:
        sock.sendall(encode_request([b"SET", b"k", bytes(1000)])[:500])
        assert ask(idle, "PING") == ["PONG"]
        step_loop(server.service.node.loop)  # The event loop has now read the partial request.

        clock.advance(connection.STALL_S + 1)

        assert sock.recv(1) == b""
        assert ask(idle, "EXISTS k") == [0]
    assert not wakeups


def test_event_loop_keeps_serving_while_another_thread_holds_the_store_lock(
    clock: SteppedClock, server: TCPServer, sock: socket.socket
) -> None:
    """Connecting, AUTH and UNWATCH all use the store, but must not wait for its lock."""
    ask(sock, "WATCH k")
    with server.service.machine.lock, connect(server) as other:
        assert ask(other, "AUTH default any", "SELECT 1") == ["OK", "OK"]
        assert ask(sock, "UNWATCH", "PING") == ["OK", "PONG"]

    clock.advance(0)
    assert not server.service.store.databases[0].watches


def test_read_moves_off_the_event_loop_if_the_store_stays_locked(
    clock: SteppedClock, server: TCPServer, sock: socket.socket, wakeups: list[str]
) -> None:
    with server.service.machine.lock:
        sock.sendall(encode_request([b"GET", b"k"]))
        # ``clock.advance`` would wait for the event loop, which is waiting for the lock.
        eventually(lambda: wakeups or clock.skip(STEP_S_MAX), "the event loop gives up")

    assert sock.recv(100) == b"$-1\r\n"
    assert len(wakeups) == 1


def test_client_can_still_log_in_when_the_primary_is_unresponsive(
    clock: SteppedClock,
    sock: socket.socket,
    node: PromptNode,
    wakeups: list[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The login's read barrier times out. Its late completion must not cause a second reply."""
    barriers: list[Callable[[PendingRequest], None]] = []
    monkeypatch.setattr(node, "read_later", lambda on_done, **_: barriers.append(on_done))

    sock.sendall(encode_request([b"AUTH", b"default", b"any"]))
    eventually(lambda: barriers, "the login waits")

    clock.advance(CATCH_UP_TIMEOUT_S)

    assert sock.recv(100) == b"+OK\r\n"
    barriers.pop()(Mock())
    assert ask(sock, "PING") == ["PONG"]
    assert not wakeups


def test_rate_limited_login_does_not_block_the_event_loop(
    sock: socket.socket, wakeups: list[str]
) -> None:
    ask(sock, "ACL SETUSER ann on >secret +@all")
    wakeups.clear()
    ask(sock, *(f"AUTH ann guess{number}" for number in range(5)))
    assert not wakeups

    assert ask(sock, "AUTH ann secret") == ["OK"]
    assert len(wakeups) == 1


@pytest.mark.parametrize(
    "error", [NoLeaderError(), NotLeaderError(Member("n", "node2", "h", 1, 2, voter=True))]
)
def test_later_writes_in_a_pipeline_are_refused_once_a_write_finds_no_primary(
    sock: socket.socket, node: PromptNode, monkeypatch: pytest.MonkeyPatch, error: RaftError
) -> None:
    """A later write must not overtake the refused one, even if the node recovers at once."""
    propose_later = node.propose_later

    def time_out(commands: object, on_done: Callable[[PendingRequest], None], **_: object) -> None:
        monkeypatch.setattr(node, "propose_later", propose_later)
        pending = PendingRequest(1, 0.0, on_done)
        pending.error = error
        node.clock.skip(PRIMARY_WAIT_S)
        pending.finish()

    monkeypatch.setattr(node, "propose_later", time_out)
    first, local, second = ask(sock, "SET a 1", "READWRITE", "SET b 2")

    assert (local, second) == ("OK", first)
    assert ask(sock, "EXISTS a b", "SELECT 0", "SET b 2") == [0, "OK", "OK"]


def test_writes_after_a_refused_write_in_a_pipeline_fail_even_if_the_node_recovers(
    sock: socket.socket, node: PromptNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.refusals = 2  # Refuse the event loop's attempt and the retry by the client's thread.
    monkeypatch.setattr(PromptNode, "stall_reason", "this node is catching up")
    monkeypatch.setattr(node, "wait_for_leader", Mock(side_effect=AssertionError("it waits")))
    first, selected, second = ask(sock, "SET a 1", "SELECT 0", "SET b 2")

    assert (selected, second) == ("OK", first)
    assert ask(sock, "EXISTS a b") == [0]


@pytest.mark.parametrize("change", [["SET k 1"], ["SET k 1", "DEL k"]])
def test_exec_aborts_if_a_watched_key_changes_while_the_node_catches_up(
    server: TCPServer,
    sock: socket.socket,
    node: PromptNode,
    monkeypatch: pytest.MonkeyPatch,
    change: list[str],
) -> None:
    """During an upgrade, only the client's node can see a key that is created and deleted again."""
    monkeypatch.setattr(KeyValueStore, "watch_position", None)
    waiting: list[Callable[[PendingRequest], None]] = []
    ask(sock, "WATCH k", "MULTI", "SET other v")
    with monkeypatch.context() as patch, connect(server) as other:
        patch.setattr(node, "call_when_applied", waiting.append)
        sock.sendall(encode_request([b"EXEC"]))
        eventually(lambda: waiting, "EXEC waits")
        ask(other, *change)

    waiting[0](Mock(error=None))

    assert sock.recv(100) == b"*-1\r\n"
    assert ask(sock, "EXISTS other") == [0]


def test_transaction_runs_exactly_once_when_the_node_retries_it(
    sock: socket.socket, node: PromptNode, wakeups: list[str]
) -> None:
    ask(sock, "MULTI", "INCR n")
    node.refusals = 1

    assert ask(sock, "EXEC", "GET n") == [[1], b"1"]
    assert not node.refusals
    assert not wakeups


LARGE = READ_MAX + 1
LARGE_READS = {
    "HSCAN": ("HSET k", 2, f"HSCAN k 0 COUNT {LARGE}"),
    "HRANDFIELD": ("HSET k", 2, f"HRANDFIELD k {LARGE}"),
    "SSCAN": ("SADD k", 1, f"SSCAN k 0 COUNT {LARGE}"),
    "SRANDMEMBER": ("SADD k", 1, f"SRANDMEMBER k {LARGE}"),
    "ZSCAN": ("ZADD k", 2, f"ZSCAN k 0 COUNT {LARGE}"),
    "ZRANDMEMBER": ("ZADD k", 2, f"ZRANDMEMBER k {LARGE}"),
    "GEOSEARCH": ("ZADD k", 2, "GEOSEARCH k FROMMEMBER 0 BYRADIUS 10 km"),
    "SCAN": ("MSET", 2, f"SCAN 0 COUNT {LARGE}"),
    "XRANGE": ("XADD", 0, "XRANGE k - +"),
    "XREAD": ("XADD", 0, "XREAD STREAMS k 0"),
    "XPENDING": ("XADD", 0, f"XPENDING k g - + {LARGE}"),
}


@pytest.mark.parametrize("name", LARGE_READS)
@pytest.mark.parametrize("in_transaction", [False, True])
@pytest.mark.slow
def test_read_of_many_elements_runs_off_the_event_loop(
    sock: socket.socket, node: PromptNode, wakeups: list[str], name: str, in_transaction: bool
) -> None:
    fill, repeats, read = LARGE_READS[name]
    if repeats:
        numbers = [b"%d" % number for number in range(LARGE) for _ in range(repeats)]
        write(node.store, *fill.encode().split(), *numbers)
    else:
        for _ in range(LARGE):
            write(node.store, b"XADD", b"k", b"*", b"f", b"v")
        write(node.store, *b"XGROUP CREATE k g 0".split())
        write(node.store, *b"XREADGROUP GROUP g c STREAMS k >".split())

    reply = ask(sock, "MULTI", read, "EXEC")[2][0] if in_transaction else ask(sock, read)[0]

    assert isinstance(reply, list)
    assert len(wakeups) == 1


def test_messages_published_in_one_pipeline_are_sent_to_a_subscriber_together(
    server: TCPServer, sock: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    subscriber = RawClient(server)
    subscriber.send_lines("SUBSCRIBE a b")
    subscriber.expect("*3 $9 subscribe $1 a :1 *3 $9 subscribe $1 b :2")
    (client,) = [each for each in server.service.clients.values() if each.is_subscribed]
    push = Mock(wraps=client.push)
    monkeypatch.setattr(client, "push", push)

    assert ask(sock, "PUBLISH a 1", "PUBLISH b 2", "PUBLISH a 3") == [1, 1, 1]
    assert push.call_count == 1
    subscriber.expect("*3 $7 message $1 a $1 1 *3 $7 message $1 b $1 2 *3 $7 message $1 a $1 3")


def test_event_loop_accepts_new_connections_if_a_spare_thread_is_available(
    server: TCPServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    accepted: list[tuple[str, bool]] = []
    start_serving = server.start_serving

    def record(*args: Any) -> None:
        accepted.append((threading.current_thread().name, server._client_threads.has_idle_thread))
        start_serving(*args)

    def connect_twice() -> bool:
        with connect(server), connect(server):
            pass
        return ("raft-loop", True) in accepted

    monkeypatch.setattr(server, "start_serving", record)
    eventually(connect_twice, "the event loop accepts")


def test_consecutive_short_connections_reuse_one_thread(server: TCPServer) -> None:
    def client_threads() -> set[threading.Thread]:
        return {each for each in threading.enumerate() if each.name.startswith("client-")}

    before, seen = client_threads(), set()
    for _ in range(20):
        with connect(server):
            seen |= client_threads() - before
        eventually(lambda: not server._slots, "the connection is closed")

    assert len(seen) == 1


def test_thread_in_the_pool_exits_after_being_idle_for_a_long_time() -> None:
    now_s = [0.0]
    loop = ManualLoop(Clock(lambda: now_s[0]))
    pool = ClientThreadPool(loop, Pacer(loop))
    old, recent, busy = (pool.acquire(f"client-{number}") for number in range(3))
    pool.release(old)
    now_s[0] = IDLE_S_MAX
    pool.release(recent)

    loop.iterate()
    old.thread.join(WAIT_TIMEOUT_S)
    assert [each.thread.is_alive() for each in (old, recent, busy)] == [False, True, True]

    pool.close()
    pool.release(busy)
    for each in (recent, busy):
        each.thread.join(WAIT_TIMEOUT_S)
        assert not each.thread.is_alive()


def test_worker_thread_keeps_running_after_an_exception() -> None:
    thread, has_run = ClientThread("client-1", ThreadStarter()), threading.Event()

    thread.submit(Mock(side_effect=KeyError))
    thread.submit(has_run.set)
    thread.stop()

    assert has_run.wait(WAIT_TIMEOUT_S)


def _connection_after_a_long_silence(
    clock: SteppedClock, server: TCPServer, sock: socket.socket
) -> ClientConnection:
    ask(sock, "PING")
    (found,) = server._list_connections()
    eventually(lambda: found.state is ConnectionState.IDLE, "the reply is finished")
    clock.skip(2 * connection.STALL_S)
    return found


def test_long_idle_client_is_not_disconnected_while_its_request_is_being_parsed(
    clock: SteppedClock, server: TCPServer, sock: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    """During parsing, the request looks incomplete, as if the client had stalled."""
    found = _connection_after_a_long_silence(clock, server, sock)
    parse = found._parse

    def parse_after_cron() -> None:
        found.disconnect_if_stalled(clock.now_s())
        parse()

    monkeypatch.setattr(found, "_parse", parse_after_cron)

    assert ask(sock, [b"SET", b"k", b"\r\n" * 100_000]) == ["OK"]


def test_idle_timeout_does_not_close_a_client_in_the_middle_of_a_request(
    clock: SteppedClock, server: TCPServer, sock: socket.socket
) -> None:
    found = _connection_after_a_long_silence(clock, server, sock)
    request = encode_request([b"SET", b"k", bytes(1000)])
    sock.sendall(request[:500])
    eventually(lambda: found.has_partial_request, "the request has begun")

    server.service.apply_settings(replace(server.service.settings, idle_s_max=connection.STALL_S))
    server.cron._timeouts.check()

    assert found.client.state is OPEN
    sock.sendall(request[500:])
    assert sock.recv(100) == b"+OK\r\n"


def test_earlier_refused_write_does_not_abort_a_later_transaction(
    sock: socket.socket, node: PromptNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.refusals = 1
    with monkeypatch.context() as patch:
        patch.setattr("kvstore.node.execution.retries.PRIMARY_WAIT_S", 0.0)
        refusal, *queued = ask(sock, "SET a 1", "UNWATCH", "MULTI", "INCR n", "PUBLISH c m")

    assert refusal != "OK"
    assert queued == ["OK", "OK", "QUEUED", "QUEUED"]
    assert ask(sock, "EXEC") == [[1, 0]]
