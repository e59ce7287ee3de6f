"""INFO: figures under Redis' names.

Rule 1: each figure is true in Redis' meaning. What does not exist here is 0 if that is the truth, as for forks. All
else is left out.
Rule 2: this never asks another node, and takes no time for each key or client that a loop in C could not save:
ioredis sends INFO at each connect. So only the sections that are wanted are made. It waits for CONFIG SET alone.

Read on in ``info_memory.py``, ``info_replication.py`` and ``info_requests.py``.
"""

from __future__ import annotations

import os
import platform
import resource
import secrets
import sys
import time
from collections.abc import Callable, Mapping
from typing import Final

from kvstore.feeds.pubsub import Kind
from kvstore.protocol.replies import Argv, Reply, Verbatim
from kvstore.service.clients import Client
from kvstore.service.cluster_commands import NodeRole
from kvstore.service.info_memory import memory, read_at_once
from kvstore.service.info_replication import replication
from kvstore.service.info_requests import command_stats, error_stats, latency_stats
from kvstore.service.service import REDIS_VERSION, Service
from kvstore.version import PROGRAM
from raft.util.libc import IS_LINUX

Section = Mapping[str, object]

_RUN_ID: Final = secrets.token_hex(20)  # of this process
_SYSTEM: Final = f"{platform.system()} {platform.release()} {platform.machine()}"
_PROGRAM_PATH: Final = os.path.abspath(sys.argv[0])
_LOOKS_PER_S: Final = 10  # at what is due: see ``service_actions`` of the server
_CLOCK_TICKS_PER_S: Final = os.sysconf("SC_CLK_TCK")


def info(client: Client, argv: Argv) -> Reply:
    """The sections that are named, or those that matter most."""
    if client.service.node.has_leader:  # else no CONFIG SET gets an answer soon
        client.service.live_settings.wait_for_earlier(client.id)
    wanted = {arg.lower().decode(errors="replace") for arg in argv[1:]} or {"default"}
    parts = []
    for title, make in _SECTIONS.items():
        is_default = "default" in wanted and title not in _ON_REQUEST
        if is_default or wanted & {title.lower(), "all", "everything"}:
            rows = "".join([f"{name}:{value}\r\n" for name, value in make(client.service).items()])
            parts.append(f"# {title}\r\n{rows}")
    return Verbatim("\r\n".join(parts))


def _server(service: Service) -> Section:
    uptime_s = int(time.monotonic() - service.statistics.started_s)
    return {
        "redis_version": REDIS_VERSION,
        "kvstore_version": PROGRAM.version,
        "redis_mode": "standalone",
        "os": _SYSTEM,
        "arch_bits": 64,
        "multiplexing_api": "epoll" if IS_LINUX else "poll",
        "process_id": os.getpid(),
        "run_id": _RUN_ID,
        "tcp_port": service.settings.port,
        "server_time_usec": time.time_ns() // 1000,
        "uptime_in_seconds": uptime_s,
        "uptime_in_days": uptime_s // 86400,
        "hz": _LOOKS_PER_S,
        "configured_hz": _LOOKS_PER_S,
        "executable": _PROGRAM_PATH,
        "config_file": service.settings.config or "",
        "io_threads_active": 0,
    }


def _clients(service: Service) -> Section:
    blocked = [client.blocked for client in list(service.blocked.values())]
    return {
        "connected_clients": len(service.clients),
        "cluster_connections": 0,
        "maxclients": service.settings.max_clients,
        "blocked_clients": len(blocked),
        "tracking_clients": len(service.feeds.tracking),
        "pubsub_clients": service.feeds.pubsub.listeners_count,
        "clients_in_timeout_table": sum(
            b is not None and b.deadline_s is not None for b in blocked
        ),
        "total_watched_keys": sum(len(keys.watches) for keys in service.store.databases),
    }


def _persistence(service: Service) -> Section:
    """About the ``dump.rdb`` that scripts ask for, and the log, which has everything at any time."""
    saves = service.saves
    rows = {
        "loading": 0,
        "async_loading": 0,
        "current_cow_peak": 0,
        "current_cow_size": 0,
        "current_cow_size_age": 0,
        "current_fork_perc": "0.00",
        "rdb_changes_since_last_save": saves.changes,
        "rdb_bgsave_in_progress": int(saves.running_s >= 0),
        "rdb_last_save_time": saves.last_s,
        "rdb_last_bgsave_status": "err" if saves.trouble else "ok",
        "rdb_last_bgsave_time_sec": saves.took_s,
        "rdb_current_bgsave_time_sec": saves.running_s,
        "rdb_saves": saves.count,
        "rdb_last_cow_size": 0,
        "rdb_last_load_keys_expired": 0,
        "rdb_last_load_keys_loaded": 0,
        "aof_enabled": int(not service.settings.in_memory),
        "aof_rewrite_in_progress": 0,
        "aof_rewrite_scheduled": 0,
        "aof_last_rewrite_time_sec": -1,
        "aof_current_rewrite_time_sec": -1,
        "aof_last_bgrewrite_status": "ok",
        "aof_rewrites": 0,
        "aof_rewrites_consecutive_failures": 0,
        "aof_last_write_status": "err" if service.node.driver.callers.room_trouble else "ok",
        "aof_last_cow_size": 0,
        "module_fork_in_progress": 0,
        "module_fork_last_cow_size": 0,
    }
    if rows["aof_enabled"]:
        rows |= {"aof_current_size": service.node.disk.size_bytes, "aof_pending_rewrite": 0}
    return rows


def _stats(service: Service) -> Section:
    statistics, moment, replicas = service.statistics, service.store.moment, service.replicas
    pubsub, tracking = service.feeds.pubsub, service.feeds.tracking.table
    excess = statistics.memory_excess
    received_bytes, receives_count = statistics.traffic.received.look()
    sent_bytes, sends_count = statistics.traffic.sent.look()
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
        "expired_keys": moment.lost_counts["expired"],
        "evicted_keys": moment.lost_counts["evicted"],
        "evicted_clients": 0,
        "total_eviction_exceeded_time": int(excess.total_s * 1000),
        "current_eviction_exceeded_time": int(excess.now_s * 1000),
        "keyspace_hits": moment.hits,
        "keyspace_misses": moment.misses,
        "pubsub_channels": pubsub.names_count(Kind.CHANNEL),
        "pubsub_patterns": pubsub.names_count(Kind.PATTERN),
        "pubsubshard_channels": pubsub.names_count(Kind.SHARD),
        **dict.fromkeys(_NEVER_HAPPENS, 0),
        "tracking_total_keys": len(tracking.noted),
        "tracking_total_items": tracking.items_count,
        "tracking_total_prefixes": len(tracking.prefixes),
        "total_error_replies": sum(statistics.errors().values()),
        "total_reads_processed": receives_count,
        "total_writes_processed": sends_count,
    }


# No process is forked to save, no memory is moved, no thread of its own reads for clients, and so on.
_NEVER_HAPPENS: Final = (
    *("latest_fork_usec", "total_forks", "migrate_cached_sockets", "slave_expires_tracked_keys"),
    *("active_defrag_hits", "active_defrag_misses"),
    *("active_defrag_key_hits", "active_defrag_key_misses"),
    *("total_active_defrag_time", "current_active_defrag_time"),
    *("unexpected_error_replies", "io_threaded_reads_processed", "io_threaded_writes_processed"),
    *("reply_buffer_shrinks", "reply_buffer_expands"),
)


def _cpu(service: Service) -> Section:
    own = resource.getrusage(resource.RUSAGE_SELF)
    ended = resource.getrusage(resource.RUSAGE_CHILDREN)
    return {
        "used_cpu_sys": f"{own.ru_stime:.6f}",
        "used_cpu_user": f"{own.ru_utime:.6f}",
        "used_cpu_sys_children": f"{ended.ru_stime:.6f}",
        "used_cpu_user_children": f"{ended.ru_utime:.6f}",
        **_main_thread(service.node.loop.thread_id),
    }


def _main_thread(thread_id: int | None) -> Section:
    """The same of the thread that does all quick work. Only Linux tells it."""
    try:
        text = read_at_once(f"/proc/self/task/{thread_id}/stat")
    except OSError:
        return {}
    # See proc(5): these are the 14th and 15th field. The name in parentheses may hold spaces.
    user, system = text.rpartition(b")")[2].split()[11:13]
    return {
        "used_cpu_sys_main_thread": int(system) / _CLOCK_TICKS_PER_S,
        "used_cpu_user_main_thread": int(user) / _CLOCK_TICKS_PER_S,
    }


def _raft(service: Service) -> Section:
    status = service.node.status()
    with service.machine.lock:
        store = service.store
        applied_index, state_hash = store.applied_index, store.state_hash
    return {
        "raft_role": NodeRole.of(status),
        "raft_term": status.term,
        "raft_commit_index": status.commit_index,
        "raft_applied_index": applied_index,
        "raft_state_hash": f"{state_hash:016x}",
    }


def _keyspace(service: Service) -> Section:
    now_ms = service.node.cluster_clock.now_ms()
    return {
        f"db{keys.number}": (
            f"keys={len(keys)},expires={keys.expiring_count},avg_ttl={keys.mean_ttl_ms(now_ms)}"
        )
        for keys in service.store.databases
        if len(keys)
    }


_SECTIONS: Final[Mapping[str, Callable[[Service], Section]]] = {
    "Server": _server,
    "Clients": _clients,
    "Memory": memory,
    "Persistence": _persistence,
    "Stats": _stats,
    "Replication": replication,
    "CPU": _cpu,
    "Modules": lambda service: {},
    "Commandstats": command_stats,
    "Errorstats": error_stats,
    "Latencystats": latency_stats,
    "Raft": _raft,
    "Cluster": lambda service: {"cluster_enabled": 0},
    "Keyspace": _keyspace,
}
# These are shown if asked for, or with all others.
_ON_REQUEST: Final = frozenset({"Commandstats", "Latencystats"})
