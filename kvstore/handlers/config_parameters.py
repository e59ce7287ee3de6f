"""The CONFIG parameter table: how each setting is read and changed, under its Redis name.

``kvstore/settings/noop_redis_settings.py`` has those without effect here.
``kvstore/handlers/replicated_config.py`` replicates new values to all nodes.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

from kvstore.handlers.advertised_master import advertised_status
from kvstore.handlers.discovery_commands import guaranteed_copies, is_serving_primary, known_primary
from kvstore.protocol.arguments import printable
from kvstore.protocol.keyspace_events import format_event_classes, parse_event_classes
from kvstore.scripts.worker_process import SCRIPT_S_MAX
from kvstore.service.buffer_limits import format_limits, parse_limits
from kvstore.service.rdb_saves import parse_save_points
from kvstore.service.service import Service
from kvstore.settings.config import MEMORY_POLICIES, SOCKET_MODE
from kvstore.settings.fd_limit import fit_clients_to_fd_limit
from kvstore.settings.noop_redis_settings import (
    ALIASES,
    FIXED,
    IMMUTABLE,
    INT32_MAX,
    SETTABLE,
    YES_OR_NO,
    ValueParser,
    enum_parser,
    parse_bytes,
    parse_number,
)
from kvstore.state.memory_budget import memory_warnings, process_memory_limit_bytes

log = logging.getLogger(__name__)

ApplyChange = Callable[[], None]

SLOW_COMMANDS_MAX: Final = 100_000  # each takes up to four kilobytes


class Parameter(NamedTuple):
    """One CONFIG parameter's getter and setter."""

    get: Callable[[Service], object]
    # Validates a new value and returns a function that applies it, or raises ValueError. None: the
    # parameter can't change at runtime.
    set: Callable[[Service, bytes], ApplyChange] | None = None
    immutable_reason: str = IMMUTABLE
    # Merges a partial value with the current one. Raises ValueError.
    complete: Callable[[Service, bytes], bytes] = lambda service, text: text


def _startup_only_parameter(get: Callable[[Service], object], flag: str) -> Parameter:
    """Return a read-only parameter that a flag sets at startup."""
    return Parameter(get, immutable_reason=f"--{flag} sets it when the node starts")


# ---- New values --------------------------------------------------------------------------------


def _update_settings(service: Service, **changes: object) -> None:
    service.apply_settings(replace(service.settings, **changes))  # type: ignore[arg-type]


def _set_memory_max(service: Service, text: bytes) -> ApplyChange:
    size_bytes = parse_bytes(text)

    def put() -> None:
        for warning in memory_warnings(size_bytes, process_memory_limit_bytes()):
            log.warning("%s", warning)
        _update_settings(service, memory_bytes_max=size_bytes)

    return put


def _set_max_clients(service: Service, text: bytes) -> ApplyChange:
    count = parse_number(text, 1, 2**32 - 1)
    if (allowed := fit_clients_to_fd_limit(count)) < count:
        raise ValueError(
            "The operating system is not able to handle the specified number of clients, "
            f"try with {allowed}"
        )
    return partial(_update_settings, service, max_clients=count)


def _set_memory_policy(service: Service, text: bytes) -> ApplyChange:
    return partial(_update_settings, service, memory_policy=enum_parser(*MEMORY_POLICIES)(text))


def _set_notified_events(service: Service, text: bytes) -> ApplyChange:
    return partial(
        _update_settings,
        service,
        notify_keyspace_events=parse_event_classes(text.decode("latin-1")),
    )


def _set_slowlog_threshold(service: Service, text: bytes) -> ApplyChange:
    us = parse_number(text, -1)

    def put() -> None:
        service.machine.slow_log.slower_than_s = us / 1e6 if us >= 0 else math.inf

    return put


def _set_slowlog_max_len(service: Service, text: bytes) -> ApplyChange:
    return partial(service.machine.slow_log.resize, parse_number(text, 0, SLOW_COMMANDS_MAX))


def _set_tracking_max_keys(service: Service, text: bytes) -> ApplyChange:
    return partial(service.feeds.tracking.limit_keys, parse_number(text, 0))


def _set_latency_threshold(service: Service, text: bytes) -> ApplyChange:
    return partial(service.statistics.set_spike_threshold, parse_number(text, 0) / 1000 or math.inf)


def _seconds_parameter(name: str) -> Parameter:
    """Return a parameter for a duration field of ``RuntimeConfig``."""

    def change(service: Service, text: bytes) -> ApplyChange:
        return partial(setattr, service.runtime_config, name, parse_number(text, 0, INT32_MAX))

    return Parameter(lambda s: getattr(s.runtime_config, name), change)


# Redis' log levels, mapped to those of Python's logging. Redis has one more.
_LOG_LEVELS: Final = {"debug": 10, "verbose": 15, "notice": 20, "warning": 30}


def _log_level(service: Service) -> str:
    level = max(logging.getLogger().level, 10)
    return [name for name, number in _LOG_LEVELS.items() if number <= level][-1]


def _set_log_level(service: Service, text: bytes) -> ApplyChange:
    return partial(logging.getLogger().setLevel, _LOG_LEVELS[enum_parser(*_LOG_LEVELS)(text)])


def _no_change() -> None:
    """Apply nothing."""


def _accept_as_noop_if(is_satisfied: object, reason: str) -> ApplyChange:
    """Accept, as a no-op, a value that promises no more than is true. Otherwise raise ValueError."""
    if not is_satisfied:
        raise ValueError(reason)
    return _no_change


def _accept_appendonly(service: Service, text: bytes) -> ApplyChange:
    is_satisfied = YES_OR_NO(text) == "no" or not service.settings.in_memory
    return _accept_as_noop_if(is_satisfied, "this node was started with --in-memory")


def _accept_appendfsync(service: Service, text: bytes) -> ApplyChange:
    is_satisfied = (
        enum_parser("everysec", "always", "no")(text) == "no" or service.settings.fsync == "always"
    )
    return _accept_as_noop_if(is_satisfied, "this node was started with --fsync no")


def _accept_max_bulk_len(service: Service, text: bytes) -> ApplyChange:
    limit_bytes = service.settings.request_bytes_max
    reason = f"a request has at most {limit_bytes} bytes here (--max-request-bytes)"
    return _accept_as_noop_if(parse_bytes(text, 1024 * 1024) <= limit_bytes, reason)


def _accept_protected_mode(service: Service, text: bytes) -> ApplyChange:
    """Accepted without effect: only a node's start lets other hosts in without a login."""
    is_satisfied = YES_OR_NO(text) == "no" or service.settings.redis.is_protected
    return _accept_as_noop_if(is_satisfied, "this node was started with protected-mode no")


def _accept_query_buffer_limit(service: Service, text: bytes) -> ApplyChange:
    """Accepted without effect: ``--max-request-bytes`` bounds what is buffered for a client."""
    parse_bytes(text, 1024 * 1024)
    return _no_change


def _accept_serve_stale_data(service: Service, text: bytes) -> ApplyChange:
    is_satisfied = YES_OR_NO(text) == "yes" or service.settings.replica_reads != "stale"
    return _accept_as_noop_if(is_satisfied, "this node was started with --replica-reads stale")


def _merge_buffer_limits(service: Service, text: bytes) -> bytes:
    """The limits of all classes, with new ones for those in ``text``."""
    limits = parse_limits(text)
    service.proposer.try_catch_up()  # another node may just have set another class
    return format_limits({**service.runtime_config.buffer_limits, **limits}).encode()


def _set_buffer_limits(service: Service, text: bytes) -> ApplyChange:
    return partial(setattr, service.runtime_config, "buffer_limits", parse_limits(text))


def _accept_empty_requirepass(service: Service, text: bytes) -> ApplyChange:
    return _accept_as_noop_if(not text, "use ACL SETUSER default >PASSWORD, or --password-file")


def _get_replica_read_only(service: Service) -> str:
    """StackExchange.Redis sends no write to a replica that says yes."""
    return "no" if service.serves_as_secondary else "yes"


def _accept_replica_read_only(service: Service, text: bytes) -> ApplyChange:
    return _accept_as_noop_if(
        YES_OR_NO(text) == "yes" or service.serves_as_secondary, "writes go to the primary"
    )


def _get_replicaof(service: Service) -> str:
    """Return the master's address as in INFO and ROLE, or "" on the master."""
    status = advertised_status(service)
    primary = None if is_serving_primary(status) else known_primary(status)
    return f"{primary.host} {primary.port}" if primary else ""


def _guaranteed_replicas(service: Service) -> int:
    """Return how many other nodes have a write when it is acknowledged."""
    is_sure = service.settings.replication == "quorum"
    return guaranteed_copies(service.node.membership) if is_sure else 0


def _accept_min_replicas(service: Service, text: bytes) -> ApplyChange:
    sure = _guaranteed_replicas(service)
    reason = f"a write is answered when {sure} others have it: for more use WAIT"
    return _accept_as_noop_if(parse_number(text, 0, INT32_MAX) <= sure, reason)


def _save_points(service: Service) -> str:
    return " ".join(f"{seconds} {changes}" for seconds, changes in service.rdb_saver.points)


def _set_save_points(service: Service, text: bytes) -> ApplyChange:
    points = parse_save_points(printable(text))
    _accept_as_noop_if(
        not (points and service.settings.in_memory), "this node was started with --in-memory"
    )
    return partial(setattr, service.rdb_saver, "points", points)


def _ignored_parameter(name: str, parser: ValueParser, default: str) -> Parameter:
    """Return a parameter without effect, whose value tools can set and read back."""

    def check(service: Service, text: bytes) -> ApplyChange:
        return partial(service.runtime_config.ignored.__setitem__, name, parser(text))

    return Parameter(lambda s: s.runtime_config.ignored.get(name, default), check)


def _yes_or_no(value: object) -> str:
    return "yes" if value else "no"


def _fixed_parameter(value: str, reason: str) -> Parameter:
    return Parameter(lambda _: value, immutable_reason=reason)


_BUSY: Final = "busy-reply-threshold"


def _set_busy_threshold(service: Service, text: bytes) -> ApplyChange:
    """Set busy-reply-threshold. No client gets BUSY here, but a higher value extends the script
    time limit.
    """
    ms = parse_number(text, 0)

    def put() -> None:
        service.runtime_config.ignored[_BUSY] = str(ms)
        service.scripts.script_s_max = max(ms / 1000, SCRIPT_S_MAX) if ms else math.inf

    return put


def _seconds_to_units(seconds: float, units: int, never: int) -> int:
    return never if seconds == math.inf else round(seconds * units)


# ---- The table ---------------------------------------------------------------------------------

_OWN: Final[dict[str, Parameter]] = {
    "maxmemory": Parameter(lambda s: s.settings.memory_bytes_max, _set_memory_max),
    "maxmemory-policy": Parameter(lambda s: s.settings.memory_policy, _set_memory_policy),
    "maxclients": Parameter(lambda s: s.settings.max_clients, _set_max_clients),
    "notify-keyspace-events": Parameter(
        lambda s: format_event_classes(s.settings.notify_keyspace_events), _set_notified_events
    ),
    "slowlog-log-slower-than": Parameter(
        lambda s: _seconds_to_units(s.machine.slow_log.slower_than_s, 1_000_000, -1),
        _set_slowlog_threshold,
    ),
    "slowlog-max-len": Parameter(lambda s: s.machine.slow_log.entries.maxlen, _set_slowlog_max_len),
    "latency-monitor-threshold": Parameter(
        lambda s: _seconds_to_units(s.statistics.reads.spike_s, 1000, 0), _set_latency_threshold
    ),
    "tracking-table-max-keys": Parameter(
        lambda s: s.feeds.tracking.table.keys_max, _set_tracking_max_keys
    ),
    "timeout": _seconds_parameter("idle_s_max"),
    "tcp-keepalive": _seconds_parameter("keepalive_s"),
    "loglevel": Parameter(_log_level, _set_log_level),
    "save": Parameter(_save_points, _set_save_points),
    _BUSY: Parameter(lambda s: s.runtime_config.ignored.get(_BUSY, "5000"), _set_busy_threshold),
    # These report this store's guarantees. Libraries read some on every connect.
    "appendonly": Parameter(lambda s: _yes_or_no(not s.settings.in_memory), _accept_appendonly),
    "appendfsync": Parameter(lambda s: s.settings.fsync, _accept_appendfsync),
    "databases": Parameter(lambda s: s.store.databases.count),
    "requirepass": Parameter(lambda s: "", _accept_empty_requirepass),
    "protected-mode": Parameter(
        lambda s: _yes_or_no(s.settings.redis.is_protected), _accept_protected_mode
    ),
    "proto-max-bulk-len": Parameter(lambda s: s.settings.request_bytes_max, _accept_max_bulk_len),
    "client-query-buffer-limit": Parameter(
        lambda s: s.settings.request_bytes_max, _accept_query_buffer_limit
    ),
    "client-output-buffer-limit": Parameter(
        lambda s: format_limits(s.runtime_config.buffer_limits),
        _set_buffer_limits,
        complete=_merge_buffer_limits,
    ),
    "replicaof": Parameter(_get_replicaof),
    "replica-read-only": Parameter(_get_replica_read_only, _accept_replica_read_only),
    "min-replicas-to-write": Parameter(_guaranteed_replicas, _accept_min_replicas),
    # Ours, under Redis' names.
    "port": _startup_only_parameter(lambda s: s.settings.port, "port"),
    "bind": _startup_only_parameter(lambda s: s.settings.host, "host"),
    "unixsocket": _startup_only_parameter(lambda s: s.settings.unix_socket or "", "unix-socket"),
    "unixsocketperm": _fixed_parameter(
        f"{SOCKET_MODE:o}", "the group of the directory says who may connect"
    ),
    "replica-announce-ip": _startup_only_parameter(
        lambda s: s.settings.advertise_host, "advertise-host"
    ),
    "replica-announce-port": _startup_only_parameter(
        lambda s: s.settings.advertise_port, "advertise-port"
    ),
    "replica-serve-stale-data": Parameter(
        lambda s: _yes_or_no(s.settings.replica_reads == "stale"), _accept_serve_stale_data
    ),
    "dir": _startup_only_parameter(
        lambda s: s.settings.redis_files.save_dir.absolute(), "data-dir"
    ),
    "dbfilename": Parameter(
        lambda s: s.settings.redis_files.dbfilename, immutable_reason="can't set protected config"
    ),
    "tls-port": _startup_only_parameter(
        lambda s: s.settings.port if s.settings.tls else 0, "tls-cert"
    ),
    "tls-cluster": _startup_only_parameter(lambda s: _yes_or_no(s.settings.tls), "tls-cert"),
    "tls-replication": _startup_only_parameter(lambda s: _yes_or_no(s.settings.tls), "tls-cert"),
    "tls-cert-file": _startup_only_parameter(lambda s: s.settings.tls_cert or "", "tls-cert"),
    "tls-key-file": _startup_only_parameter(lambda s: s.settings.tls_key or "", "tls-key"),
    "tls-ca-cert-file": _startup_only_parameter(lambda s: s.settings.tls_ca or "", "tls-ca"),
    "tls-auth-clients": _startup_only_parameter(
        lambda s: _yes_or_no(s.settings.tls_auth_clients), "tls-auth-clients"
    ),
    # Ours, under the names of their flags.
    "replication": _startup_only_parameter(lambda s: s.settings.replication, "replication"),
    "read-mode": _startup_only_parameter(lambda s: s.settings.read_mode, "read-mode"),
    "replica-reads": _startup_only_parameter(lambda s: s.settings.replica_reads, "replica-reads"),
    "secondaries": _startup_only_parameter(lambda s: s.settings.secondaries, "secondaries"),
    "max-request-bytes": _startup_only_parameter(
        lambda s: s.settings.request_bytes_max, "max-request-bytes"
    ),
    "heartbeat-interval": _startup_only_parameter(
        lambda s: f"{s.settings.heartbeat_interval_s:g}", "heartbeat-interval"
    ),
    "election-timeout": _startup_only_parameter(
        lambda s: f"{s.settings.election_timeout_min_s:g}-{s.settings.election_timeout_max_s:g}",
        "election-timeout",
    ),
    "early-failover": _startup_only_parameter(
        lambda s: _yes_or_no(s.settings.early_failover), "early-failover"
    ),
    "preferred-primary": _startup_only_parameter(
        lambda s: s.settings.preferred_primary or "", "preferred-primary"
    ),
    **{name: _ignored_parameter(name, *row) for name, row in SETTABLE.items()},
    **{name: _fixed_parameter(*row) for name, row in FIXED.items()},
}
PARAMETERS: Final[Mapping[str, Parameter]] = dict(
    sorted((_OWN | {older: _OWN[newer] for older, newer in ALIASES.items()}).items())
)

# CONFIG SET changes these on all nodes, overriding their startup values.
FOR_ALL_NODES: Final = frozenset(
    (
        *("maxmemory", "maxmemory-policy", "notify-keyspace-events", "tracking-table-max-keys"),
        *("slowlog-log-slower-than", "slowlog-max-len", "latency-monitor-threshold"),
        *("timeout", "tcp-keepalive", "client-output-buffer-limit", _BUSY),
        *SETTABLE,
    )
)
# These concern one machine (its file limit, its log, its own ``dump.rdb``), so they apply to this
# node only, until it stops.
FOR_THIS_NODE: Final = frozenset(("maxclients", "loglevel", "save"))


def current_value(service: Service, name: str) -> bytes:
    """Return a parameter's value as CONFIG GET shows it."""
    return str(PARAMETERS[name].get(service)).encode()


def prepare_change(service: Service, name: str, value: bytes) -> ApplyChange:
    """Validate a new value, and return the function that applies it. Raises ValueError."""
    change = PARAMETERS[name].set
    if change is None or current_value(service, name) == value:
        return _no_change  # tools write back what they have read
    return change(service, value)
