"""The event loop: no wake-up is lost, and no callback runs after ``unregister``."""

import logging
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from functools import partial

import pytest

from raft.transport.event_loop import EVENTS_MAX, LONG_GAP_S, PEERS_FIRST_S, EventLoop, Step
from raft.transport.poll import HANGUP
from raft.transport.sockets import listen
from raft.util.clock import REAL_CLOCK
from tests.raft.support.clock import ManualLoop, SteppedClock, step_loop
from tests.raft.support.waits import WAIT_TIMEOUT_S, eventually


@pytest.fixture(params=["epoll", "poll"])
def loop(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[EventLoop]:
    """Yield an event loop, once with ``epoll`` and once with the ``poll`` fallback."""
    if request.param == "poll":
        monkeypatch.setattr("raft.transport.event_loop.IS_LINUX", False)
        monkeypatch.setattr("raft.transport.poll.IS_LINUX", False)
    failures: list[BaseException] = []
    loop = EventLoop(failures.append, REAL_CLOCK)
    yield loop
    loop.close()
    assert not failures


def test_event_loop_never_loses_a_wakeup(
    loop: EventLoop,
) -> None:
    """After a lost wake-up, work would wait for the next message, possibly for seconds."""
    asked, seen = [0], [0]
    has_seen = threading.Condition()

    def on_iteration() -> None:
        with has_seen:
            seen[0] = asked[0]
            has_seen.notify()

    loop.on_iteration = on_iteration
    loop.start()
    for number in range(1, 2000):
        asked[0] = number
        loop.wake()
        with has_seen:
            assert has_seen.wait_for(lambda: seen == asked, WAIT_TIMEOUT_S), number


def test_event_loop_wakes_up_after_the_requested_timeout(loop: EventLoop) -> None:
    turns = threading.Semaphore(0)

    def on_iteration() -> float:
        turns.release()
        return 0.001

    loop.on_iteration = on_iteration
    loop.start()

    assert all(turns.acquire(timeout=WAIT_TIMEOUT_S) for _ in range(10))


def test_event_loop_stops_calling_the_callback_of_an_unregistered_socket(loop: EventLoop) -> None:
    ours, theirs = socket.socketpair()
    with closing(ours), closing(theirs):
        heard = threading.Semaphore(0)

        def watcher() -> None:
            ours.recv(1)
            heard.release()

        loop.start()
        loop.register(ours.fileno(), watcher)
        theirs.sendall(b"x")
        assert heard.acquire(timeout=WAIT_TIMEOUT_S)

        loop.unregister(ours.fileno())
        theirs.sendall(b"y")
        step_loop(loop)

        assert not heard.acquire(blocking=False)
        assert ours.recv(1) == b"y"


def test_hangup_callback_fires_on_half_close_but_not_on_incoming_data(
    loop: EventLoop,
) -> None:
    """A blocked client may send more requests, and that must not look like a disconnect."""
    with (
        listen("127.0.0.1", 0) as port,
        socket.create_connection(port.getsockname()) as theirs,
        port.accept()[0] as ours,
    ):
        ended, turned = threading.Event(), threading.Semaphore(0)
        loop.on_iteration = turned.release
        loop.start()
        theirs.sendall(b"x")
        loop.register(ours.fileno(), ended.set, events=HANGUP)
        for _ in range(3):
            loop.wake()
            assert turned.acquire(timeout=WAIT_TIMEOUT_S)
        assert not ended.is_set()

        theirs.shutdown(socket.SHUT_WR)

        assert ended.wait(WAIT_TIMEOUT_S)
        loop.unregister(ours.fileno())
        assert ours.recv(1) == b"x"


def test_event_loop_reads_peer_sockets_even_when_flooded_by_clients(
    loop: EventLoop,
) -> None:
    with ExitStack() as stack:
        ours, theirs = map(stack.enter_context, socket.socketpair())
        theirs.sendall(b"x")
        calls: list[str] = []
        for name in ["client"] * (EVENTS_MAX + 1) + ["peer"]:
            fd = stack.enter_context(ours.dup()).fileno()
            loop.register(fd, partial(calls.append, name), is_peer=name == "peer")
        loop.on_iteration = partial(calls.append, "iteration")
        loop.start()
        loop.close()

    assert calls[: calls.index("iteration")].count("peer") == 1


def reads_after_a_hang(loop: EventLoop, news_bytes: int, read_s: float) -> list[str]:
    """Let the loop hang while a client and a peer send data. Return the order of its reads.

    The client sends one byte, and the peer ``news_bytes``. A read takes one byte and ``read_s``.
    """
    loop.clock = clock = SteppedClock()
    reads: list[str] = []
    has_read = threading.Semaphore(0)

    def read(name: str, sock: socket.socket) -> None:
        # A closing loop calls each callback once more, with nothing to read.
        with suppress(BlockingIOError):
            sock.recv(1, socket.MSG_DONTWAIT)
            reads.append(name)
            clock.skip(read_s)
            has_read.release()

    def hang() -> None:
        loop.on_iteration = lambda: None
        client.sendall(b"x")
        peer.sendall(bytes(news_bytes))
        clock.skip(2 * LONG_GAP_S)

    with ExitStack() as stack:
        from_client, client = map(stack.enter_context, socket.socketpair())
        from_peer, peer = map(stack.enter_context, socket.socketpair())
        stack.callback(loop.close)
        loop.register(from_client.fileno(), partial(read, "client", from_client))
        loop.register(from_peer.fileno(), partial(read, "peer", from_peer), is_peer=True)
        loop.on_iteration = hang
        loop.start()
        assert all(has_read.acquire(timeout=WAIT_TIMEOUT_S) for _ in range(news_bytes + 1))
    return reads


def test_event_loop_reads_all_news_from_peers_before_it_serves_clients_after_a_hang(
    loop: EventLoop,
) -> None:
    """The news takes several reads, so the order of sockets within one iteration is not enough."""
    assert reads_after_a_hang(loop, news_bytes=3, read_s=0) == ["peer", "peer", "peer", "client"]


def test_busy_peer_delays_clients_only_briefly_after_a_hang(loop: EventLoop) -> None:
    reads = reads_after_a_hang(loop, news_bytes=10, read_s=0.6 * PEERS_FIRST_S)

    # Two reads use up the time. The next iteration serves both sockets, in either order.
    assert reads.index("client") in (2, 3)


def test_event_loop_handles_readable_sockets_before_it_shuts_down(
    loop: EventLoop,
) -> None:
    ours, theirs = socket.socketpair()
    with closing(ours), closing(theirs):
        heard: list[bytes] = []
        loop.register(ours.fileno(), lambda: heard.append(ours.recv(1)) if not heard else None)
        theirs.sendall(b"x")
        loop.start()

        loop.close()

        assert heard == [b"x"]


def test_socket_registered_on_a_closed_event_loop_still_gets_its_callback(
    loop: EventLoop,
) -> None:
    """A thread that waits for the callback would otherwise sleep forever."""
    loop.start()
    loop.close()
    calls: list[str] = []
    loop.on_iteration = lambda: calls.append("turn")

    loop.register(0, lambda: calls.append("watcher"))

    assert calls == ["watcher", "turn"]


def test_another_thread_takes_over_a_blocked_event_loop(loop: EventLoop) -> None:
    held, go_on, left, turned = (threading.Event() for _ in range(4))
    takes_back: list[bool] = []

    def on_iteration() -> None:
        lent_s = loop.enter_blocking()
        if not held.is_set():
            held.set()
            assert go_on.wait(WAIT_TIMEOUT_S)
            takes_back.append(loop.exit_blocking(lent_s))
            left.set()
        elif loop.exit_blocking(lent_s):
            turned.set()

    loop.on_iteration = on_iteration
    loop.start()
    assert held.wait(WAIT_TIMEOUT_S)

    def relieved() -> bool:
        loop.replace_thread_if_blocked()
        return turned.wait(0.01)

    eventually(relieved, "another thread has the loop")
    go_on.set()
    assert left.wait(WAIT_TIMEOUT_S)
    assert takes_back == [False], "two threads would turn at once"


def test_error_in_a_socket_callback_is_fatal() -> None:
    failed = threading.Event()
    loop = EventLoop(lambda error: failed.set(), REAL_CLOCK)
    ours, theirs = socket.socketpair()

    def fail() -> None:
        raise ValueError("a bug")

    with closing(ours), closing(theirs), pytest.MonkeyPatch.context() as patch:
        patch.setattr(threading, "excepthook", lambda args: None)
        loop.register(ours.fileno(), fail)
        theirs.sendall(b"x")
        loop.start()

        assert failed.wait(WAIT_TIMEOUT_S)
        loop.unregister(ours.fileno())
        loop.close()


def test_event_loop_timers_fire_once_in_deadline_order_after_rescheduling() -> None:
    loop, calls = ManualLoop(SteppedClock()), []
    now_s = loop.clock.now_s()
    timers = [loop.call_at(now_s + n, partial(calls.append, n)) for n in range(5)]
    timers[0].reschedule(now_s + 2.5)
    timers[1].cancel()

    loop.clock.skip(3)
    loop.iterate()
    loop.iterate()

    assert calls == [2, 0, 3]


def test_work_scheduled_from_another_thread_wakes_the_event_loop(loop: EventLoop) -> None:
    runs = threading.Semaphore(0)
    loop.steps, loop.on_iteration = [Step(loop, runs.release)], loop.run_steps
    loop.call_at(1e12, runs.release)
    loop.start()

    for _ in range(50):
        loop.call_at(loop.clock.now_s() + 0.001, runs.release)
        assert runs.acquire(timeout=WAIT_TIMEOUT_S)
        loop.steps[0].schedule()
        assert runs.acquire(timeout=WAIT_TIMEOUT_S)


def test_event_loop_runs_scheduled_tasks_in_a_fixed_order() -> None:
    loop, calls = ManualLoop(SteppedClock()), []
    first, idle, last = (Step(loop, partial(calls.append, name)) for name in "aiz")
    middle = Step(loop, lambda: (first.schedule(), last.schedule(), last.schedule()))
    loop.steps = first, middle, idle, last

    middle.schedule()
    loop.iterate()
    assert calls == ["z"]
    loop.iterate()
    assert calls == ["z", "a"]


def test_event_loop_can_be_woken_again_after_each_iteration(loop: EventLoop) -> None:
    loop.schedule_iteration()

    loop.run_steps()

    assert not loop._is_due
    loop.wake()
    assert loop._is_due


def test_slow_event_loop_callback_is_logged_by_name_without_its_arguments(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "raft.transport.event_loop")
    clock = SteppedClock()
    loop = EventLoop(print, clock)
    with ExitStack() as stack:
        stack.callback(loop.close)
        for duration_s in (0.09, 0.25, 0.09):
            ours, theirs = map(stack.enter_context, socket.socketpair())
            loop.register(ours.fileno(), partial(clock.skip, duration_s))
            stack.callback(loop.unregister, ours.fileno())
            theirs.send(b"x")

        loop.poll_now()

    assert caplog.messages == ["slow step=SteppedClock.skip took=0.250"]


def test_closing_the_event_loop_does_not_deadlock_with_a_thread_waking_it(
    loop: EventLoop,
) -> None:
    """The waking thread may hold the core's lock, which the loop's last iteration needs."""
    waker = threading.Thread(target=loop._write_wakeup, daemon=True)
    has_ended = []

    def wait_for_the_waker() -> None:
        waker.start()
        waker.join(WAIT_TIMEOUT_S)
        has_ended.append(not waker.is_alive())

    loop.on_iteration = wait_for_the_waker
    loop.close()

    assert has_ended == [True]
