"""Runs real Raft cores in simulated time, with the default timeouts and with network delays.

There are no threads, sockets or real clocks. Server a is the leader at the start. A test injects
faults by changing the public fields of ``TimedCluster``.
"""

import heapq
from collections.abc import Callable, Iterable
from dataclasses import replace
from itertools import count
from random import Random
from typing import Any

from raft.core.config import NodeConfig
from raft.core.consensus import RaftCore
from raft.core.failure_detector import PING_TICKS, LocalHealth
from raft.core.membership import MemberId
from raft.core.messages import AppendEntries, Message, Ping, TimeoutNow
from raft.core.ready import Ready
from tests.raft.support.raft_servers import SimDisk, member, membership


class TimedCluster:
    """Raft cores with one-letter names. This class does the work of their drivers."""

    def __init__(
        self,
        voters: str = "abc",
        *,
        learners: str = "",
        witness: str = "",
        clients: str = "b",
        delay_ms: int = 1,
        seed: int = 0,
        **settings: Any,
    ) -> None:
        """``settings`` go to ``RaftConfig``."""
        config = replace(NodeConfig().in_ticks(), **settings)
        members = membership(voters, witness=witness)
        for name in learners:
            members = members.with_member(member(name, voter=False, stays_learner=True))
        self.cores = {
            name: SimDisk(members, is_witness=name == witness).start(name, config, Random(each))
            for each, name in enumerate(voters + learners, 100 * seed)
        }
        self.clients = clients  # the servers that have pending client requests
        self.has_writes = False  # if True, the leader appends an entry at each step
        self.pipelines = True
        self.local = {name: LocalHealth() for name in self.cores}
        self.cuts: set[tuple[MemberId, MemberId]] = set()  # (sender, receiver) of each cut link
        self.slow_ms: dict[MemberId, int] = {}  # extra delay of messages from or to a server
        self.frozen = ""  # servers that are suspended, as by SIGSTOP; their messages queue up
        self.hung_disks = ""
        self.events: list[str] = []  # the log lines of all cores
        self.pings: list[Ping] = []  # every ping sent so far
        self.now_ms = 0
        self._delay_ms, self._tick_ms = delay_ms, config.tick_ms
        self._in_flight: list[tuple[int, int, Message]] = []
        self._order = count()
        self._unread: list[Message] = []
        self._owed_ticks = dict.fromkeys(self.cores, 0)
        self._unsynced: dict[MemberId, Ready] = {}
        self["a"].step(TimeoutNow("b", "a", 0))
        self.run(2)
        assert (self.leader, self.term) == ("a", 1)

    def __getitem__(self, name: MemberId) -> RaftCore:
        return self.cores[name]

    @property
    def leader(self) -> MemberId | None:
        """The server that serves as the leader of the highest term, if any."""
        leaders = (core for core in self.cores.values() if core.is_serving_leader)
        return next((core.member_id for core in leaders if core.term == self.term), None)

    @property
    def term(self) -> int:
        """The highest term of any server."""
        return max(core.term for core in self.cores.values())

    @property
    def is_undisturbed(self) -> bool:
        """Whether server a has always led, and no server has tried to replace it."""
        return (self.leader, self.term, self.events) == ("a", 1, [])

    # ---- Faults ----

    def cut(self, name: MemberId, others: Iterable[MemberId] = ()) -> None:
        """Drop all messages between this server and ``others`` (by default, all servers)."""
        for other in others or self.cores:
            self.cuts |= {(name, other), (other, name)}

    def report(self, name: MemberId, **health: Any) -> None:
        """Change fields of the ``LocalHealth`` that this server's detector gets."""
        self.local[name] = self.local[name]._replace(**health)

    def freeze(self, names: str, seconds: float) -> None:
        """Suspend these servers, run the cluster for ``seconds``, and resume them."""
        self.frozen = names
        self.run(seconds)
        self.frozen = ""

    # ---- Time ----

    def run(self, seconds: float) -> None:
        """Run the cluster for this much simulated time."""
        end_ms = self.now_ms + 1000 * seconds
        while self.now_ms < end_ms:
            self._step()

    def skip(self, seconds: int) -> None:
        """Jump the clock forward without ticking the servers, which is faster than ``run``."""
        self._deliver_until(self.now_ms + 1000 * seconds)

    def seconds_until(self, condition: Callable[[], bool]) -> float:
        """Let time pass until ``condition`` holds. Fails after 20 s."""
        began_ms = self.now_ms
        while not condition():
            assert self.now_ms - began_ms < 20_000, f"not reached; events: {self.events}"
            self._step()
        return (self.now_ms - began_ms) / 1000

    def seconds_until_replaced(self) -> float:
        """Let time pass until another server leads."""
        old = self.leader
        return self.seconds_until(lambda: self.leader not in (None, old))

    def _step(self) -> None:
        # Like a real node's timer, tick in batches, except during elections and transfers.
        is_led = all(c.leader_id and not c.leadership.transferee for c in self.cores.values())
        ticks = PING_TICKS if is_led else 1
        self._deliver_until(self.now_ms + ticks * self._tick_ms)
        for name, core in self.cores.items():
            self._owed_ticks[name] += ticks
            if name not in self.frozen:
                self._tick(core, self._owed_ticks[name])
                self._owed_ticks[name] = 0
        unread, self._unread = self._unread, []
        for message in unread:
            self._deliver(message)

    def _tick(self, core: RaftCore, ticks: int) -> None:
        name = core.member_id
        if core.is_serving_leader or not core.is_writing:
            for _ in range(ticks):
                core.tick()
        local = self.local[name]._replace(has_requests=name in self.clients)
        core.monitor(ticks, self.now_ms, local)
        if self.has_writes and core.is_serving_leader and core.leadership.transferee is None:
            core.propose([b"write"])
        core.check_invariants()
        self.flush(core)

    # ---- Disks and links ----

    def flush(self, core: RaftCore) -> None:
        """Do the core's pending disk writes and sends, as the driver does after each call."""
        name = core.member_id
        self._send(core.take_immediate_messages())
        while ready := self._unsynced.pop(name, None) or core.ready():
            if name in self.hung_disks and (ready.entries or ready.hard_state):
                self._unsynced[name] = ready
                break
            core.advance(ready)
            self._send(ready.messages)
        for follower in core.leadership.progress:
            due = core.leadership.next_append_for_follower(follower, is_late=self.pipelines)
            if isinstance(due, AppendEntries):
                self._send([due])
        self.events += core.take_log_events()

    def _send(self, messages: Iterable[Message]) -> None:
        for message in messages:
            if isinstance(message, Ping):
                self.pings.append(message)
            link = message.sender, message.to
            if link not in self.cuts:
                delay_ms = self._delay_ms + max(self.slow_ms.get(name, 0) for name in link)
                arrival = self.now_ms + delay_ms, next(self._order), message
                heapq.heappush(self._in_flight, arrival)

    def _deliver_until(self, end_ms: int) -> None:
        while self._in_flight and self._in_flight[0][0] <= end_ms:
            self.now_ms, _, message = heapq.heappop(self._in_flight)
            self._deliver(message)
        self.now_ms = end_ms

    def _deliver(self, message: Message) -> None:
        core = self[message.to]
        if message.to in self.frozen:
            self._unread.append(message)
            return
        if not isinstance(message, Ping):
            core.step(message)
        else:
            core.on_ping(message, self.now_ms)
        self.flush(core)
