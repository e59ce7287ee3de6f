"""Three voters and a learner in this process, on one clock that moves only in ``idle``.

Between two calls of ``idle`` no timer fires, so no heartbeat carries a commit index. A client that
waits for a timer waits for ever, and a node proposes only what a client has asked for.
"""

from __future__ import annotations

import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final, NamedTuple
from unittest.mock import patch

from kvstore.feeds.psync import replica_server
from raft.core import leadership
from raft.core.entries import Entry, EntryKind
from raft.driver.driver import Driver
from raft.driver.timer import Ticker
from raft.requests import commit_subscription
from raft.transport.event_loop import EventLoop
from raft.util.clock import RealDeadline
from tests.raft.support.clock import SteppedClock
from tests.raft.support.ports import find_free_ports
from tests.support.cluster import ANSWER_S
from tests.support.local_cluster import LocalCluster, Node, local_cluster
from tests.support.prompt_node import blocked

PLACES: Final = ("primary", "secondary", "spare", "learner")
IDLE_S: Final = 30.0
STEP_S: Final = 1.0
# A step gives a node the ticks of one heartbeat interval, which is 10. Subscriptions to commits must
# expire within that, or one row's would serve the next.
SUBSCRIPTION_TICKS: Final = 9


class Cost(NamedTuple):
    """What the primary's log got."""

    entries: int  # with commands; a follower's proposal also gets a short mark
    commits: int  # one after the other: entries that are in flight together count once


class _Iterations:
    """Lets a test wait for an iteration of a node's event loop."""

    def __init__(self, loop: EventLoop) -> None:
        self._loop, self._iterate = loop, loop.on_iteration
        self._waiting: deque[threading.Event] = deque()
        loop.on_iteration = self._on_iteration

    def _on_iteration(self) -> float | None:
        due = [self._waiting.popleft() for _ in range(len(self._waiting))]
        timeout_s = self._iterate()
        for event in due:
            event.set()
        return 0 if self._waiting else timeout_s

    def run_one(self) -> None:
        """Return once an iteration has ended that began after this call."""
        self._waiting.append(done := threading.Event())
        self._loop.schedule_iteration()
        assert done.wait(ANSWER_S), "the event loop is blocked"


class SteppedCluster:
    """The nodes by their places. ``stepped_cluster`` starts one."""

    def __init__(self, cluster: LocalCluster, clock: SteppedClock) -> None:
        self.nodes = dict(zip(PLACES, cluster.nodes, strict=True))
        self.ticked_s: dict[Driver, float] = {}  # the time of each node's last tick
        self._clock = clock
        self._log = self.nodes["primary"].raft.driver.core.log
        self._iterations = {node: _Iterations(node.raft.loop) for node in cluster.nodes}
        for node in cluster.nodes:
            node.server._clients.cron.stop()
            node.server._service.proposer.cron_payloads = lambda due_master: ()

    def idle(self) -> None:
        """Let a long time pass. What timers propose is committed, and then is long ago too."""
        self._step(IDLE_S)
        # Until a step has sent no entry, which would begin a delay.
        copied_index = 0
        while copied_index != self._log.last_index:
            followers = self.nodes["primary"].raft.driver.core.leadership.progress.values()
            copied_index = min(progress.match_index for progress in followers)
            self._step(STEP_S)

    def _step(self, duration_s: float) -> None:
        self._clock.skip(duration_s)
        for node in self.nodes.values():
            self._tick(node)
            node.server._clients.cron.tick()
        self._await_requests()

    def _tick(self, node: Node) -> None:
        driver = node.raft.driver

        def has_ticked() -> bool:
            with driver.lock:
                driver.leader_changed.notify_all()  # which ends the timer's sleep
                return self.ticked_s.get(driver) == self._clock.now_s()

        self._await(node, has_ticked, "the timer sees the step")

    def begin_delay(self) -> None:
        """Commit a write without the spare and the learner. Their next append is now far away."""
        may_go_on = threading.Event()
        with ExitStack() as stack:
            stack.callback(may_go_on.set)
            for place in ("spare", "learner"):
                is_held = threading.Event()
                self.nodes[place].raft.call_soon(lambda e=is_held: e.set() or may_go_on.wait())
                assert is_held.wait(ANSWER_S)
            self.nodes["primary"].call("SET", "unrelated", "1")

    def await_blocked(self, node: Node) -> None:
        """Wait until a client is in a wait queue of this node."""
        self._await(node, lambda: blocked(node.server._clients), "the client blocks")

    def _await_requests(self) -> None:
        """Wait until no node has a write or a read barrier in flight."""
        for node in self.nodes.values():
            self._iterations[node].run_one()
            self._await(node, lambda n=node: n.raft.driver.tracker.is_empty, "its requests end")

    def _await(self, node: Node, condition: Callable[[], object], what: str) -> None:
        deadline = RealDeadline(ANSWER_S)
        while not condition():
            assert deadline.left_s, f"at {node}, not while the clock stands still: {what}"
            self._iterations[node].run_one()

    def cost_of(self, act: Callable[[], object], *, may_poll: bool) -> Cost:
        """Call ``act``, and count the log entries. Unless ``may_poll``, no client's thread may sleep."""
        log, commands, commits_until = self._log, [], {}  # by index
        append, sleep, sleepers = log.append, time.sleep, []

        def counting_append(entries: Sequence[Entry]) -> None:
            earlier_count = commits_until.get(log.commit_index, 0)
            commits_until.update({entry.index: earlier_count + 1 for entry in entries})
            commands.extend(entry for entry in entries if entry.kind is EntryKind.COMMAND)
            append(entries)

        def noting_sleep(duration_s: float) -> None:
            module = sys._getframe(1).f_globals["__name__"]
            # A replica's thread pauses after it has sent, so that a busy stream goes in chunks.
            is_client = threading.current_thread().name.startswith("client-")
            if duration_s and is_client and module != replica_server.__name__:
                sleepers.append(module)
            sleep(duration_s)

        self._await_requests()
        with patch.object(log, "append", counting_append), patch("time.sleep", noting_sleep):
            act()
            self._await_requests()
        assert may_poll or not sleepers
        return Cost(len(commands), max(commits_until.values(), default=0))


@contextmanager
def _running(clock: SteppedClock) -> Iterator[None]:
    """Let the clock run meanwhile."""
    must_stop = threading.Event()

    def run() -> None:
        while not must_stop.wait(0.005):
            clock.skip(0.005)

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        must_stop.set()
        thread.join()


@contextmanager
def stepped_cluster(directory: Path) -> Iterator[SteppedCluster]:
    """Start the nodes, and stop their clock."""
    clock, tick = SteppedClock(), Ticker._tick_locked
    with ExitStack() as stack:
        stack.enter_context(patch.object(leadership, "SUBSCRIPTION_TICKS", SUBSCRIPTION_TICKS))
        stack.enter_context(
            patch.object(commit_subscription, "RENEWAL_TICKS", SUBSCRIPTION_TICKS // 3)
        )
        with _running(clock):
            cluster = stack.enter_context(local_cluster(directory, nodes=0, clock=clock))
            for place, port in zip(PLACES, find_free_ports(len(PLACES)), strict=True):
                flags = [f"--http-port={port}", *["--learner"] * (place == "learner")]
                cluster.add_node("--notify-keyspace-events=K$", *flags)
            stepped = SteppedCluster(cluster, clock)

        def noting_tick(ticker: Ticker, ticks: int, now_s: float) -> None:
            tick(ticker, ticks, now_s)
            stepped.ticked_s[ticker._driver] = now_s

        stack.enter_context(patch.object(Ticker, "_tick_locked", noting_tick))
        yield stepped
