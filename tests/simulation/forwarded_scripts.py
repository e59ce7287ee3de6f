"""Simulated histories in which clients send scripts to any server.

    python -m tests.simulation.forwarded_scripts --seed 0 --count 100

The forwarder, the receiver, the scheduler's decisions, the request tracker and the store are the
node's own. A stand-in takes the place of the script worker: its one script appends a token to a
list, or by chance only reads the list's length. Half of the clusters begin at the level of 0.8.0,
where requests go through the log, and are upgraded one server at a time.

Rule 1: a token is in the list once if its client got a position, never after a definite error or a
read, and at most once if the outcome is unknown.
Rule 2: each request ends once, unless its server crashes.
Rule 3: app messages are lost, repeated and late like all others, and some come again much later.
Rule 4: once the faults have ended, scripts write again.
"""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import patch

from kvstore.access.users import default_user
from kvstore.errors import KVError
from kvstore.protocol.replies import Argv, EncodedReply
from kvstore.scripts import forward_by_log, scheduler
from kvstore.scripts.forward_encoding import WAIT_S_MAX
from kvstore.scripts.forwarded import ScriptForwarder
from kvstore.scripts.scheduler import ScriptScheduler
from kvstore.scripts.script_batch import BatchEncoder, ScriptBatch
from kvstore.scripts.script_cache import sha_of
from kvstore.scripts.script_request import Outcome, ScriptRequest
from kvstore.state.entry_payload import NO_ENVELOPE, Write, decode_argvs, encode_batch
from kvstore.state.local.apply_observers import AppliedChanges
from kvstore.state.store import KeyValueStore, Result
from kvstore.state.transactions import ReadVersion
from kvstore.version import FORWARDING_LEVEL, PROGRAM, SCRIPT_MESSAGES_LEVEL
from raft.core.entries import Entry
from raft.core.errors import AskAgainError, OutcomeUnknownError, RaftError
from raft.core.membership import MemberId, Membership
from raft.requests.pending import PendingRequest
from raft.requests.tracker import WritableLeader
from tests.simulation import cluster as cluster_module
from tests.simulation.cluster import SimServer
from tests.simulation.health import short_times
from tests.simulation.history import REST_TIMEOUTS, History
from tests.simulation.invariants import Invariants, ObservedServer, ViolationError
from tests.simulation.service import Service
from tests.simulation.world import CALM, TICK_MS
from tests.support.states import read_one

LEVELS = ((PROGRAM.level, PROGRAM.level), (SCRIPT_MESSAGES_LEVEL - 1, PROGRAM.level))
STORM_STEPS = 2500
CLIENTS = 4
LEADER_CHANGES = 10
TICK_S = TICK_MS / 1000
LIST = b"script-log"
CODE = b"the script"
REPLAY_TICKS_MAX = 100


@dataclass(eq=False)
class Call:
    """One attempt of a client."""

    token: bytes
    server: SimServer
    length_min: int  # of the list, by what clients had been told when it began
    fate: str = ""  # "written", "read", "refused" or "unknown"; "" while it waits
    number: int = 0  # the reply


class SimNode:
    """A simulated server as the script modules see a ``RaftNode``, its peers and its state machine."""

    def __init__(self, history: ScriptHistory, server: SimServer) -> None:
        self._history, self._server, self._tracker = history, server, server.callers.node
        self.boot_id = f"{server.callers.boot:016x}"
        self.identity = SimpleNamespace(member_id=server.name)
        self.clock = SimpleNamespace(now_s=lambda: history.now * TICK_S)
        self.cluster_clock = server.cluster_clock
        self.internal = self
        self.loop = SimpleNamespace(wake=lambda: None)
        self.lock = nullcontext()
        self.local = SimpleNamespace(has_blocked_clients=False)
        self.peers = self
        self.disk_space_alarm = ""
        self.hold_back_when = self.add_observer = lambda _: None

    @property
    def store(self) -> KeyValueStore:
        return self._server.store

    @property
    def term(self) -> int:
        return self._server.core.term

    @property
    def is_leader(self) -> bool:
        return self._server.core.is_serving_leader

    @property
    def membership(self) -> Membership:
        return self._server.core.membership

    def writable_leader(self) -> WritableLeader | None:
        return self._tracker.writable_leader()

    def request_deadline_s(self) -> float:
        return self._tracker.deadline_s() * TICK_S

    def call_soon(self, call: Callable[[], object]) -> None:
        self.call_later(0, call)

    def call_later(self, ticks: float, call: Callable[[], object]) -> None:
        """Make a call on this server, unless it has ended by then."""

        def step(server: SimServer) -> None:
            call()
            self._history.after_step(server)

        self._history.later(ticks, self._server, step)

    def expect_commits(self) -> None:
        """Nothing here depends on how soon a commit is announced."""

    def has_backlog(self, member_id: MemberId) -> bool:
        return False

    def send(self, member_id: MemberId, data: bytes, *, level: int) -> bool:
        self._history.send_app_message(self._server.name, member_id, data)
        return True

    def propose_later(
        self, commands: Sequence[bytes], on_done: Callable[[PendingRequest], None], **options: Any
    ) -> None:
        def end(pending: PendingRequest) -> None:
            pending.results = [results for _, results in pending.results]  # without their index
            on_done(pending)

        pending = PendingRequest(self.term, self._tracker.deadline_s(), end, commands)
        for name, value in options.items():
            setattr(pending, name, value)
        self._history.ledger.on_written(commands)
        self._tracker.write(pending)

    def propose_writes(
        self, writes: Sequence[Write], on_done: Callable[[PendingRequest], None]
    ) -> None:
        level = self.store.cluster_level.level
        self._server.callers.propose(lambda now_ms: [encode_batch(now_ms, writes, level)], on_done)

    def read_later(self, on_done: Callable[[PendingRequest], None], **options: Any) -> None:
        self._tracker.read(PendingRequest(self.term, self._tracker.deadline_s(), on_done))

    def check_leading(self) -> None:
        self._tracker.check_leading()

    @property
    def has_applied_log(self) -> bool:
        return self._server.applied_index == self._server.core.log.last_index


class SimScheduler(ScriptScheduler):
    """The node's scheduler without its thread and its worker. A batch takes its time, or stalls."""

    def __init__(self, history: ScriptHistory, node: SimNode, observer: Any) -> None:
        unused = cast(Any, None)
        super().__init__(
            cast(Any, node),
            cast(Any, node),
            unused,
            lambda writes: writes,
            unused,
            lambda: True,
            unused,
            unused,
            observer,
            unused,
            "",
        )
        self._history, self._sim_node = history, node
        self._is_running = False

    def step(self) -> None:
        """Run the next batch, if there is one and the log is applied."""
        node = self._sim_node
        if self._is_running or not (self._queue or self._reruns):
            return
        if node.is_leader and not node.has_applied_log:
            return
        if self._committing is None or self._committing.is_set():
            self._execute_batch(cast(Any, self._next_task()))

    def _ensure_worker(self) -> Any:
        return None

    def _run_in_worker(self, worker: Any, requests: Any, speculation: Any = None) -> ScriptBatch:
        history, node = self._history, self._sim_node
        node.check_leading()
        store = node.store
        now_ms = max(node.cluster_clock.now_ms(), store.last_stamp_ms)
        batch = ScriptBatch(requests, ReadVersion(store.revision, now_ms), node.term, 0.0)
        if history.chance(0.05):
            self.cache.clear()
            history.counts["scripts evicted"] += 1
        if BatchEncoder(requests).scripts != {sha_of(CODE): CODE}:
            history.invariants.require(all(each.is_logged for each in requests), "no code")
        length = cast(int, read_one(store, [b"LLEN", LIST], now_ms))
        for request in requests:
            ((_, argv),) = request.commands
            writes = not history.chance(0.3)
            length += writes
            batch.replies.append([EncodedReply(b":%d\r\n" % (length if writes else -length))])
            batch.writes.append([(NO_ENVELOPE, [b"RPUSH", LIST, argv[3]])] * writes)
            batch.messages.append([])
        return batch

    def _after_batch(self, batch: ScriptBatch) -> None:
        def finish() -> None:
            self._is_running = False
            counts["batches that outlast their term"] += batch.term != self._sim_node.term
            ScriptScheduler._after_batch(self, batch)

        self._is_running, counts = True, self._history.counts
        self._sim_node.call_later(self._history.batch_ticks(), finish)

    def _rerun_batch(self, batch: ScriptBatch) -> None:
        self._history.counts["conflicts"] += 1
        super()._rerun_batch(batch)


class SimScripts:
    """The script modules of one run of a server."""

    def __init__(self, history: ScriptHistory, server: SimServer) -> None:
        ignore = cast(Any, lambda *_: None)
        observer = SimpleNamespace(wants_argv=False, record_calls=ignore, record_latency=ignore)
        self.store = server.store  # until a snapshot replaces it
        self.node = node = SimNode(history, server)
        self.scheduler = SimScheduler(history, node, observer)
        self.forwarder = ScriptForwarder(
            cast(Any, node),
            cast(Any, node),
            self.scheduler.cache,
            propose=node.propose_writes,
            submit=self.scheduler.submit,
            kill=ignore,
            script_s_max=lambda: 5.0,
            find_user=lambda _: default_user(),
            observer=cast(Any, observer),
        )


class ScriptService(Service):
    """Tells the forwarders what is applied, as ``StoreMachine`` does."""

    _cluster: ScriptHistory

    def on_applied(self, server: SimServer, entry: Entry, results: Sequence[Result]) -> None:
        changes = server.store.local.take_changes()
        changes.term = entry.term
        self._cluster.scripts[server.name].forwarder.on_applied(changes)
        super().on_applied(server, entry, results)

    def on_restored(self, server: SimServer) -> None:
        scripts = self._cluster.scripts[server.name]
        if scripts.store is not server.store:
            scripts.store = server.store
            scripts.forwarder.on_applied(AppliedChanges(is_snapshot=True))
        super().on_restored(server)


class ScriptInvariants(Invariants):
    def after_command(self, server: ObservedServer, argv: Argv, result: Result) -> None:
        if argv[0] != b"EXEC":  # a batch of scripts makes any number of revisions
            super().after_command(server, argv, result)


class ScriptHistory(History):
    """A storm, a series of leader changes, and a calm, while clients send scripts."""

    def __init__(self, seed: int, trace: Callable[[str], None] | None = None) -> None:
        super().__init__(seed, trace)
        # Entries of scripts are longer than the others here, and most need no chunks.
        limits = {"chunk_threshold_bytes": self.rng.choice((300, 10_000)), "chunk_bytes": 200}
        self.config = replace(self.config, append_bytes_max=1000, **limits)
        self.service = ScriptService(self)
        self.invariants = ScriptInvariants(self, self.names)
        self.scripts: dict[MemberId, SimScripts] = {}
        self._stall_chance = self.rng.choice((0, 0.05, 0.2))
        self._stalls_until = 0.0  # no batch ends before
        self._calls: list[Call] = []
        self._length_seen = 0
        self._are_stopped = False

    def run(self, steps: int = STORM_STEPS) -> Counter[str]:
        for name in self.names:
            self.start_server(name)
        self.faults.start()
        self.members.start()
        self.pipelines.start(self.rng.choice((0, 1)), 10)  # their writes cause conflicts
        for _ in range(CLIENTS):
            self._call_later()
        self.run_steps(steps)
        self.is_over = True
        self.pipelines.stop()
        self._calm_down()
        self.fault_rates = CALM._replace(drop=0.05, duplicate=0.2, slow=0.1, slow_ticks=4, late=0.2)
        for _ in range(LEADER_CHANGES):
            self.run_until(self.now + self.rng.uniform(5, 25))
            self.faults.change_leader()
        self._calm_down()
        self._await_leader(max(0, self.last_arrival - self.now))
        self._await_write()
        self._are_stopped = True
        self._await_calls()
        self.run_until(self.now + REPLAY_TICKS_MAX)
        self._settle()
        self._outlast_terms()
        self._check_tokens()
        return self.counts

    def _outlast_terms(self) -> None:
        """A primary hands over while it runs a script, and may lead again when the script ends.

        Nothing else is written meanwhile, so no conflict keeps the script's entry from taking effect.
        """
        (leader,) = self.leaders()
        others = sorted({*leader.core.membership.full.voters} - {leader.name})
        if not others:
            return
        timeout_ticks = self.config.election_ticks_max
        self._stalls_until = self.now + 4 * timeout_ticks
        self._call_at(self.servers[others[0]])
        for name in (others[-1], leader.name)[: self.rng.choice((1, 2, 2))]:
            self.run_until(self.now + timeout_ticks)
            for each in self.leaders():
                with suppress(RaftError):
                    each.core.transfer_leadership_to(name)
                self.after_step(each)
        self.run_until(self._stalls_until + timeout_ticks)
        self._await_calls()
        self._settle()

    def _await_write(self) -> None:
        before = self.counts["scripts: written"]

        def has_written() -> bool:
            return self.counts["scripts: written"] > before

        self._wait(REST_TIMEOUTS, has_written, "no script writes", 2 * WAIT_S_MAX / TICK_S)

    def _await_calls(self) -> None:
        def have_ended() -> bool:
            return all(call.fate for call in self._calls)

        self._wait(REST_TIMEOUTS, have_ended, "a script never ends", 2 * WAIT_S_MAX / TICK_S)

    def batch_ticks(self) -> float:
        """Draw how long a batch of scripts runs."""
        ticks = self.rng.uniform(0, 30 if self.chance(self._stall_chance) else 0.2)
        return max(ticks, self._stalls_until - self.now)

    # ---- Servers ----

    def start_server(self, name: MemberId) -> None:
        super().start_server(name)
        self.scripts[name] = SimScripts(self, self.servers[name])
        self._cron(self.scripts[name])

    def _cron(self, scripts: SimScripts) -> None:
        scripts.forwarder.cron()
        scripts.node.call_later(1, partial(self._cron, scripts))

    def after_step(self, server: SimServer) -> None:
        super().after_step(server)
        if (scripts := self.scripts.get(server.name)) and scripts.store is server.store:
            scripts.scheduler.step()

    def send_app_message(self, sender: MemberId, to: MemberId, data: bytes) -> None:
        if self.is_lost(sender, to):
            self.counts["app messages lost"] += 1
            return
        self.at(self.delay(), self._deliver_app_message, to, data)
        if self.chance(self.fault_rates.duplicate):
            self.counts["app messages repeated"] += 1
            ticks = self.rng.choice((self.delay(), self.rng.uniform(0, REPLAY_TICKS_MAX)))
            self.at(ticks, self._deliver_app_message, to, data)

    def _deliver_app_message(self, to: MemberId, data: bytes) -> None:
        if to in self.servers:
            scripts, (_, [(kind, *args)]) = self.scripts[to], decode_argvs(data)
            scripts.node.call_soon(partial(scripts.forwarder.message_handlers[kind], *args))

    # ---- Clients ----

    def _call_later(self) -> None:
        if not self._are_stopped:
            self.at(self.pause(2), self._call)

    def _call(self) -> None:
        servers = [each for each in self.servers.values() if not each.core.is_witness]
        if servers := [each for each in servers if each.asleep_until <= self.now]:
            self._call_at(self.rng.choice(servers))
        else:
            self._call_later()

    def _call_at(self, server: SimServer) -> None:
        level = server.store.cluster_level.level
        if level < FORWARDING_LEVEL:  # it has yet to apply its log
            self._call_later()
            return
        call = Call(b"s%d" % next(self.numbers), server, self._length_seen)
        self._calls.append(call)
        scripts = self.scripts[server.name]
        has_code = scripts.scheduler.cache.get_local(sha_of(CODE)) and self.chance(0.8)
        script = [b"EVALSHA", sha_of(CODE)] if has_code else [b"EVAL", CODE]
        request = ScriptRequest(
            [(NO_ENVELOPE, [*script, b"0", call.token])],
            default_user(),
            2,
            {},
            partial(self._on_done, call),
            "",
            b"",
            began_s=0.0,
        )
        self.counts["logged" if level < SCRIPT_MESSAGES_LEVEL else "sent by message"] += 1
        scripts.forwarder.forward([request])
        self.after_step(server)

    def _on_done(self, call: Call, outcome: Outcome, index: int) -> None:
        self.invariants.require(not call.fate, f"{call} ends once more: {outcome!r}")
        if isinstance(outcome, OutcomeUnknownError):
            call.fate = "unknown"
        elif isinstance(outcome, RaftError | KVError):
            call.fate = "refused"
            self.counts["asked again"] += isinstance(outcome, AskAgainError)
        else:
            (reply,) = cast(Sequence[EncodedReply], outcome)
            number = int(reply.data[1:])
            call.fate, call.number = "written" if number > 0 else "read", abs(number)
            self.invariants.require(call.number >= call.length_min, f"{call} saw an old state")
            self._length_seen = max(self._length_seen, call.number)
        self.counts[f"scripts: {call.fate}"] += 1
        self.add_trace(f"{call.token.decode()} at {call.server.name} ends: {outcome!r}")
        self._call_later()

    def crash(self, server: SimServer) -> None:
        super().crash(server)
        self._end_calls_at(server)

    def retire(self, server: SimServer) -> None:
        super().retire(server)
        self._end_calls_at(server)

    def _end_calls_at(self, server: SimServer) -> None:
        for call in self._calls:
            if call.server is server and not call.fate:
                call.fate = "unknown"
                self._call_later()

    def _check_tokens(self) -> None:
        (leader,) = self.leaders()
        argv = [b"LRANGE", LIST, b"0", b"-1"]
        tokens = [*cast(Any, read_one(leader.store, argv, leader.store.last_stamp_ms))]
        counts = Counter(tokens)
        for call in self._calls:
            allowed = {"written": (1,), "unknown": (0, 1)}.get(call.fate, (0,))
            text = f"{call.token!r} ended as {call.fate}, and ran {counts[call.token]} times"
            self.invariants.require(counts[call.token] in allowed, text)
            if call.fate == "written":
                is_right = tokens.index(call.token) + 1 == call.number
                self.invariants.require(is_right, f"{call.token!r} is not number {call.number}")


def _raise_logged(text: str, *, exc_info: Exception) -> None:
    raise exc_info


def run(seed: int, trace: Callable[[str], None] | None = None) -> Counter[str]:
    """Run one history, and return how often each kind of thing happened. Raises ViolationError."""
    with patch.object(cluster_module, "LEVELS", LEVELS):
        history = ScriptHistory(seed, trace)
    names = SimpleNamespace(token_bytes=lambda size: b"%0*d" % (size, next(history.numbers)))
    try:
        with (
            short_times(),
            patch.object(forward_by_log, "secrets", names),
            patch.object(scheduler.log, "error", _raise_logged),  # it would only log its bugs
        ):
            return history.run()
    except Exception as error:  # whatever a node would die of
        replay = f"replay: python -m tests.simulation.forwarded_scripts --seed {seed}"
        text = f"seed={seed} time={history.now:.2f}: {type(error).__name__} {error}"
        raise ViolationError(f"{text}\n{replay}") from error


def main() -> None:
    """Print one history, or the sums of many."""
    parser = argparse.ArgumentParser(description="Forwarded scripts in a simulated cluster.")
    parser.add_argument("--seed", type=int, required=True, help="the history, or the first one")
    parser.add_argument("--count", type=int, help="run that many, and print only sums")
    args = parser.parse_args()
    trace = cast(Any, lambda line: sys.stdout.write(line + "\n")) if args.count is None else None
    happened: Counter[str] = Counter()
    for seed in range(args.seed, args.seed + (args.count or 1)):
        happened += run(seed, trace)
    sys.stdout.writelines(f"{times:8d} {what}\n" for what, times in sorted(happened.items()))


if __name__ == "__main__":
    main()
