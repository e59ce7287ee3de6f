"""Clients with batch sessions (ONCE), which resume a batch at any server when an answer is late.

What must be true of each session:
- The log executes each command at most once, in the order of batches and positions.
- No attempt executes anything after the fence of a later one.
- A reply, replayed or not, is the original one. What was reported as not executed never is.

Sessions expire and are evicted far sooner than in a node. Each server has its own budget for kept
replies, as if their sizes differed, and its state hash must not show that.

The servers' part follows ``kvstore/execution/resume.py``. Used by ``tests/simulated/consensus/history.py``;
``tests/simulated/consensus/cluster.py`` tells what the log has.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, NamedTuple
from unittest.mock import patch

from kvstore.protocol.batch_tag import BatchTag
from kvstore.protocol.fast_path import CRLF, parse_fast_path_sets
from kvstore.protocol.replies import Argv, Reply
from kvstore.protocol.resp import encode_reply, encode_request
from kvstore.state import batch_sessions
from kvstore.state.batch_sessions import BatchExpiredError, ResumeError
from kvstore.state.entry_payload import (
    NO_ENVELOPE,
    Envelope,
    Write,
    encode_batch,
    encode_set_commands,
)
from kvstore.version import BATCH_SESSIONS_LEVEL
from raft.core.errors import RaftError
from raft.requests.pending import PendingRequest

if TYPE_CHECKING:
    from tests.simulated.consensus.cluster import SimCluster, SimServer
    from tests.simulated.consensus.invariants import LogPosition

CLIENTS = 4
COMMANDS_MAX = 4  # in a batch
SETS = "SET b0 1", "SET b1 2"
COMMANDS = *SETS, "INCR b0", "INCR b1", "GET b0", "LPUSH b0 x", "DEL b0"
LATE_TICKS_MAX = 30  # until a late attempt arrives
REPLIES_BYTES = 300, 10_000  # the budgets of servers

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
    """A client with one batch in flight."""

    def __init__(self, clients: BatchClients, session: int) -> None:
        self._clients, self._cluster = clients, clients.cluster
        self._session, self._batch = session, 0
        self.attempt: Attempt | None = None  # the one whose answer it waits for

    def think(self) -> None:
        """Wait for a while, and then begin a batch, unless that is over."""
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
        if self._clients.are_stopped:  # else retries may come faster than a slow cluster commits
            timeout_ticks = 10 * cluster.config.election_ticks_max
        cluster.at(timeout_ticks, self.resume, attempt)

    def resume(self, attempt: Attempt, answered_count: int = 0) -> None:
        """Make the next attempt, unless it was made already."""
        if attempt is self.attempt:
            first = attempt.tag(answered_count)._replace(attempt=attempt.first.attempt + 1)
            self._send(Attempt(self, first, attempt.commands[answered_count:]))

    def on_answer(self, attempt: Attempt, count: int, *, is_expired: bool = False) -> None:
        """The first ``count`` commands are answered. If the batch has expired, the rest is dropped."""
        if attempt is not self.attempt:
            return
        if is_expired or count == len(attempt.commands):
            self._cluster.counts["batches: ended"] += 1
            self.think()
        else:
            self.resume(attempt, count)


class BatchClients:
    """All such clients, the servers' part in their batches, and what the log has of them."""

    def __init__(self, cluster: SimCluster) -> None:
        self.cluster = cluster
        self.are_stopped = True
        self._clients: list[BatchClient] = []
        self._replies: dict[LogPosition, bytes] = {}  # to all commands since the start
        self._executed: dict[CommandId, bytes] = {}  # with the original reply
        self._never: set[CommandId] = set()  # reported as not executed
        self._last: dict[int, CommandId] = {}  # executed, by session
        self._fenced: dict[int, tuple[int, int]] = {}  # the latest batch and attempt, by session

    @contextmanager
    def running(self) -> Iterator[None]:
        """Start the clients, under small limits. The history must end with this block."""
        rng = self.cluster.rng
        with patch.multiple(
            batch_sessions,
            BATCH_SESSIONS_MAX=rng.choice((CLIENTS - 1, CLIENTS)),
            BATCH_SESSION_TTL_MS=rng.choice((3000, 600_000, 600_000)),
            ALL_REPLIES_BYTES_MAX=0,  # see ``before_command``
        ):
            self.are_stopped = False
            self._clients = [BatchClient(self, session + 1) for session in range(CLIENTS)]
            for client in self._clients:
                client.think()
            yield

    @property
    def are_idle(self) -> bool:
        """Whether nobody waits for an answer."""
        return not any(client.attempt for client in self._clients)

    # ---- A server ----

    def serve(self, attempt: Attempt) -> None:
        """An attempt reaches some server."""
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

        if server.up and server.store.cluster_level.level >= BATCH_SESSIONS_LEVEL:
            try:
                server.callers.propose(encode, end)
            except RaftError:
                self._answer(attempt, 0)
            self.cluster.after_step(server)

    def _replay(self, server: SimServer, attempt: Attempt, fence_replies: list[Reply]) -> None:
        """Check the kept replies as a client would get them, and then execute the rest."""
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
        """Propose the commands from ``start`` on: as one entry, one each, or fast-path SETs."""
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
                # A client that has moved on does not read this: a later attempt may have executed.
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
        """Put this server's budget for kept replies in force."""
        if self._clients:
            budget = REPLIES_BYTES[sum(server.name.encode()) % len(REPLIES_BYTES)]
            vars(batch_sessions)["ALL_REPLIES_BYTES_MAX"] = budget

    def on_command(self, server: SimServer, write: Write, reply: Reply) -> None:
        """A server has applied its next command."""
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
    return [encode_batch(now_ms, each, BATCH_SESSIONS_LEVEL) for each in entries]


def _encode_sets(first: BatchTag, commands: Sequence[Argv], now_ms: int) -> list[bytes]:
    data = b"".join(map(encode_request, commands))
    sets = parse_fast_path_sets(data, data.split(CRLF))
    assert sets is not None
    return [encode_set_commands(now_ms, sets, [(first, len(commands))])]
