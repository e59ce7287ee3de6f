"""A simulated cluster of three voters and a learner, in which only timers take time.

Work, packets, syncs and the start of a thread or a process are instant. So a client that is served
later than INSTANT_S has waited for a timer, such as the heartbeat that carries a commit index.
"""

import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Final, NamedTuple
from unittest.mock import patch

from kv_store_server import Server
from kvstore.node.feeds.psync import replica_server
from raft.core import leadership
from raft.core.entries import Entry, EntryKind
from raft.requests import commit_subscription
from tests.simulated.whole_system.cluster import HTTP_PORT, Cluster, Node, eventually
from tests.simulated.whole_system.kernel import processes, threads
from tests.simulated.whole_system.kernel.network import network
from tests.support.in_process.prompt_node import blocked

PLACES: Final = ("primary", "secondary", "spare", "learner")
# Half of the product's shortest timer. Even an instant sync takes a microsecond.
INSTANT_S: Final = 0.0005
# Any work that needs no timer is finished after this time.
QUIET_S: Final = 0.00005
IDLE_S: Final = 30.0
STEP_S: Final = 1.0
# ``IdleCluster._step`` gives a node 10 ticks. A follower's subscription to commit notices must
# expire within those, or it would carry over into the next test case.
SUBSCRIPTION_TICKS: Final = 9
_FLAGS: Final = (
    *("--early-failover=no", "--heartbeat-interval=0.1", "--election-timeout=200-201"),
    *(f"--http-port={HTTP_PORT}", "--notify-keyspace-events=K$"),
)
_PLACE_FLAGS: Final = {"primary": ["--primary"], "learner": ["--learner"]}


class Cost(NamedTuple):
    """What a request has cost in the primary's log."""

    entries: int  # The number of entries that hold commands.
    commits: int  # The number of sequential commits. Entries in flight together count once.


@contextmanager
def instantly(what: str) -> Iterator[None]:
    """Fail if the block waits for a timer."""
    began_s = time.monotonic()
    yield
    took_s = time.monotonic() - began_s
    assert took_s < INSTANT_S, f"{what} has waited {1000 * took_s:.1f} ms for a timer"


class IdleCluster:
    """Four nodes, one for each role in ``PLACES``. A simulation can have only one such cluster."""

    def __init__(self) -> None:
        network.delay_s = processes.PYTHON_START_S = 0.0
        threads.Thread.start = lambda thread: thread.start_in(processes.own_program())
        leadership.SUBSCRIPTION_TICKS = SUBSCRIPTION_TICKS
        commit_subscription.RENEWAL_TICKS = SUBSCRIPTION_TICKS // 3
        # Turn off the pause after each send to a Redis replica, which would count as a timer.
        replica_server.SEND_INTERVAL_S = 0.0
        self.servers: dict[Node, Server] = {}
        self.nodes: dict[str, Node] = {}
        cluster = Cluster(slowdown=0)
        for place in PLACES:
            self.nodes[place] = cluster.add_node(*_FLAGS, *_PLACE_FLAGS.get(place, ()))
            self._start(self.nodes[place])
        primary = self.nodes["primary"]
        eventually(lambda: primary.status()["voters"] == len(PLACES) - 1, "all voters vote")
        self._core = self.servers[primary]._node.driver.core

    def _start(self, node: Node) -> None:
        run = Server.run

        def note_and_run(server: Server) -> int:
            self.servers[node] = server
            return run(server)

        node.disk.sync_s = 0.0
        with patch.object(Server, "run", note_and_run):
            node.start()
            eventually(lambda: node.status()["ready"], f"{node} is ready")

    def idle(self) -> None:
        """Let the cluster idle for a long time, until no entry has recently been replicated."""
        self._step(IDLE_S)
        # Repeat until a step replicates no entry, because a recent append would delay the next one.
        copied_index = 0
        while copied_index != self._core.log.last_index:
            copied_index = min(each.match_index for each in self._core.leadership.progress.values())
            self._step(STEP_S)

    def _step(self, duration_s: float) -> None:
        """Freeze all nodes for a while. Each timer then fires once, and starts a new period."""
        # Resume the primary first. It must expire the followers' subscriptions to commit notices
        # before their periodic tasks renew them.
        with self._frozen(*PLACES[1:]):
            with self._frozen("primary"):
                time.sleep(duration_s)
            time.sleep(QUIET_S)
        time.sleep(QUIET_S)
        for node in self.servers:
            self.run_at(node, lambda server: server._clients.cron.tick())
        self._await_requests()

    @contextmanager
    def _frozen(self, *places: str) -> Iterator[None]:
        with ExitStack() as stack:
            for place in places:
                stack.enter_context(self.nodes[place].frozen())
            yield

    def begin_delay(self) -> None:
        """Commit a write without two followers, so the primary delays its next append to them."""
        with self._frozen("spare", "learner"), instantly("a write"):
            assert self.nodes["primary"].call("SET", "unrelated", "1") == "OK"

    def await_blocked(self, node: Node) -> None:
        time.sleep(QUIET_S)
        assert blocked(self.servers[node]._clients), f"at {node}, no client blocks without a timer"

    def _await_requests(self) -> None:
        """Wait until no node has a write or a read barrier in flight."""
        time.sleep(QUIET_S)
        for node, server in self.servers.items():
            assert server._node.driver.tracker.is_empty, f"at {node}, a request waits for a timer"

    def run_at(self, node: Node, call: Callable[[Server], object]) -> object:
        """Run ``call(server)`` on a new thread of the node's process, and return its result."""
        values = []
        thread = threads.Thread(target=lambda: values.append(call(self.servers[node])))
        thread.start_in(node.program)
        thread.join()
        return values[0]

    def cost_of(self, act: Callable[[], object], *, may_poll: bool) -> Cost:
        """Return the log cost of ``act()``. Unless ``may_poll``, no client thread may sleep."""
        log, commands, commits_until = self._core.log, [], {}
        append, sleep, sleepers = log.append, time.sleep, []

        def counting_append(entries: Sequence[Entry]) -> None:
            earlier_count = commits_until.get(log.commit_index, 0)
            commits_until.update({entry.index: earlier_count + 1 for entry in entries})
            commands.extend(entry for entry in entries if entry.kind is EntryKind.COMMAND)
            append(entries)

        def noting_sleep(duration_s: float) -> None:
            if duration_s and threading.current_thread().name.startswith("client-"):
                sleepers.append(sys._getframe(1).f_globals["__name__"])
                # Shorten the sleep, so that polling does not count as waiting for a timer.
                duration_s = min(duration_s, QUIET_S)
            sleep(duration_s)

        self._await_requests()
        with patch.object(log, "append", counting_append), patch("time.sleep", noting_sleep):
            with instantly("the client"):
                act()
            self._await_requests()
        assert may_poll or not sleepers, f"a client's thread sleeps in {sleepers}"
        return Cost(len(commands), max(commits_until.values(), default=0))
