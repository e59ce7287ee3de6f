"""Clients that send batches with ``ONCE``, and resume a batch at any server when an answer is late.

The servers' side imitates ``kvstore/node/execution/resume.py``. The checks for each session are:

- Each command is executed at most once, in the order of batches and positions.
- No attempt executes anything after a later attempt has fenced it.
- A replayed reply equals the original. A command reported as not executed is never executed.

The servers have different budgets for cached replies, which must not affect their state hashes.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, NamedTuple
from unittest.mock import patch

from kvstore.protocol.batch_tag import BatchTag
from kvstore.protocol.fast_path import CRLF, parse_fast_path_sets
from kvstore.protocol.replies import Argv, Reply
from kvstore.protocol.resp import encode_reply, encode_request
from kvstore.store.state import batch_sessions
from kvstore.store.state.batch_sessions import BatchExpiredError, ResumeError
from kvstore.store.state.entry_payload import (
    NO_ENVELOPE,
    Envelope,
    Write,
    encode_batch,
    encode_set_commands,
)
from raft.core.errors import RaftError
from raft.requests.pending import PendingRequest

if TYPE_CHECKING:
    from tests.simulated.consensus.cluster import SimCluster, SimServer
    from tests.simulated.consensus.invariants import LogPosition

CLIENTS = 4
COMMANDS_MAX = 4
SETS = "SET b0 1", "SET b1 2"
COMMANDS = *SETS, "INCR b0", "INCR b1", "GET b0", "LPUSH b0 x", "DEL b0"
LATE_TICKS_MAX = 30  # The longest delay of an attempt that arrives late.
REPLIES_BYTES = 300, 10_000  # Each server gets one of these two budgets for cached replies.

CommandId = tuple[int, int, int]  # session, batch, position


class Attempt(NamedTuple):
    """The unanswered commands of a batch, as a client sends them."""

    client: BatchClient
    first: BatchTag
    commands: Sequence[Argv]

    def tag(self, offset: int) -> BatchTag:
        return self.first._replace(position=self.first.position + offset)


def _id_of(tag: BatchTag) -> CommandId:
    return tag.session, tag.batch, tag.position


class BatchClient:
    def __init__(self, clients: BatchClients, session: int) -> None:
        self._clients, self._cluster = clients, clients.cluster
        self._session, self._batch = session, 0
        self.attempt: Attempt | None = None  # The attempt whose answer this client awaits.

    def think(self) -> None:
        """Schedule the next batch after a random pause."""
        self.attempt = None
        self._cluster.at(self._cluster.pause(self._cluster.rng.choice((1, 1, 15))), self._begin)

    def _begin(self) -> None:
        cluster, rng = self._cluster, self._cluster.rng
        if self._clients.are_stopped:
            return
        stamps_ms = [server.store.last_stamp_ms for server in cluster.servers.values()]
        self._batch = max(self._batch, max(stamps_ms, default=0) * 10**6) + 1
        lines = rng.choices(rng.choice((SETS, COMMANDS, COMMANDS)), k=rng.randint(1, COMMANDS_MAX))
        first = BatchTag(self._session, self._batch, 0, 0, 0)
        self._send(Attempt(self, first, [line.encode().split() for line in lines]))

    def _send(self, attempt: Attempt) -> None:
        cluster, self.attempt = self._cluster, attempt
        ticks = cluster.rng.uniform(0, LATE_TICKS_MAX) if cluster.chance(0.2) else cluster.delay()
        cluster.at(ticks, self._clients.serve, attempt)
        timeout_ticks = cluster.rng.choice((2, 10, 2 * cluster.config.election_ticks_max))
        # Near the end, wait longer. Otherwise retries may come faster than a slow cluster commits.
        if self._clients.are_stopped:
            timeout_ticks = 10 * cluster.config.election_ticks_max
        cluster.at(timeout_ticks, self.resume, attempt)

    def resume(self, attempt: Attempt, answered_count: int = 0) -> None:
        if attempt is self.attempt:
            first = attempt.tag(answered_count)._replace(attempt=attempt.first.attempt + 1)
            self._send(Attempt(self, first, attempt.commands[answered_count:]))

    def on_answer(self, attempt: Attempt, count: int, *, is_expired: bool = False) -> None:
        """Handle ``count`` replies. Resend the other commands, unless the batch has expired."""
        if attempt is not self.attempt:
            return
        if is_expired or count == len(attempt.commands):
            self._cluster.counts["batches: ended"] += 1
            self.think()
        else:
            self.resume(attempt, count)


class BatchClients:
    """Runs the clients that send ``ONCE`` batches, plays the servers' side, and checks the replies."""

    def __init__(self, cluster: SimCluster) -> None:
        self.cluster = cluster
        self.are_stopped = True
        self._clients: list[BatchClient] = []
        self._replies: dict[LogPosition, bytes] = {}
        self._executed: dict[CommandId, bytes] = {}  # The original reply to each executed command.
        # These were reported as not executed.
        self._never: set[CommandId] = set()
        self._last: dict[int, CommandId] = {}  # The last executed command of each session.
        self._fenced: dict[int, tuple[int, int]] = {}

    @contextmanager
    def running(self) -> Iterator[None]:
        """Start the clients, with small limits on sessions. Nothing may run after this block."""
        rng = self.cluster.rng
        with patch.multiple(
            batch_sessions,
            BATCH_SESSIONS_MAX=rng.choice((CLIENTS - 1, CLIENTS)),
            BATCH_SESSION_TTL_MS=rng.choice((3000, 600_000, 600_000)),
            ALL_REPLIES_BYTES_MAX=0,  # ``before_command`` sets this for each server.
        ):
            self.are_stopped = False
            self._clients = [BatchClient(self, session + 1) for session in range(CLIENTS)]
            for client in self._clients:
                client.think()
            yield

    @property
    def are_idle(self) -> bool:
        return not any(client.attempt for client in self._clients)

    # ---- A server ----

    def serve(self, attempt: Attempt) -> None:
        cluster = self.cluster
        awake = [
            server
            for _, server in sorted(cluster.servers.items())
            if not server.core.is_witness and server.asleep_until <= cluster.now
        ]
        if not awake:
            return
        server = cluster.rng.choice(awake)
        if attempt.first.attempt:
            fence = [b"FENCE", *(b"%d" % number for number in attempt.first[:3])]
            encode = partial(_encode_writes, [(NO_ENVELOPE, fence)])
            self._propose(server, attempt, encode, partial(self._replay, server, attempt))
        else:
            self._execute(server, attempt, 0)

    def _propose(
        self,
        server: SimServer,
        attempt: Attempt,
        encode: Callable[[int], list[bytes]],
        on_replies: Callable[[list[Reply]], None],
    ) -> None:
        def end(pending: PendingRequest) -> None:
            if pending.error is None:
                on_replies([reply for _, results in pending.results for reply, _ in results])
            else:
                self._answer(attempt, 0)

        if server.up:
            try:
                server.callers.propose(encode, end)
            except RaftError:
                self._answer(attempt, 0)
            self.cluster.after_step(server)

    def _replay(self, server: SimServer, attempt: Attempt, fence_replies: list[Reply]) -> None:
        """Check the cached replies of a resumed batch, and then execute its remaining commands."""
        counts, require = self.cluster.counts, self.cluster.invariants.require
        session = server.store.sessions.batches.get(attempt.first.session)
        if isinstance(fence_replies[0], BatchExpiredError):
            counts["batches: outcome unknown"] += 1
            self._answer(attempt, 0, is_expired=True)
            return
        if session is None or (session.batch, session.attempt) != attempt.first[1:3]:
            self._answer(attempt, 0)
            return
        done_count = max(0, session.done_count - attempt.first.position)
        for tag in map(attempt.tag, range(done_count)):
            if session.replies is None:
                counts["batches: replies lost"] += 1
            elif tag.position in session.replies:
                counts["batches: replies replayed"] += 1
                kept = b"".join(session.replies[tag.position] or ())
                require(kept == self._executed.get(_id_of(tag)), f"{tag} is replayed as {kept!r}")
            else:
                self._promise_never(tag)
        self.cluster.later(0, server, self._execute, attempt, done_count)

    def _execute(self, server: SimServer, attempt: Attempt, start: int) -> None:
        """Propose the commands from ``start`` on, in a randomly chosen encoding."""
        commands = attempt.commands[start:]
        if not commands:
            self._answer(attempt, start)
            return
        writes = [
            (Envelope(batch_tag=attempt.tag(offset)), argv)
            for offset, argv in enumerate(commands, start)
        ]
        encode = partial(_encode_writes, writes, apart=self.cluster.chance(0.5))
        if all(argv[0] == b"SET" for argv in commands):
            self.cluster.counts["batches: fast-path SETs"] += 1
            encode = partial(_encode_sets, attempt.tag(start), commands)
        self._propose(server, attempt, encode, partial(self._on_executed, attempt, start))

    def _on_executed(self, attempt: Attempt, start: int, replies: list[Reply]) -> None:
        for offset, reply in enumerate(replies, start):
            tag = attempt.tag(offset)
            if isinstance(reply, ResumeError):
                self._answer(attempt, offset)
                return
            if isinstance(reply, BatchExpiredError):
                # Only the client's current attempt proves that the commands never run. A later
                # attempt may have executed them.
                if attempt is attempt.client.attempt:
                    self.cluster.counts["batches: expired"] += 1
                    for rest in range(offset, len(attempt.commands)):
                        self._promise_never(attempt.tag(rest))
                self._answer(attempt, offset, is_expired=True)
                return
            is_original = encode_reply(reply) == self._executed.get(_id_of(tag))
            self.cluster.invariants.require(is_original, f"{tag} is answered with {reply!r}")
        # The connection may break after any of the replies.
        count = len(attempt.commands)
        self._answer(attempt, self.cluster.rng.choice((count, self.cluster.rng.randrange(count))))

    def _answer(self, attempt: Attempt, count: int, *, is_expired: bool = False) -> None:
        answer = partial(attempt.client.on_answer, attempt, count, is_expired=is_expired)
        self.cluster.at(self.cluster.delay(), answer)

    def _promise_never(self, tag: BatchTag) -> None:
        was_executed = _id_of(tag) in self._executed
        self.cluster.invariants.require(not was_executed, f"{tag} is reported as not executed")
        self._never.add(_id_of(tag))

    # ---- The log ----

    def before_command(self, server: SimServer) -> None:
        """Set the global budget for cached replies to the value for this server."""
        if self._clients:
            budget = REPLIES_BYTES[sum(server.name.encode()) % len(REPLIES_BYTES)]
            vars(batch_sessions)["ALL_REPLIES_BYTES_MAX"] = budget

    def on_command(self, server: SimServer, write: Write, reply: Reply) -> None:
        (_, _, tag), argv = write
        if tag is None and argv[0] != b"FENCE":
            return
        require, position = self.cluster.invariants.require, server.next_position
        encoded = encode_reply(reply)
        if position in self._replies:
            require(
                self._replies[position] == encoded, f"{server.name} has {reply!r} at {position}"
            )
            return
        self._replies[position] = encoded
        if isinstance(reply, ResumeError | BatchExpiredError):
            self.cluster.counts[f"batches: refused with {reply.resp_code}"] += 1
        elif tag is None:
            session, batch, attempt = map(int, argv[1:])
            self._fenced[session] = max(self._fenced.get(session, (0, 0)), (batch, attempt))
        else:
            command, last = _id_of(tag), self._last.get(tag.session, (0, 0, 0))
            require(command > last, f"{tag} is executed after {last}")
            require(tag[1:3] >= self._fenced.get(tag.session, (0, 0)), f"{tag} passes a fence")
            require(command not in self._never, f"{tag} was reported as not executed")
            self._executed[command], self._last[tag.session] = encoded, command
            self.cluster.counts["batches: commands executed"] += 1


def _encode_writes(writes: Sequence[Write], now_ms: int, *, apart: bool = False) -> list[bytes]:
    entries = [[write] for write in writes] if apart else [writes]
    return [encode_batch(now_ms, each) for each in entries]


def _encode_sets(first: BatchTag, commands: Sequence[Argv], now_ms: int) -> list[bytes]:
    data = b"".join(map(encode_request, commands))
    sets = parse_fast_path_sets(data, data.split(CRLF))
    assert sets is not None
    return [encode_set_commands(now_ms, sets, [(first, len(commands))])]
