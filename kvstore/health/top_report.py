"""The JSON document that TOP returns, and that ``kv-cluster top`` and the status page show.

Unless a field says otherwise, it covers the whole cluster during the last ``window_s`` seconds.
Keys, arguments and names are text, in which each byte that is not valid UTF-8 becomes a lone
surrogate (PEP 383).
"""

from typing import Any, NotRequired, TypedDict


class Cause(TypedDict):
    """The likely cause of slowness."""

    text: str  # one sentence
    section: str  # the heading in TROUBLESHOOTING that says what to do
    code: NotRequired[str]  # the problem's code, if the cause is one of the report's ``problems``


class Writes(TypedDict):
    """The mean time that a write spends in each phase, measured on a sample of the writes."""

    count: int
    # The time from a write's arrival until it is appended to the Raft log. For a script, this
    # includes running the script.
    queue_ms: float
    disk_ms: float  # the log sync on the node that received the write
    majority_ms: float  # the time from the end of the local log sync until the commit
    apply_ms: float


class NodeSummary(TypedDict):
    """The figures of one node that has answered the query for this report."""

    node_id: str
    is_primary: bool
    clients: int  # the number of clients that are connected now
    requests: int  # the number of requests, estimated from a sample
    writes: Writes | None  # the timing of the writes that this node's own clients sent
    cpu_percent: int | None  # the node's recent processor use, in percent of one core
    sync_ms: float | None  # the median duration of the node's latest log syncs
    round_trips_ms: dict[str, int]  # the round-trip time to each other voter, by name
    clients_max: NotRequired[int]
    memory_bytes: NotRequired[int]  # the memory use that counts toward --max-memory
    memory_bytes_max: NotRequired[int]  # 0: no limit


class Command(TypedDict):
    """The statistics of one command. As in Redis, failed calls and calls from scripts count too."""

    name: str
    calls: int
    time_ms: float  # execution time, without waiting; a write is counted only on the primary


class SlowCommand(TypedDict):
    """An entry of the slow log."""

    age_s: int
    duration_ms: float
    args: list[str]  # only the command's name and one key, unless the user may read all keys
    client: str  # the client's name or address; "" if it is unknown or hidden from the user


class BusyClient(TypedDict):
    """The requests of all connections with the same host, name and user, from a sample."""

    host: str
    name: str
    user: str
    requests: int
    percent: int  # this group's share of all requests
    # The address of the busiest of these connections, for use with CLIENT KILL.
    busiest_address: str


class ConnectionGroup(TypedDict):
    """The open connections that share a host, a name and a user."""

    host: str
    name: str
    user: str
    connections: int


class ErrorCount(TypedDict):
    """The errors of one kind that clients got."""

    # The first word of the error reply. Connections that the node has refused are counted under
    # "refused connection".
    code: str
    count: int


class HotKey(TypedDict):
    """A key that many requests use. Only the first eight keys of each sampled request count."""

    database: int
    key: str
    requests: int
    percent: int  # the share of all requests that use this key


class BlockedClients(TypedDict):
    """A group of clients that are blocked now by the same command on the same key."""

    command: str  # the blocking command, or "PAUSE" if CLIENT PAUSE holds the clients
    database: int
    key: str | None  # the command's first key; None if it has none, or the user may not read it
    clients: int
    longest_s: int


class TopReport(TypedDict):
    """The whole reply to TOP.

    Some lists show what another command would show, such as CLIENT LIST. Such a list is None if the
    user's ACL forbids that command.
    """

    window_s: int
    headline: NotRequired[str]  # the one-line health summary, as in STATUS
    problems: NotRequired[list[dict[str, Any]]]  # the cluster's problems, as in STATUS
    cause: Cause | None
    nodes: list[NodeSummary]
    # The members that are missing from ``nodes``, each with the reason. A witness is not listed.
    missing_nodes: dict[str, str]
    writes: Writes | None
    # The commands, by total time, highest first. None unless the user may run INFO.
    commands: list[Command] | None
    # The last hour's slowest commands. None unless the user may run SLOWLOG GET.
    slow_log: list[SlowCommand] | None
    clients: list[BusyClient] | None  # None unless the user may run CLIENT LIST
    hot_keys: list[HotKey]  # only the keys that the user may read
    blocked: list[BlockedClients] | None  # None unless the user may run CLIENT LIST
    errors: NotRequired[list[ErrorCount] | None]  # None unless the user may run INFO
    # The open connections, counted by host, client name and user, the largest count first. None
    # unless the user may run CLIENT LIST.
    connections: NotRequired[list[ConnectionGroup] | None]
