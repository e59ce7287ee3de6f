"""The effect of the log on the clients' requests, worked out beside the store under test.

Clients are checked against it: an answer must name a command that the log has, what was refused
must not be in the log, and a key must expire when its time is over, not before or long after.

Used by ``tests/simulated/consensus/clients.py`` and ``tests/simulated/consensus/service.py``.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from kvstore.errors import (
    AnswerForgottenError,
    BusyError,
    KVError,
    NoSessionError,
    SerialReusedError,
)
from kvstore.protocol.replies import DeduplicatedReply, Reply
from kvstore.state.entry_payload import decode_payload, with_timestamp
from raft.core.entries import Entry
from raft.core.ready import Role
from tests.simulated.consensus.world import TICK_MS
from tests.support.stored_rows import StoredRows

if TYPE_CHECKING:
    from tests.simulated.consensus.cluster import SimCluster, SimServer
    from tests.simulated.consensus.invariants import LogPosition

Argv = Sequence[bytes]

# Replies to commands that the log has, and that were not done this time.
NOT_DONE = (DeduplicatedReply, NoSessionError, AnswerForgottenError, SerialReusedError, BusyError)


@dataclass(slots=True)
class Lifetime:
    """A value that expires, as it is from one command of the log on; None: there is no value."""

    position: LogPosition
    value: bytes | None = None
    deadline_ms: int = 0
    revision: int = 0
    ttl_ms: int = 0
    began_at: float = 0.0  # in true time: when it was proposed
    lost_ms: float = 0.0  # how much cluster time had been lost by then


class Ledger:
    """All commands that any server has applied, and what they did."""

    def __init__(self, cluster: SimCluster, rows: StoredRows, applied_index: int) -> None:
        """``rows`` are what the cluster begins with, at ``applied_index``."""
        self._cluster = cluster
        self.done: dict[str, int] = {}  # the values that were written, with their revisions
        self._tried: set[bytes] = set()  # such values, and those of commands that did nothing
        self.replaced: dict[str, str] = {}  # by a compare-and-set; its value, and the one before
        self.commands: dict[int, list[Argv]] = {}  # by the revision that each was to make
        # When each write was proposed, in true time, and how much cluster time had been lost by
        # then.
        self._proposed: dict[bytes, tuple[float, float]] = {}
        self._written: set[bytes] = set()  # by callers, without their timestamps
        self.joined: dict[int, Entry] = {}  # the long commands, by index
        self._next_position = applied_index + 1, 0  # of the server that is furthest
        self._log_ms = rows.last_stamp_ms  # the latest timestamp in the log
        self._lifetimes: dict[bytes, list[Lifetime]] = {}  # of each key, in the log's order

    def on_proposed(self, payload: bytes) -> None:
        """A leader has appended this command."""
        self._proposed[payload] = self._cluster.now, self._cluster.clocks.lost_ms

    def on_written(self, payloads: Sequence[bytes]) -> None:
        """A caller wants these in the log. They may travel in chunks."""
        self._written.update(with_timestamp(payload, 0) for payload in payloads)

    def on_joined(self, end: Entry, joined: Entry) -> None:
        """A server has joined the chunks before this end into a command."""
        require, counts = self._cluster.invariants.require, self._cluster.counts
        counts["long commands joined"] += end.index not in self.joined
        require(self.joined.setdefault(end.index, joined) == joined, f"{end.index} is two commands")
        require(with_timestamp(joined.data, 0) in self._written, f"nobody wrote {joined}")
        if end.data in self._proposed:
            self._proposed[joined.data] = self._proposed[end.data]

    def on_command(self, server: SimServer, entry: Entry, argv: Argv, reply: Reply) -> None:
        """A server has done the next command of an entry. Only the first one to do so counts."""
        position = server.next_position
        if position < self._next_position:
            return
        self._next_position = position[0], position[1] + 1
        args = argv
        if not isinstance(reply, NOT_DONE):
            self.commands.setdefault(server.store.context.next_revision, []).append(args)
            self._check_once(argv)
            self._cluster.pipelines.on_command(argv)
        if isinstance(reply, KVError | DeduplicatedReply):
            args = []  # it did nothing, but its timestamp counts
        revision = server.store.revision
        if args[:1] == [b"CAS"] and (row := server.rows_before[args[1]]) is not None:
            assert isinstance(row[3], bytes)
            self.replaced[args[3].decode()] = row[3].decode()
        self.done |= {arg.decode(): revision for arg in args if arg.startswith(b"v")}
        self._log_ms = max(self._log_ms, decode_payload(entry.data)[0])
        self._follow_lifetimes(position, entry, args, revision)

    def _check_once(self, argv: Argv) -> None:
        """A client gives each value to one request, and sends it again only if it was not done."""
        for arg in argv:
            if arg.startswith(b"v") and arg[1:].isdigit():
                text = f"{b' '.join(argv)!r} was done before"
                self._cluster.invariants.require(arg not in self._tried, text)
                self._tried.add(arg)

    # ---- Keys that expire ----

    def _follow_lifetimes(
        self, position: LogPosition, entry: Entry, args: Argv, revision: int
    ) -> None:
        match args:
            case [b"SET", key, value, b"PX", ttl] if key.startswith(b"t"):
                ttl_ms, proposed = int(ttl), self._proposed.get(entry.data, (0.0, 0.0))
                deadline_ms = self._log_ms + ttl_ms
                life = Lifetime(position, value, deadline_ms, revision, ttl_ms, *proposed)
                self._lifetimes.setdefault(key, []).append(life)
            case [b"PURGE", *pairs]:
                for key, deadline in zip(pairs[::2], pairs[1::2], strict=True):
                    life = self._life_before(key, position)
                    if life.value and life.deadline_ms == int(deadline) <= self._log_ms:
                        self._lifetimes[key].append(Lifetime(position))
                        self._check_duration(life, is_over=True)

    def _life_before(self, key: bytes, position: LogPosition) -> Lifetime:
        lifetimes = self._lifetimes.get(key, ())
        return next(
            (one for one in reversed(lifetimes) if one.position < position), Lifetime((0, 0))
        )

    def check_read(self, server: SimServer, key: bytes, reply: Reply, now_ms: int) -> None:
        """A server is about to give this answer for a key that expires, as of this time."""
        life = self._life_before(key, server.next_position)
        is_gone = life.value is None or life.deadline_ms <= server.store.last_stamp_ms
        expected = None if is_gone else [life.value, life.revision]
        is_over = reply is not None and now_ms >= life.deadline_ms
        self._cluster.invariants.require(
            reply == expected and not is_over,
            f"{server.name} answers {reply!r} for {key!r} at {now_ms} ms; the log: {life}",
        )
        # A follower answers as of the time when its leader did, which may be long ago.
        if reply is not None and server.core.role is Role.LEADER:
            # A leader may have waited for a timestamp in the log. Then it answers as of that time.
            ago_ms = server.cluster_clock.now_ms() - now_ms
            self._check_duration(life, is_over=False, ago_ms=ago_ms)

    def _check_duration(self, life: Lifetime, *, is_over: bool, ago_ms: int = 0) -> None:
        """By true time, a value lives as long as its client asked for, and not much longer."""
        cluster, clocks = self._cluster, self._cluster.clocks
        if cluster.has_level_1:
            return
        lived_ms = (cluster.now - life.began_at) * TICK_MS - ago_ms
        # Time that was lost with a leader may come back, with a server that knows better.
        fits = (
            lived_ms >= life.ttl_ms - clocks.error_ms() - life.lost_ms
            if is_over
            else lived_ms <= life.ttl_ms + clocks.error_ms() + clocks.lost_ms - life.lost_ms
        )
        state = "gone" if is_over else "there"
        cluster.invariants.require(
            fits, f"after {lived_ms:.0f} ms {life.value!r} is {state}: {life}"
        )
        cluster.counts[f"lives checked: {state}"] += 1
