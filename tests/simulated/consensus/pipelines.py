"""Clients without sessions that send several writes at once, and then wait for all answers.

Each write holds its sequence number on its connection. The log must have a connection's writes in
order and at most once, with all that were acknowledged and none that were refused.
"""

from typing import TYPE_CHECKING

from kvstore.protocol.replies import Argv
from raft.core.chunks import ChunkOutcome
from raft.core.errors import OutcomeUnknownError, RaftError
from raft.requests.pending import PendingRequest

if TYPE_CHECKING:
    from tests.simulated.consensus.cluster import SimCluster, SimServer

BATCH_MAX = 3
LONG_DIGITS = 40, 120  # The range of widths to which a long write's number is padded with zeros.


class Pipeline:
    """A pipelining client, which stays connected to one server until that server stops."""

    def __init__(self, pipelines: Pipelines) -> None:
        self._pipelines = pipelines
        self._cluster = pipelines.cluster
        self._server: SimServer | None = None
        self._connection = 0
        self._last = 0
        self.waits = False

    def think(self) -> None:
        if self._pipelines.pause_ticks:
            self._cluster.at(self._cluster.pause(self._pipelines.pause_ticks), self._write)

    def _write(self) -> None:
        cluster, server = self._cluster, self._server
        if server is None or not server.up:
            names = sorted(name for name, s in cluster.servers.items() if not s.core.is_witness)
            if not names:
                self.think()
                return
            server = self._server = cluster.servers[cluster.rng.choice(names)]
            self._connection, self._last = next(cluster.numbers), 0
        if cluster.sleeps(server, self._write):
            return
        first, self._last = self._last + 1, self._last + cluster.rng.randint(1, BATCH_MAX)
        run = range(first, self._last + 1)
        commands = [b"SET p%d %0*d" % (self._connection, self._digits(), n) for n in run]
        self.waits = True
        connection = self._connection

        def end(pending: PendingRequest) -> None:
            assert self.waits, "a second answer"
            self.waits = False
            if pending.error is None:
                result = pending.results[-1]
                text = f"writes {run} of connection {connection} get the result of a chunk"
                cluster.invariants.require(not isinstance(result, ChunkOutcome), text)
                cluster.invariants.on_served(result[0])
            self._pipelines.on_answer(connection, run, pending.error)
            self.think()

        if not server.callers.may_write:
            self.waits, self._server = False, None
            self.think()
            return
        try:
            server.callers.write([line.split() for line in commands], end)
        except RaftError as error:
            self.waits = False
            self._pipelines.on_answer(connection, run, error)
            self.think()
        cluster.after_step(server)

    def _digits(self) -> int:
        cluster = self._cluster
        is_long = cluster.chance(cluster.habits.writes_long)
        return cluster.rng.randint(*LONG_DIGITS) if is_long else 1

    def on_end(self, server: SimServer) -> None:
        """Give up the writes in flight if this client's server has stopped."""
        if self.waits and self._server is server:
            self.waits = False
            self._cluster.counts["pipelined: lost"] += 1
            self.think()


class Pipelines:
    def __init__(self, cluster: SimCluster) -> None:
        self.cluster = cluster
        self._clients: list[Pipeline] = []
        # The mean pause between an answer and the next writes. 0 stops the clients.
        self.pause_ticks = 0.0
        self._logged: dict[int, list[int]] = {}  # The numbers of the applied writes, by connection.
        self._refused: set[tuple[int, int]] = set()

    def start(self, count: int, pause_ticks: float) -> None:
        self.pause_ticks = pause_ticks
        self._clients = [Pipeline(self) for _ in range(count)]
        for client in self._clients:
            client.think()

    def stop(self) -> None:
        self.pause_ticks = 0.0

    def on_end(self, server: SimServer) -> None:
        for client in self._clients:
            client.on_end(server)

    @property
    def are_idle(self) -> bool:
        return not any(client.waits for client in self._clients)

    def on_command(self, argv: Argv) -> None:
        """Check that an applied write comes in its connection's order, and was not refused."""
        if argv[0] != b"SET" or not argv[1].startswith(b"p"):
            return
        connection, number = int(argv[1][1:]), int(argv[2])
        logged = self._logged.setdefault(connection, [0])
        label = f"write {number} of connection {connection}"
        require = self.cluster.invariants.require
        require(number > logged[-1], f"{label} comes after {logged[-1]}")
        require((connection, number) not in self._refused, f"{label} was refused, and is done")
        logged.append(number)

    def on_answer(self, connection: int, run: range, error: RaftError | None) -> None:
        """Check that acknowledged writes are in the log, and that refused ones are not."""
        counts = self.cluster.counts
        if isinstance(error, OutcomeUnknownError):
            counts["pipelined: unknown"] += 1
            return
        logged = self._logged.get(connection, [])
        if error is None:
            counts["pipelined: done"] += 1
            is_right = set(run) <= set(logged)
        else:
            counts[f"pipelined: {type(error).__name__}"] += 1
            self._refused |= {(connection, number) for number in run}
            is_right = set(run).isdisjoint(logged)
        text = f"writes {run} of connection {connection} end with {error!r}; the log has {logged}"
        self.cluster.invariants.require(is_right, text)
