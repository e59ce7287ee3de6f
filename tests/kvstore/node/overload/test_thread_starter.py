"""In a burst of connections, accepting a client never waits for a thread to start."""

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from kvstore.node.connections.client_threads import ClientThread
from kvstore.node.connections.listener import TCPServer
from kvstore.node.overload import thread_starter
from kvstore.node.overload.thread_starter import ThreadStarter
from tests.kvstore.system.test_thread_limit import limit_in
from tests.support.processes.cluster import WAIT_TIMEOUT_S, eventually

PING, PONG = b"*1\r\n$4\r\nPING\r\n", b"+PONG\r\n"
Burst = Callable[[int], list[socket.socket]]


@pytest.fixture(autouse=True)
def _bursts_last(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(thread_starter, "LINGER_S", WAIT_TIMEOUT_S)


@pytest.fixture
def may_start(monkeypatch: pytest.MonkeyPatch) -> Iterator[threading.Event]:
    """Yield an event. No deferred thread starts until the event is set."""
    event, take = threading.Event(), ThreadStarter._take

    def take_later(self: ThreadStarter) -> Any:
        event.wait()
        return take(self)

    monkeypatch.setattr(ThreadStarter, "_take", take_later)
    yield event
    event.set()


@pytest.fixture
def burst(server: TCPServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[Burst]:
    """Yield a function that opens many connections before the server serves the first."""
    start_serving, has_connected = server.start_serving, threading.Event()

    def start_later(*args: Any) -> None:
        assert has_connected.wait(WAIT_TIMEOUT_S)
        start_serving(*args)

    def connect(count: int) -> list[socket.socket]:
        open_one = partial(socket.create_connection, server.socket.getsockname(), WAIT_TIMEOUT_S)
        socks = [stack.enter_context(open_one()) for _ in range(count)]
        has_connected.set()
        return socks

    monkeypatch.setattr(server, "start_serving", start_later)
    with ExitStack() as stack:
        yield connect


def _reply(sock: socket.socket, request: bytes) -> bytes:
    sock.sendall(request)
    return sock.recv(100)


@pytest.mark.slow
def test_new_connections_are_answered_without_waiting_for_a_thread_to_start(
    server: TCPServer, burst: Burst, may_start: threading.Event
) -> None:
    socks, starter = burst(50), server._client_threads.starter
    assert [_reply(sock, PING) for sock in socks] == [PONG] * 50
    assert starter.pending_count == 49

    for sock in socks[30:]:
        sock.close()
    eventually(lambda: starter.pending_count == 29, "closed connections need no thread")
    socks[29].sendall(b"*1\r\n$4\r\nROLE\r\n")
    eventually(lambda: starter._urgent, "ROLE needs the client's thread")
    may_start.set()

    assert socks[29].recv(100).startswith(b"*3\r\n$6\r\nmaster")
    threads = [connection._thread.thread for connection in server._list_connections()]
    eventually(lambda: all(thread.is_alive() for thread in threads), "all threads run")
    assert len({*threads}) == 30


def test_threads_waiting_to_start_count_toward_the_cgroup_pid_limit(
    server: TCPServer, burst: Burst, may_start: threading.Event, tmp_path: Path
) -> None:
    server._task_limit = limit_in(tmp_path, {"pids.max": 128, "pids.current": 66})
    # The fake ``pids.current`` never changes, so it does not include the first client's thread.
    socks = burst(33)

    assert [_reply(sock, PING) for sock in socks[:31]] == [PONG] * 31
    eventually(lambda: len(server._reserved) == 2, "the others get only reserved connections")
    may_start.set()


def test_thread_of_a_busy_client_starts_before_threads_of_idle_clients(
    may_start: threading.Event,
) -> None:
    starter, started = ThreadStarter(), list[int]()
    starts = [partial(started.append, number) for number in range(5)]
    starter.activate()
    for start in starts:
        starter.start(start)
    starter.hurry(starts[3])
    starter.hurry(starts[2])

    assert [starter.cancel(start) for start in starts[1:3]] == [True, False]
    may_start.set()
    eventually(lambda: started == [3, 2, 0, 4], "the threads start")


def test_accepted_client_is_still_served_after_its_thread_fails_to_start(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def fail(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    starter, has_run = ThreadStarter(), threading.Event()
    starter.activate()
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", fail)
        waiting = ClientThread("client-1", starter)
        waiting.submit(has_run.set)
        eventually(lambda: not starter.is_active, "the start has failed")
        with pytest.raises(RuntimeError):
            ClientThread("client-2", starter)

    assert has_run.wait(WAIT_TIMEOUT_S)
    waiting.stop()
