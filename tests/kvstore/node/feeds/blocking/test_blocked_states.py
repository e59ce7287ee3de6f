"""Blocked clients make only legal state transitions under random sequences of events."""

import random
from collections import Counter, deque
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from kvstore.errors import ForbiddenError, KVError, StaleAdmissionError
from kvstore.node.feeds.blocking.blocked_client import BlockedClient
from kvstore.node.feeds.blocking.blocked_clients import BlockedClients
from kvstore.node.feeds.blocking.blocked_states import NEW, TRANSITIONS
from kvstore.node.feeds.blocking.pop_acks import PopAcks
from kvstore.node.persistence.state_db import StateDb
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.protocol.replies import NULL_ARRAY
from kvstore.store.state.entry_payload import NO_ENVELOPE, Write, encode_payload
from kvstore.store.state.store import Result
from kvstore.version import PROGRAM
from raft.core.entries import Entry, EntryKind
from raft.core.errors import AskAgainError, NoLeaderError, OutcomeUnknownError, RaftError
from raft.requests.pending import PendingRequest
from tests.raft.support.clock import ManualLoop, SteppedClock
from tests.support.in_process.prompt_node import agree_on
from tests.support.states import NOW, read_made, write_lines

SEEDS, STEPS = 40, 600
COMMANDS = (
    *("BLPOP a {s}", "BLPOP b a {s}", "BLMOVE a b LEFT RIGHT {s}", "BRPOP b {s}"),
    *("XREAD BLOCK {ms} STREAMS s $", "XREADGROUP GROUP g c BLOCK {ms} STREAMS s >"),
)
OnDone = Callable[[PendingRequest], None]


class Node:
    """A fake Raft node. Requests finish in order, when and how the test decides."""

    boot_id, has_caught_up = "boot", True

    def __init__(self, machine: StoreMachine, rng: random.Random) -> None:
        self.machine, self.clock, self.rng = machine, machine.clock, rng
        self.identity = SimpleNamespace(member_id="m")
        self.membership = SimpleNamespace(has_quorum=lambda members: "m" in members)
        self.cluster_clock = SimpleNamespace(now_ms=lambda: NOW)
        self.loop = ManualLoop(self.clock)
        self.is_leader = self.has_leader = True
        self.requests = deque[tuple[Sequence[Write], OnDone]]()

    def call_soon(self, call: Callable[[], object]) -> None:
        self.loop.call_at(0, call)

    def status(self) -> SimpleNamespace:
        return SimpleNamespace(members=())

    def propose(self, writes: Sequence[Write], on_done: OnDone, *admission: object) -> None:
        if not self.has_leader:
            raise NoLeaderError
        self.requests.append((writes, on_done))

    def read_later(self, on_done: OnDone, **options: bool) -> None:
        self.propose((), on_done)

    def end_request(self, error: RaftError | None = None, *, is_stale: bool = False) -> None:
        if not self.requests:
            return
        writes, on_done = self.requests.popleft()
        pending = PendingRequest(1, 0.0, on_done)
        pending.error = error
        is_unknown = isinstance(error, OutcomeUnknownError)
        if is_stale and writes and writes[0][1][0] == b"DELIVER":
            pending.results = [[(StaleAdmissionError(), 0)] * len(writes)]
        elif error is None or (is_unknown and self.rng.random() < 0.5):
            for _, argv in writes:
                index, payload = self.machine.store.applied_index + 1, encode_payload(NOW, argv)
                pending.results += self.machine.apply([Entry(index, 1, EntryKind.COMMAND, payload)])
        pending.finish()


class Run:
    """One node's blocked clients, with a method for each event that can affect them."""

    def __init__(self, machine: StoreMachine, seed: int) -> None:
        self.rng = random.Random(seed)
        self.node = node = Node(machine, self.rng)
        self.pause = SimpleNamespace(pauses_writes=False, pauses_all=False)
        parts = {"propose": node.propose, "defer_if_closed": lambda _: False}
        self.acks = PopAcks(node, machine, owner_timeout_s=5.0, **parts)
        self.clients = BlockedClients(
            node,
            machine,
            pop_acks=self.acks,
            forward_to_leader=lambda: True,
            pause=self.pause,
            tracking=Mock(),
            **parts,
        )
        self.started: list[BlockedClient] = []
        self.answered = Counter[int]()  # the number of replies, by index in ``started``
        self.pushed: list[bytes] = []
        self.popped: list[bytes] = []

    def block(self) -> None:
        ms = self.rng.choice((0, 10, 100))
        argv = self.rng.choice(COMMANDS).format(ms=ms, s=ms / 1000).encode().split()
        client = BlockedClient(
            argv,
            0,
            lambda: ForbiddenError("no") if self.rng.random() < 0.02 else None,
            lambda: None,
            partial(self.on_done, len(self.started)),
            None,
            began_s=self.node.clock.now_s(),
            may_half_close=len(self.started) % 2 == 0,
        )
        self.started.append(client)
        self.clients.block(client)

    def on_done(self, number: int, result: Result | None, index: int) -> None:
        self.answered[number] += 1
        client = self.started[number]
        if client.delivery is not None:
            self.acks.ack(client.delivery)
            if client.argv[0] != b"BLMOVE":
                self.popped.append(result[0][1])

    def push(self) -> None:
        element, key = b"%d" % self.rng.getrandbits(60), self.rng.choice((b"a", b"b", b"s"))
        argv = [b"XADD", key, b"*", b"f", b"v"] if key == b"s" else [b"RPUSH", key, element]

        def on_done(pending: PendingRequest) -> None:
            if pending.results and key != b"s":
                self.pushed.append(element)

        self.node.requests.append(([(NO_ENVELOPE, argv)], on_done))
        if self.rng.random() < 0.5:  # Half of the pushes come from a client of this node.
            self.clients.start_early_pops([[(0, argv)]])

    def pop_elsewhere(self) -> None:
        def on_done(pending: PendingRequest) -> None:
            self.popped += [reply for ((reply, _),) in pending.results if reply]

        pop = [b"LPOP", self.rng.choice((b"a", b"b"))]
        self.node.requests.appendleft(([(NO_ENVELOPE, pop)], on_done))

    def cancel(self) -> None:
        """Simulate CLIENT UNBLOCK or a disconnect, which may come twice or after the reply."""
        if self.started:
            result = self.rng.choice((None, (NULL_ARRAY, 0), (KVError("unblocked"), 0)))
            self.clients.unblock(self.rng.choice(self.started[-4:]), result)

    def change_pause(self) -> None:
        self.pause.pauses_writes = self.rng.random() < 0.3
        self.pause.pauses_all = self.pause.pauses_writes and self.rng.random() < 0.3

    def fail_over(self) -> None:
        self.node.has_leader = self.rng.random() < 0.8
        self.node.is_leader = self.node.has_leader and self.rng.random() < 0.5

    def fail_request(self) -> None:
        errors = AskAgainError(), NoLeaderError(), OutcomeUnknownError("lost")
        self.node.end_request(self.rng.choice(errors))

    def run(self) -> None:
        node = self.node
        node.loop.steps = self.clients.step, self.acks.step
        weights = {
            node.loop.iterate: 33,
            node.end_request: 20,
            self.block: 8,
            self.push: 6,
            self.cancel: 4,
            self.fail_request: 4,
            partial(node.clock.skip, 0.03): 6,
            self.acks.cron: 3,
            self.pop_elsewhere: 2,
            self.change_pause: 2,
            self.fail_over: 2,
            partial(node.end_request, is_stale=True): 1,
            partial(node.clock.skip, 10.0): 0.3,
        }
        for step in self.rng.choices([*weights], [*weights.values()], k=STEPS):
            step()

    def settle(self) -> None:
        """End all faults, and let everything in flight finish."""
        self.node.has_leader = True
        self.pause.pauses_writes = self.pause.pauses_all = False
        for _ in range(30):
            self.node.clock.skip(0.1)
            for step in (self.node.loop.iterate, self.acks.cron):
                step()
            while self.node.requests:
                self.node.end_request()


def check_run(directory: Path, seed: int) -> None:
    with closing(StateDb(directory)) as db:
        machine = StoreMachine(db, SteppedClock())
        store = machine.store
        agree_on(store, PROGRAM.level)
        write_lines(store, "XGROUP CREATE s g $ MKSTREAM")
        run = Run(machine, seed)

        run.run()
        run.settle()

        left = {key: read_made(store, [b"LRANGE", key, b"0", b"-1"], NOW) for key in (b"a", b"b")}
        assert not any(left.get(key) for key in machine.local.awaited[0]), "a client is not served"
        assert not store.deliveries
        assert sorted([*run.popped, *left[b"a"], *left[b"b"]]) == sorted(run.pushed)
        waiting = [each for n, each in enumerate(run.started) if not run.answered[n]]
        assert all(each.deadline_s is None for each in waiting)

        for client in waiting:
            run.clients.unblock(client)
        run.node.loop.iterate()

        assert run.answered == dict.fromkeys(range(len(run.started)), 1)
        assert not (run.clients.count or run.clients.has_pops_in_flight or machine.local.awaited[0])


@pytest.mark.slow
def test_each_blocked_client_finishes_exactly_once_under_random_events(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen, transition = set(), BlockedClient.transition

    def record(client: BlockedClient, event: str) -> None:
        seen.add((event, client.state))
        transition(client, event)

    monkeypatch.setattr(BlockedClient, "transition", record)

    for seed in range(SEEDS):
        (directory := tmp_path / str(seed)).mkdir()
        try:
            check_run(directory, seed)
        except AssertionError as error:
            error.add_note(f"seed={seed}")
            raise

    assert seen == {(event, state) for event, states in TRANSITIONS.items() for state in states}


def test_illegal_state_transition_of_a_blocked_client_raises() -> None:
    client = BlockedClient([b"BLPOP", b"q", b"0"], 0, Mock(), Mock(), Mock(), None, began_s=0.0)

    with pytest.raises(AssertionError, match="pop_applied in state NEW"):
        client.transition("pop_applied")

    assert client.state is NEW
