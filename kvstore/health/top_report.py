"""The JSON document that TOP returns, and that ``kv-cluster top`` and the status page show.

Unless a field says otherwise, it covers the whole cluster during the last ``window_s``. A key, an
argument or a name is text in which a byte that is not UTF-8 is a lone surrogate (PEP 383).
Fields that are ``NotRequired`` are missing in what a node before 0.9.0 sends.
"""

from __future__ import annotations

from typing import Any, NotRequired, TypedDict


class Cause(TypedDict):
    """The likely cause of slowness."""

    text: str  # one sentence
    section: str  # the heading in TROUBLESHOOTING that says what to do
    code: NotRequired[str]  # only if the cause is one of the ``problems``


class Writes(TypedDict):
    """The mean time of a write in each phase, from a sample."""

    count: int
    queue_ms: float  # until its sync began; this includes the run of a script
    disk_ms: float  # the sync on the node that received it
    majority_ms: float  # the further wait for the commit, with all round trips
    apply_ms: float


class NodeSummary(TypedDict):
    """One node that has answered."""

    node_id: str
    is_primary: bool
    clients: int  # connected now
    requests: int  # from a sample
    writes: Writes | None  # of its own clients
    cpu_percent: int | None  # of one core, in the last seconds
    sync_ms: float | None  # the median of the newest syncs of its log
    round_trips_ms: dict[str, int]  # to the other voters
    clients_max: NotRequired[int]
    memory_bytes: NotRequired[int]  # what counts toward the limit
    memory_bytes_max: NotRequired[int]  # 0: no limit


class Command(TypedDict):
    """The use of one command. As in Redis, what scripts call counts too."""

    name: str
    calls: int
    time_ms: float  # of execution, without waiting; a write counts on the primary only


class SlowCommand(TypedDict):
    """An entry of the slow log."""

    age_s: int
    duration_ms: float
    args: list[str]  # only the name and a key, if the user may not read all keys
    client: str  # its name or address; "" if it is unknown or hidden


class BusyClient(TypedDict):
    """The connections that share a host, a name and a user, from a sample."""

    host: str
    name: str
    user: str
    requests: int
    percent: int  # of all requests
    busiest_address: str  # of its connections, for CLIENT KILL


class ConnectionGroup(TypedDict):
    """The open connections that share a host, a name and a user."""

    host: str
    name: str
    user: str
    connections: int


class ErrorCount(TypedDict):
    """The errors of one kind that clients got."""

    code: str  # the first word of the error; "refused connection" for those beyond the limit
    count: int


class HotKey(TypedDict):
    """A key that many requests name among their first eight, from a sample."""

    database: int
    key: str
    requests: int
    percent: int  # of all requests


class BlockedClients(TypedDict):
    """The clients that are blocked in the same way now."""

    command: str  # "PAUSE" for CLIENT PAUSE
    database: int
    key: str | None  # the first one; None if it has none, or the user may not read it
    clients: int
    longest_s: int


class TopReport(TypedDict):
    """The whole document. A list is None if the user may not run the command beside it."""

    window_s: int
    headline: NotRequired[str]  # as in STATUS
    problems: NotRequired[list[dict[str, Any]]]  # as in STATUS
    cause: Cause | None
    nodes: list[NodeSummary]
    missing_nodes: dict[str, str]  # why each other member with data is not in the report
    writes: Writes | None
    commands: list[Command] | None  # INFO; the longest time first
    slow_log: list[SlowCommand] | None  # SLOWLOG GET; the longest of the last hour
    clients: list[BusyClient] | None  # CLIENT LIST
    hot_keys: list[HotKey]  # those that the user may read
    blocked: list[BlockedClients] | None  # CLIENT LIST
    errors: NotRequired[list[ErrorCount] | None]  # INFO
    connections: NotRequired[list[ConnectionGroup] | None]  # CLIENT LIST; the most first


Node = NodeSummary  # the released name
