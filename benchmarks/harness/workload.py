"""The workloads for all systems, and the samples that come out.

No I/O: ``systems.py`` turns a Workload into a call of the system's load tool.
"""

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple


class LoadError(Exception):
    """The measurement does not count: the load tool failed, or data is missing after it."""


VALUE_BYTES = 16


@dataclass(frozen=True, slots=True)
class Workload:
    """One row of the table: an operation, and how many requests are in flight."""

    op: str  # "SET", "GET", one of EVERYDAY_OPS, or that of IN_SESSION
    connections: int
    pipeline: int = 1  # requests in flight on each connection
    value_bytes: int = VALUE_BYTES
    reconnects: bool = False  # whether each request has a new connection

    @property
    def name(self) -> str:
        """The name for ``--only``."""
        suffix = f"-p{self.pipeline}" if self.pipeline > 1 else ""
        suffix += "-new" if self.reconnects else ""
        return f"{self.op.lower().replace(' ', '-')}-{self.connections}c{suffix}"

    @property
    def title(self) -> str:
        """The title for tables and progress messages."""
        who = "1 connection" if self.connections == 1 else f"{self.connections} connections"
        depth = f" x {self.pipeline} pipelined" if self.pipeline > 1 else ""
        renewal = ", new for each request" if self.reconnects else ""
        return f"{self.op}, {who}{depth}{renewal}"

    @property
    def in_flight(self) -> int:
        """How many requests are sent before the first answer."""
        return self.connections * self.pipeline


# The rows of compare.py.
EVERYDAY_OPS = ("session", "rate limit", "lock")
COMPARED_WORKLOADS = (
    *(Workload(op, connections) for op in EVERYDAY_OPS for connections in (1, 50)),
    Workload("rate limit", 50, 16),
    Workload("SET", 50),
)

# What redis-benchmark sends.
WORKLOADS = tuple(
    Workload(op, connections, pipeline)
    for op in ("SET", "GET")
    for connections, pipeline in ((1, 1), (50, 1), (50, 16))
)

# As PHP connects without persistent connections.
RECONNECTING = tuple(
    Workload(op, connections, reconnects=True) for op in ("SET", "GET") for connections in (1, 50)
)

# Only KV Store has sessions.
IN_SESSION = Workload("SET in session", 50)

# The case that growth.py changes in one field at a time.
BASELINE = {"connections": 50, "value": VALUE_BYTES, "nodes": 3, "keys": 100_000}

KEY_PREFIX = "load"
KEY_DIGITS = 12  # redis-benchmark replaces __rand_int__ by this many digits


def make_key(number: int, prefix: str = KEY_PREFIX) -> bytes:
    """The key that redis-benchmark makes of this number: 16 bytes with the default prefix."""
    return f"{prefix}{number:0{KEY_DIGITS}}".encode()


class Sample(NamedTuple):
    """The measurements of one run of a load tool."""

    rps: float  # requests per second; each request of a pipeline counts
    p50_ms: float
    p99_ms: float


class Cost(NamedTuple):
    """A sample of KV Store, with what it cost its nodes."""

    rps: float
    p50_ms: float
    p99_ms: float
    primary_us: float  # processor time for each request
    secondary_us: float  # the mean of all secondaries; 0 if there are none
    memory_mib: float  # of the primary, after the run


def percentile(values: Sequence[float], share: float) -> float:
    """The smallest value that is at least as large as ``share`` of all values (nearest rank)."""
    return sorted(values)[max(0, math.ceil(share * len(values)) - 1)]


def median(samples: Sequence[Sample]) -> Sample:
    """The median of each figure. The figures may come from different runs."""
    return Sample(*(statistics.median(column) for column in zip(*samples, strict=True)))
