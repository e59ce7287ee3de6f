"""Works out the effect of the log on the clients' requests, independently of the store under test.

An acknowledged command must be in the log, a refused one must not, and a key must expire on time.
"""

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
from kvstore.store.state.entry_payload import decode_payload, with_timestamp
from raft.core.entries import Entry
from raft.core.ready import Role
from tests.simulated.consensus.world import TICK_MS
from tests.support.stored_rows import StoredRows

if TYPE_CHECKING:
    from tests.simulated.consensus.cluster import SimCluster, SimServer
    from tests.simulated.consensus.invariants import LogPosition

Argv = Sequence[bytes]

# These replies mean that a command is in the log, but was not executed at that position.
NOT_DONE = (DeduplicatedReply, NoSessionError, AnswerForgottenError, SerialReusedError, BusyError)


@dataclass(slots=True)
class Lifetime:
    """An expiring key's value and deadline from one log position on. None means deleted."""

    position: LogPosition
    value: bytes | None = None
    deadline_ms: int = 0
    revision: int = 0
    ttl_ms: int = 0
    began_at: float = 0.0  # The true time, in ticks, at which the write was proposed.
    lost_ms: float = 0.0  # The value of ``Clocks.lost_ms`` at ``began_at``.


class Ledger:
    def __init__(self, cluster: SimCluster, rows: StoredRows, applied_index: int) -> None:
        self._cluster = cluster
        self.done: dict[str, int] = {}  # The revision at which each value was written.
        self._tried: set[bytes] = set()
        # For each value written by CAS: the value that it replaced.
        self.replaced: dict[str, str] = {}
        self.commands: dict[int, list[Argv]] = {}
        # For each payload: the true time of its proposal, and ``Clocks.lost_ms`` at that time.
        self._proposed: dict[bytes, tuple[float, float]] = {}
        # The payloads that servers have submitted for clients, with their timestamps zeroed.
        self._written: set[bytes] = set()
        self.joined: dict[int, Entry] = {}
        self._next_position = applied_index + 1, 0
        self._log_ms = rows.last_stamp_ms  # The latest timestamp in the log.
        self._lifetimes: dict[bytes, list[Lifetime]] = {}

    def on_proposed(self, payload: bytes) -> None:
        """Record when a leader has appended this payload."""
        self._proposed[payload] = self._cluster.now, self._cluster.clocks.lost_ms

    def on_written(self, payloads: Sequence[bytes]) -> None:
        """Record submitted payloads, to compare them with those reassembled from chunks."""
        self._written.update(with_timestamp(payload, 0) for payload in payloads)

    def on_joined(self, end: Entry, joined: Entry) -> None:
        """Check a command that was reassembled from chunks. ``end`` is its last log entry."""
        require, counts = self._cluster.invariants.require, self._cluster.counts
        counts["long commands joined"] += end.index not in self.joined
        require(self.joined.setdefault(end.index, joined) == joined, f"{end.index} is two commands")
        require(with_timestamp(joined.data, 0) in self._written, f"nobody wrote {joined}")
        if end.data in self._proposed:
            self._proposed[joined.data] = self._proposed[end.data]

    def on_command(self, server: SimServer, entry: Entry, argv: Argv, reply: Reply) -> None:
        """Record a command's effect when the first server applies it. Ignore the other servers."""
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
            args = []
        revision = server.store.revision
        if args[:1] == [b"CAS"] and (row := server.rows_before[args[1]]) is not None:
            assert isinstance(row[3], bytes)
            self.replaced[args[3].decode()] = row[3].decode()
        self.done |= {arg.decode(): revision for arg in args if arg.startswith(b"v")}
        self._log_ms = max(self._log_ms, decode_payload(entry.data)[0])
        self._follow_lifetimes(position, entry, args, revision)

    def _check_once(self, argv: Argv) -> None:
        """Check that no write of a unique value ``v<number>`` is executed twice."""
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
        """Check the reply to a read of an expiring key at cluster time ``now_ms``."""
        life = self._life_before(key, server.next_position)
        is_gone = life.value is None or life.deadline_ms <= server.store.last_stamp_ms
        expected = None if is_gone else [life.value, life.revision]
        is_over = reply is not None and now_ms >= life.deadline_ms
        self._cluster.invariants.require(
            reply == expected and not is_over,
            f"{server.name} answers {reply!r} for {key!r} at {now_ms} ms; the log: {life}",
        )
        # Check only on a leader, since a follower may read as of a time that is long past.
        if reply is not None and server.core.role is Role.LEADER:
            # A leader that has waited for a timestamp to commit reads as of that timestamp.
            ago_ms = server.cluster_clock.now_ms() - now_ms
            self._check_duration(life, is_over=False, ago_ms=ago_ms)

    def _check_duration(self, life: Lifetime, *, is_over: bool, ago_ms: int = 0) -> None:
        """Check that a value lives for its TTL in true time, within the allowed clock error."""
        cluster, clocks = self._cluster, self._cluster.clocks
        lived_ms = (cluster.now - life.began_at) * TICK_MS - ago_ms
        # Cluster time that was lost at a change of leader may be regained under a later leader.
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
