"""INFO and MEMORY STATS, with Redis' field names.

Rule 1: every field means what it means in Redis. A field about a feature that does not exist here
is omitted, unless 0 is a truthful value, as for the number of forks.
Rule 2: INFO must be cheap, because ioredis sends it on every connect. It never queries another
node, and does no work per key or per client in Python, except for counting the blocked clients.
Only the requested sections are built. It waits for nothing but a CONFIG SET in progress.

Memory: ``used_memory`` is the amount that is compared with ``--max-memory``. Python does not expose
its allocator, so there is no ``allocator_*``. Scripts run in a separate process, so there is no
``used_memory_lua``.

Replication: ``slave0`` and so on are the other members of the cluster, and their offsets are Raft
log indexes. ``attached_replica0`` and so on are real Redis servers that replicate from this node.
Their offsets, like ``repl_backlog_*``, count bytes.

Commandstats: a node counts the calls of its own clients, but applies the writes of all clients. So
``usec_per_call`` is the mean of all executions that this node has timed, and ``usec`` is that mean
times ``calls``. Latencystats is empty, because no percentiles are kept for single commands.
"""

import os
import platform
import resource
import secrets
import sys
import time
from collections import Counter
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Final

from kvstore.node.client_state.client import Client
from kvstore.node.in_place_of_redis.disposable_store import is_persistent
from kvstore.node.memory.resident_memory import read_proc_file, resident_bytes
from kvstore.node.server_commands.admin_commands import NodeRole, applied_index_and_hash
from kvstore.node.server_commands.advertised_master import as_advertised
from kvstore.node.server_commands.discovery_commands import (
    connected_secondaries,
    is_serving_primary,
    known_primary,
    replica_offset_of,
    to_redis_node_id,
)
from kvstore.node.server_commands.registration import handles
from kvstore.node.service.service import Service
from kvstore.protocol.replies import Argv, Double, Reply, Verbatim
from kvstore.protocol.subscription_kind import SubscriptionKind
from kvstore.store.commands.registry import COMMANDS
from kvstore.store.state.function_libraries import decode_libraries
from kvstore.store.state.system_keys import LIBRARIES
from kvstore.system.memory_pools import physical_memory_bytes
from kvstore.version import PROGRAM, REDIS_VERSION
from raft.core.membership import Member
from raft.status import MemberStatus, NodeStatus
from raft.util.libc import IS_LINUX


def command_stats(service: Service) -> Mapping[str, object]:
    """Return the Commandstats section of INFO, with a line for each command that was used."""
    service.collect_command_times()
    times = service.machine.slow_log.command_times
    statistics = service.statistics
    errors: Counter[str] = Counter()
    for (name, _), count in list(statistics.error_counts.items()):
        errors[name] += count
    fields: dict[str, object] = {}
    for name, calls in sorted(statistics.calls_by_command().items()):
        spec = COMMANDS.get(name.partition("|")[0])
        if spec is None:
            continue
        rejected = statistics.rejected_counts[name]
        failed = errors[name] - rejected
        # A subcommand on keys, such as XINFO STREAM, is timed under the name of its command. Other
        # subcommands, such as MEMORY STATS, have a time of their own in ``busy_s``.
        has_own_time = name != spec.name and name in statistics.busy_s
        if name == "EXEC" or (spec.is_for_store and not has_own_time):
            usec = 1e6 * calls * times.overall_mean_s(spec.name)
        else:
            usec = 1e6 * statistics.busy_s.get(name, 0.0)
        fields[f"cmdstat_{name.lower()}"] = (
            f"calls={calls},usec={int(usec)},usec_per_call={usec / max(calls, 1):.2f},"
            f"rejected_calls={rejected},failed_calls={failed}"
        )
    return fields


def error_stats(service: Service) -> Mapping[str, object]:
    """Return the Errorstats section: counts by error code."""
    errors = sorted(service.statistics.errors_by_code().items())
    return {f"errorstat_{code}": f"count={count}" for code, count in errors}


_NO_ID: Final = "0" * 40


def replication_section(service: Service, status: NodeStatus) -> Mapping[str, object]:
    """Return the Replication section of INFO.

    Pass a ``status`` that shows the same master as SENTINEL does, even if that node is not the Raft
    leader. ioredis checks that INFO and SENTINEL agree.
    """
    if is_serving_primary(status):
        others = connected_secondaries(status)
        fields: dict[str, object] = {"role": "master", "connected_slaves": len(others)}
        fields |= {f"slave{n}": _format_secondary(other, status) for n, other in enumerate(others)}
    # A witness has no data. If it reported the role "slave", load balancers would send it reads.
    elif status.is_witness:
        fields = {"role": "witness", "connected_slaves": 0}
        fields |= _master_link_fields(service, status, known_primary(status))
    else:
        fields = {"role": "slave"} | _master_link_fields(service, status, known_primary(status))
        fields |= {
            "slave_read_repl_offset": status.last_index,
            "slave_repl_offset": status.applied_index,
            # A learner reports priority 0, which in Redis means that it is never promoted.
            "slave_priority": 100 if status.is_voter else 0,
            "slave_read_only": int(not service.serves_as_secondary),
            "replica_announced": 1,
            "connected_slaves": 0,
        }
    return fields | {
        # In Redis, the replication id changes when a replica is promoted. Here all nodes share one
        # Raft log across failovers, so the cluster id serves as the replication id.
        "master_replid": to_redis_node_id(status.identity.cluster_id),
        "master_replid2": _NO_ID,
        "master_repl_offset": status.commit_index,
        "second_repl_offset": -1,
        **_attached_replicas(service),
    }


def _format_secondary(other: MemberStatus, status: NodeStatus) -> str:
    state = "online" if other.snapshot is None else "send_bulk"
    lag = "" if other.silent_s is None else f",lag={int(other.silent_s)}"
    return (
        f"ip={other.member.host},port={other.member.port},state={state},"
        f"offset={replica_offset_of(other, status)}{lag}"
    )


def _master_link_fields(
    service: Service, status: NodeStatus, primary: Member | None
) -> dict[str, object]:
    """Return the ``master_*`` fields of INFO replication, for a node that is not the master."""
    fields: dict[str, object] = {}
    if primary is not None:
        fields = {"master_host": primary.host, "master_port": primary.port}
    # This node gets heartbeats only from the Raft leader, which may not be the master shown to
    # clients. If it has not heard from that master, report the time since it heard from the leader.
    silent_s = {m.member: m.silent_s for m in status.members if m.silent_s is not None}
    heard_s = silent_s.get(primary, min(silent_s.values(), default=-1)) if primary else -1
    fields |= {
        "master_link_status": "up" if primary else "down",
        "master_last_io_seconds_ago": int(heard_s),
        "master_sync_in_progress": int(service.node.internal.is_receiving_snapshot),
    }
    if primary is None:
        fields["master_link_down_since_seconds"] = int(service.node.internal.leaderless_s)
    return fields


def _attached_replicas(service: Service) -> dict[str, object]:
    """Return the fields about this node's Redis replicas, as opposed to cluster members."""
    replicas, now_s = service.redis_replicas, service.clock.now_s()
    attached, stream = replicas.attached, replicas.stream
    kept_bytes = 0 if stream is None else stream.backlog_bytes
    fields: dict[str, object] = {
        "repl_backlog_active": int(stream is not None),
        "repl_backlog_size": 0 if stream is None else stream.backlog_bytes_max,
        "repl_backlog_first_byte_offset": 0 if stream is None else stream.offset - kept_bytes + 1,
        "repl_backlog_histlen": kept_bytes,
        "attached_replicas": len(attached),
    }
    for number, each in enumerate(attached):
        fields[f"attached_replica{number}"] = (
            f"ip={each.host},port={each.port},state={each.state},offset={each.offset},"
            f"lag={int(now_s - each.last_input_s)}"
        )
    if stream is not None:
        fields |= {"replica_stream_id": stream.id.decode(), "replica_stream_offset": stream.offset}
    return fields


_UNITS: Final = ("B", "K", "M", "G", "T")
_TOTAL_BYTES: Final = physical_memory_bytes()


def memory_section(service: Service) -> Mapping[str, object]:
    used_bytes, data_bytes = service.memory.used_bytes, service.store.memory_bytes
    peak_bytes = max(service.statistics.memory_peak_bytes, used_bytes)
    resident = resident_bytes()
    stream = service.redis_replicas.stream
    backlog_bytes = 0 if stream is None else stream.backlog_bytes
    return {
        **_size_fields("used_memory", used_bytes),
        **_size_fields("used_memory_rss", resident),
        **_size_fields("used_memory_peak", peak_bytes),
        "used_memory_peak_perc": f"{100 * used_bytes / max(peak_bytes, 1):.2f}%",
        "used_memory_overhead": used_bytes - data_bytes,
        "used_memory_dataset": data_bytes,
        **_size_fields("total_system_memory", _TOTAL_BYTES),
        **_size_fields("maxmemory", service.memory.bytes_max),
        "maxmemory_policy": service.memory.evictor.policy,
        **_script_memory_fields(service),
        "mem_fragmentation_ratio": f"{resident / max(used_bytes, 1):.2f}",
        "mem_fragmentation_bytes": resident - used_bytes,
        "mem_replication_backlog": backlog_bytes,
        # Replicas read from the shared backlog, and have no buffers of their own.
        "mem_total_replication_buffers": backlog_bytes,
        "mem_clients_slaves": 0,
        "mem_clients_normal": service.client_memory.size_bytes,
        "mem_cluster_links": 0,
        "active_defrag_running": int(service.defragmenter.is_running),
    }


def _script_memory_fields(service: Service) -> Mapping[str, object]:
    libraries = service.store.system_value(LIBRARIES) or b""
    scripts_count, scripts_bytes = service.scripts.cache.usage()
    libraries_count, functions_count = _count_libraries(libraries)
    return {
        "used_memory_scripts_eval": scripts_bytes,
        "number_of_cached_scripts": scripts_count,
        "number_of_functions": functions_count,
        "number_of_libraries": libraries_count,
        "used_memory_functions": len(libraries),
        **_size_fields("used_memory_scripts", scripts_bytes + len(libraries)),
    }


@lru_cache(maxsize=1)
def _count_libraries(text: bytes) -> tuple[int, int]:
    """Return the numbers of libraries and functions."""
    libraries = decode_libraries(text)
    return len(libraries), sum(len(library.functions) for library in libraries)


def _size_fields(name: str, size_bytes: int) -> Mapping[str, object]:
    """Return a size field and its ``_human`` variant."""
    size, power = float(size_bytes), 0
    while size >= 1024 and power < len(_UNITS) - 1:
        size, power = size / 1024, power + 1
    text = f"{size:.2f}{_UNITS[power]}" if power else f"{size_bytes}B"
    return {name: size_bytes, f"{name}_human": text}


def memory_stats(service: Service) -> dict[bytes, Reply]:
    """Return the reply to MEMORY STATS, with the Redis fields that apply here."""
    store, total_bytes = service.store, service.memory.used_bytes
    peak_bytes = max(service.statistics.memory_peak_bytes, total_bytes)
    resident = resident_bytes()
    return {
        b"peak.allocated": peak_bytes,
        b"total.allocated": total_bytes,
        b"overhead.total": total_bytes - store.memory_bytes,
        b"keys.count": len(store),
        b"keys.bytes-per-key": store.memory_bytes // max(len(store), 1),
        b"dataset.bytes": store.memory_bytes,
        b"dataset.percentage": Double(100 * store.memory_bytes / max(total_bytes, 1)),
        b"peak.percentage": Double(100 * total_bytes / max(peak_bytes, 1)),
        b"fragmentation": Double(resident / max(total_bytes, 1)),
        b"fragmentation.bytes": resident - total_bytes,
    }


Section = Mapping[str, object]

_RUN_ID: Final = secrets.token_hex(20)  # identifies this process
_SYSTEM: Final = f"{platform.system()} {platform.release()} {platform.machine()}"
_PROGRAM_PATH: Final = os.path.abspath(sys.argv[0])
# How often per second the periodic tasks in ``kvstore/node/connections/cron.py`` run.
_CRON_HZ: Final = 10
_CLOCK_TICKS_PER_S: Final = os.sysconf("SC_CLK_TCK")


class _Node:
    """Caches the node's status for one INFO command.

    Getting the status costs as much as building several sections, so the sections share it.
    """

    def __init__(self, service: Service, *, is_proxied: bool) -> None:
        self.service = service
        self._is_proxied = is_proxied
        self._status: NodeStatus | None = None

    @property
    def status(self) -> NodeStatus:
        if self._status is None:
            self._status = self.service.node.status()
        return self._status

    @property
    def advertised_status(self) -> NodeStatus:
        return as_advertised(self.service, self.status, is_proxied=self._is_proxied)


@handles("INFO")
def info(client: Client, argv: Argv) -> Reply:
    """INFO: the named sections, or the default ones."""
    # Wait for any CONFIG SET in progress, so that INFO shows its effect, as in Redis. Skip that if
    # there is no leader, because the CONFIG SET is then stuck.
    if client.service.node.has_leader:
        client.service.runtime_config.wait_for_config_sets()
    return info_text(client.service, argv, is_proxied=client.is_proxied)


def info_text(service: Service, argv: Argv, *, is_proxied: bool = False) -> Reply:
    """Return the reply to INFO at once, without waiting for a CONFIG SET in progress."""
    wanted = {arg.lower().decode(errors="replace") for arg in argv[1:]} or {"default"}
    node, parts = _Node(service, is_proxied=is_proxied), []
    for title, make in _SECTIONS.items():
        is_default = "default" in wanted and title not in _ON_REQUEST
        if is_default or wanted & {title.lower(), "all", "everything"}:
            fields = "".join([f"{name}:{value}\r\n" for name, value in make(node).items()])
            parts.append(f"# {title}\r\n{fields}")
    return Verbatim("\r\n".join(parts))


def _server_section(service: Service) -> Section:
    uptime_s = int(service.statistics.uptime_s)
    return {
        "redis_version": REDIS_VERSION,
        "kvstore_version": PROGRAM.version,
        "redis_mode": "standalone",
        "os": _SYSTEM,
        "arch_bits": sys.maxsize.bit_length() + 1,
        "multiplexing_api": "epoll" if IS_LINUX else "poll",
        "process_id": os.getpid(),
        "run_id": _RUN_ID,
        "tcp_port": service.settings.port,
        "server_time_usec": time.time_ns() // 1000,
        "uptime_in_seconds": uptime_s,
        "uptime_in_days": uptime_s // 86400,
        "hz": _CRON_HZ,
        "configured_hz": _CRON_HZ,
        "executable": _PROGRAM_PATH,
        "config_file": service.settings.config or "",
        "io_threads_active": 0,
    }


def _clients_section(service: Service) -> Section:
    blocked = [client.blocked for client in list(service.blocked.values())]
    waits = [
        ((each.database, key), condition)
        for each in filter(None, blocked)
        for key, (condition, _) in each.wait_entries.items()
    ]
    return {
        "connected_clients": len(service.clients),
        "cluster_connections": 0,
        "maxclients": service.settings.max_clients,
        "blocked_clients": len(blocked),
        "tracking_clients": len(service.feeds.tracking),
        "pubsub_clients": service.feeds.pubsub.subscribers_count,
        "clients_in_timeout_table": sum(
            b is not None and b.deadline_s is not None for b in blocked
        ),
        "total_watched_keys": sum(len(keys.watches) for keys in service.store.databases),
        "total_blocking_keys": len({key for key, _ in waits}),
        # Only XREADGROUP is also unblocked when its key is deleted.
        "total_blocking_keys_on_nokey": len(
            {key for key, condition in waits if condition.group is not None}
        ),
    }


def _is_loading(service: Service, status: NodeStatus) -> bool:
    """Whether reads get a LOADING error at this node.

    Some clients send no commands as long as INFO reports ``loading:1``.
    """
    settings, node = service.settings, service.node
    if service.machine.is_loading:
        return True
    if settings.witness or (settings.replica_reads == "stale" and not node.halt_reason):
        # Two kinds of nodes never reply LOADING here. A witness has no data to load. With
        # ``--replica-reads stale``, a node serves reads even before it has caught up.
        return False
    return not (status.is_serving and service.has_caught_up)


def _persistence_section(service: Service, status: NodeStatus) -> Section:
    """The ``rdb_*`` fields describe ``dump.rdb``, and the ``aof_*`` fields the Raft log."""
    saves = service.rdb_saver
    fields = {
        "loading": int(_is_loading(service, status)),
        "async_loading": 0,
        "current_cow_peak": 0,
        "current_cow_size": 0,
        "current_cow_size_age": 0,
        "current_fork_perc": "0.00",
        "rdb_changes_since_last_save": saves.unsaved_changes,
        "rdb_bgsave_in_progress": int(saves.current_save_duration_s >= 0),
        "rdb_last_save_time": saves.last_save_s,
        "rdb_last_bgsave_status": "err" if saves.last_error else "ok",
        "rdb_last_bgsave_time_sec": saves.took_s,
        "rdb_current_bgsave_time_sec": saves.current_save_duration_s,
        "rdb_saves": saves.count,
        "rdb_last_cow_size": 0,
        "aof_enabled": int(is_persistent(service.settings)),
        "aof_rewrite_in_progress": 0,
        "aof_rewrite_scheduled": 0,
        "aof_last_rewrite_time_sec": -1,
        "aof_current_rewrite_time_sec": -1,
        "aof_last_bgrewrite_status": "ok",
        "aof_rewrites": 0,
        "aof_rewrites_consecutive_failures": 0,
        "aof_last_write_status": "err" if service.node.internal.disk_space_alarm else "ok",
        "aof_last_cow_size": 0,
        "module_fork_in_progress": 0,
        "module_fork_last_cow_size": 0,
    }
    if fields["aof_enabled"]:
        fields |= {"aof_current_size": service.node.disk.size_bytes, "aof_pending_rewrite": 0}
    return fields


def _stats_section(service: Service) -> Section:
    statistics, context, replicas = (
        service.statistics,
        service.store.context,
        service.redis_replicas,
    )
    pubsub, tracking = service.feeds.pubsub, service.feeds.tracking.table
    excess, denials = statistics.memory_excess, service.access.denial_counts
    received_bytes, receives_count = statistics.traffic.received.totals()
    sent_bytes, sends_count = statistics.traffic.sent.totals()
    return {
        "total_connections_received": statistics.connections_count,
        "total_commands_processed": statistics.commands_count,
        "instantaneous_ops_per_sec": statistics.commands_rate.per_second,
        "total_net_input_bytes": received_bytes,
        "total_net_output_bytes": sent_bytes,
        "instantaneous_input_kbps": f"{statistics.received_rate.per_second / 1024:.2f}",
        "instantaneous_output_kbps": f"{statistics.sent_rate.per_second / 1024:.2f}",
        "rejected_connections": statistics.refusals_count,
        "sync_full": replicas.full_count,
        "sync_partial_ok": replicas.partial_count,
        "sync_partial_err": replicas.partial_error_count,
        "expired_subkeys": context.local.expired_fields_count,
        "expired_keys": context.local.removed_counts["expired"],
        "evicted_keys": context.local.removed_counts["evicted"],
        "evicted_clients": statistics.evicted_clients_count,
        "total_eviction_exceeded_time": int(excess.total_s * 1000),
        "current_eviction_exceeded_time": int(excess.current_s * 1000),
        "keyspace_hits": context.local.hits,
        "keyspace_misses": context.local.misses,
        "pubsub_channels": pubsub.names_count(SubscriptionKind.CHANNEL),
        "pubsub_patterns": pubsub.names_count(SubscriptionKind.PATTERN),
        "pubsubshard_channels": pubsub.names_count(SubscriptionKind.SHARD),
        **dict.fromkeys(_ALWAYS_ZERO, 0),
        "tracking_total_keys": len(tracking.tracked),
        "tracking_total_items": tracking.items_count,
        "tracking_total_prefixes": len(tracking.prefixes),
        "total_error_replies": sum(statistics.errors_by_code().values()),
        "total_reads_processed": receives_count,
        "total_writes_processed": sends_count,
        "acl_access_denied_auth": denials["auth"],
        "acl_access_denied_cmd": denials["command"],
        "acl_access_denied_key": denials["key"],
        "acl_access_denied_channel": denials["channel"],
    }


# Counters that are always 0, because this server has no forks, no I/O threads, and so on.
_ALWAYS_ZERO: Final = (
    *("latest_fork_usec", "total_forks", "migrate_cached_sockets", "slave_expires_tracked_keys"),
    *("unexpected_error_replies", "io_threaded_reads_processed", "io_threaded_writes_processed"),
    *("reply_buffer_shrinks", "reply_buffer_expands"),
)


def _cpu_section(service: Service) -> Section:
    own = resource.getrusage(resource.RUSAGE_SELF)
    ended = resource.getrusage(resource.RUSAGE_CHILDREN)
    return {
        "used_cpu_sys": f"{own.ru_stime:.6f}",
        "used_cpu_user": f"{own.ru_utime:.6f}",
        "used_cpu_sys_children": f"{ended.ru_stime:.6f}",
        "used_cpu_user_children": f"{ended.ru_utime:.6f}",
        **_main_thread_cpu(service.node.loop.thread_id),
    }


def _main_thread_cpu(thread_id: int | None) -> Section:
    """Return the event loop thread's CPU time. Linux only."""
    try:
        text = read_proc_file(f"/proc/self/task/{thread_id}/stat")
        # See proc(5): these are the 14th and 15th field. The name in parentheses may hold spaces.
        user, system = map(int, text.rpartition(b")")[2].split()[11:13])
    except OSError, ValueError:
        return {}
    return {
        "used_cpu_sys_main_thread": system / _CLOCK_TICKS_PER_S,
        "used_cpu_user_main_thread": user / _CLOCK_TICKS_PER_S,
    }


def _raft_section(service: Service, status: NodeStatus) -> Section:
    with service.machine.metadata_lock():
        applied_index, state_hash = applied_index_and_hash(service.store)
    return {
        "raft_role": NodeRole.of(status),
        "raft_term": status.term,
        "raft_commit_index": status.commit_index,
        "raft_applied_index": applied_index,
        "raft_state_hash": f"{state_hash:016x}",
    }


def _keyspace_section(service: Service) -> Section:
    now_ms = service.node.cluster_clock.now_ms()
    return {
        f"db{keys.number}": (
            f"keys={len(keys)},expires={keys.expiring_count},avg_ttl={keys.mean_ttl_ms(now_ms)},"
            f"subexpiry={keys.expiring_hashes_count}"
        )
        for keys in service.store.databases
        if len(keys)
    }


_SECTIONS: Final[Mapping[str, Callable[[_Node], Section]]] = {
    "Server": lambda node: _server_section(node.service),
    "Clients": lambda node: _clients_section(node.service),
    "Memory": lambda node: memory_section(node.service),
    "Persistence": lambda node: _persistence_section(node.service, node.status),
    "Stats": lambda node: _stats_section(node.service),
    "Replication": lambda node: replication_section(node.service, node.advertised_status),
    "CPU": lambda node: _cpu_section(node.service),
    "Modules": lambda node: {},
    "Commandstats": lambda node: command_stats(node.service),
    "Errorstats": lambda node: error_stats(node.service),
    "Latencystats": lambda node: {},
    "Raft": lambda node: _raft_section(node.service, node.status),
    "Cluster": lambda node: {"cluster_enabled": 0},
    "Keyspace": lambda node: _keyspace_section(node.service),
}
# The sections that INFO shows only if they are requested by name, or with "all".
_ON_REQUEST: Final = frozenset({"Commandstats", "Latencystats"})
