"""A task runs on the event loop while it is quick, and on the runner's thread from then on."""

import socket
import threading
from collections import deque
from collections.abc import Iterator
from queue import SimpleQueue

import pytest

from kvstore.node.scripts import task_runner
from kvstore.node.scripts.task_runner import MAY_BLOCK, Task, TaskRunner
from raft.transport.event_loop import EventLoop
from raft.util.clock import REAL_CLOCK
from tests.raft.support.clock import step_loop
from tests.raft.support.waits import WAIT_TIMEOUT_S


class Bench:
    """A runner on a real event loop, and a socket for its tasks to wait for."""

    def __init__(self) -> None:
        self.failures: list[BaseException] = []
        self.loop = EventLoop(self.failures.append, REAL_CLOCK)
        self.tasks: deque[Task[None]] = deque()
        self.runner = TaskRunner(
            self.loop, lambda: self.tasks.popleft() if self.tasks else None, self._on_end
        )
        self.loop.steps, self.loop.on_iteration = [self.runner.step], self._iterate
        self.iterations_count = 0
        self.ours, self.theirs = socket.socketpair()
        self.notes: SimpleQueue[str] = SimpleQueue()
        self.has_stopped = threading.Event()

    def _iterate(self) -> None:
        self.loop.run_steps()
        self.iterations_count += 1

    def _on_end(self) -> None:
        if self.tasks:
            self.runner.step.schedule()

    def submit(self, *tasks: Task[None]) -> None:
        self.tasks += tasks
        self.runner.step.schedule()

    def note_thread(self) -> None:
        self.notes.put(threading.current_thread().name)

    def take_note(self) -> str:
        return self.notes.get(timeout=WAIT_TIMEOUT_S)

    def wait_once(self) -> Task[None]:
        self.note_thread()
        yield self.ours.fileno()
        self.note_thread()


@pytest.fixture
def bench() -> Iterator[Bench]:
    bench = Bench()
    bench.loop.start()
    bench.runner.start(bench.has_stopped.set, bench.failures.append)
    with bench.ours, bench.theirs:
        yield bench
        bench.runner.stop()
        assert bench.has_stopped.wait(WAIT_TIMEOUT_S)
        bench.loop.close()
    assert not bench.failures


def test_quick_task_stays_on_the_loop(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task_runner, "WATCH_S", WAIT_TIMEOUT_S)
    bench.theirs.send(b"answer")

    bench.submit(bench.wait_once())

    assert [bench.take_note(), bench.take_note()] == ["raft-loop", "raft-loop"]


def test_thread_takes_over_a_task_that_waits_long(bench: Bench) -> None:
    bench.submit(bench.wait_once())

    assert [bench.take_note(), bench.take_note()] == ["raft-loop", "script-scheduler"]


def test_blocked_task_holds_up_the_next_task_but_not_the_loop(bench: Bench) -> None:
    may_end = threading.Event()

    def block() -> Task[None]:
        yield MAY_BLOCK
        bench.note_thread()
        may_end.wait(WAIT_TIMEOUT_S)

    bench.submit(block())
    assert bench.take_note() == "script-scheduler"
    bench.submit(bench.wait_once())
    step_loop(bench.loop)

    assert bench.notes.empty()
    may_end.set()
    assert bench.take_note() == "raft-loop"


@pytest.mark.parametrize("needs", [[], [MAY_BLOCK]], ids=["on the loop", "on the thread"])
def test_loop_finishes_an_iteration_between_two_tasks(bench: Bench, needs: list[int]) -> None:
    counts: SimpleQueue[int] = SimpleQueue()

    def count_iterations(needs: list[int]) -> Task[None]:
        yield from needs
        counts.put(bench.iterations_count)

    bench.submit(count_iterations(needs), count_iterations([]))

    assert counts.get(timeout=WAIT_TIMEOUT_S) < counts.get(timeout=WAIT_TIMEOUT_S)


def test_stop_finishes_the_running_task_without_the_loop(bench: Bench) -> None:
    bench.submit(bench.wait_once())
    bench.take_note()
    bench.loop.close()

    bench.runner.stop()

    assert bench.has_stopped.wait(WAIT_TIMEOUT_S)
    assert bench.notes.qsize() == 1
