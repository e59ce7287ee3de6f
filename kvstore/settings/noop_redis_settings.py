"""Redis settings that have no effect here.

They exist because applications read and set them at startup. Each defaults to the value that best
describes what this store does. Most can be set and read back. Those where another value would
promise a feature that this store lacks, such as ``cluster-enabled``, are read-only.
"""

import re
import shlex
from collections.abc import Iterable
from typing import Final

from kvstore.protocol.arguments import INT64_MAX, printable
from kvstore.settings.redis_values import (
    INT32_MAX,
    YES_OR_NO,
    ValueParser,
    enum_parser,
    parse_bytes,
    parse_number,
)


def _integer_parser(low: int, high: int = INT32_MAX) -> ValueParser:
    return lambda text: str(parse_number(text, low, high))


def _size_parser(low: int = 0) -> ValueParser:
    return lambda text: str(parse_bytes(text, low))


def _parse_size_or_percent(text: bytes) -> str:
    if not (share := re.fullmatch(rb"(\d{1,9})%", text)):
        return str(parse_bytes(text))
    if int(share[1]) > 100:
        raise ValueError("percentage argument must be less or equal to 100")
    return text.decode()


def _parse_percentiles(text: bytes) -> str:
    try:
        values = [float(token) for token in text.split()]
    except ValueError:
        raise ValueError("Invalid latency-tracking-info-percentiles parameters") from None
    if not all(0 <= value <= 100 for value in values):
        raise ValueError(
            "latency-tracking-info-percentiles parameters should sit between [0.0,100.0]"
        )
    return " ".join(f"{value:g}" for value in values)


# ---- Tables of names and default values ----

_SETTABLE: Final[tuple[tuple[ValueParser, str], ...]] = (
    (
        YES_OR_NO,
        """
activerehashing=yes aof-disable-auto-gc=no aof-load-truncated=yes aof-rewrite-incremental-fsync=yes
aof-timestamp-enabled=no aof-use-rdb-preamble=yes cluster-allow-pubsubshard-when-down=yes
cluster-allow-reads-when-down=no cluster-allow-replica-migration=yes cluster-replica-no-failover=no
cluster-require-full-coverage=yes cluster-slot-stats-enabled=no crash-log-enabled=yes
crash-memcheck-enabled=no dynamic-hz=yes jemalloc-bg-thread=no latency-tracking=yes
lazyfree-lazy-eviction=no lazyfree-lazy-expire=no lazyfree-lazy-server-del=no lazyfree-lazy-user-del=no
lazyfree-lazy-user-flush=no no-appendfsync-on-rewrite=no rdb-del-sync-files=no
rdb-save-incremental-fsync=no rdbchecksum=no rdbcompression=no repl-disable-tcp-nodelay=no
repl-diskless-sync=no replica-ignore-disk-write-errors=no replica-ignore-maxmemory=yes
replica-lazy-flush=no stop-writes-on-bgsave-error=no activedefrag=no
dual-channel-replication-enabled=no extended-redis-compatibility=no
""",
    ),
    (
        _integer_parser(0),
        """
auto-aof-rewrite-percentage=100 cluster-migration-barrier=1 cluster-replica-validity-factor=10 hz=10
lfu-decay-time=1 lfu-log-factor=10 list-compress-depth=0 min-replicas-max-lag=10
repl-diskless-sync-delay=5 repl-diskless-sync-max-replicas=0 replica-priority=100 shutdown-timeout=10
acllog-max-len=128 prefetch-batch-max-size=16 active-defrag-cycle-us=500
""",
    ),
    (_integer_parser(1, 64), "maxmemory-samples=5"),
    (_integer_parser(1), "repl-ping-replica-period=10 repl-timeout=60"),
    (
        _integer_parser(1),
        "lookahead=16 max-new-connections-per-cycle=10 max-new-tls-connections-per-cycle=1",
    ),
    (_integer_parser(1, 10), "active-expire-effort=1"),
    (_integer_parser(0, 100), "maxmemory-eviction-tenacity=10"),
    (_integer_parser(1, 99), "active-defrag-cycle-max=25 active-defrag-cycle-min=1"),
    (
        _integer_parser(0, 1000),
        "active-defrag-threshold-lower=10 active-defrag-threshold-upper=100",
    ),
    (_integer_parser(-INT32_MAX - 1), "list-max-listpack-size=-2"),
    (
        _integer_parser(0, INT64_MAX),
        """
cluster-node-timeout=15000 hash-max-listpack-entries=512
repl-backlog-ttl=3600 set-max-intset-entries=512 set-max-listpack-entries=128
stream-node-max-entries=100 zset-max-listpack-entries=128
""",
    ),
    (_integer_parser(1, INT64_MAX), "active-defrag-max-scan-fields=1000"),
    (
        _size_parser(),
        """
auto-aof-rewrite-min-size=67108864 cluster-link-sendbuf-limit=0 hash-max-listpack-value=64
hll-sparse-max-bytes=3000 set-max-listpack-value=64 stream-node-max-bytes=4096
zset-max-listpack-value=64 replica-full-sync-buffer-limit=0
""",
    ),
    (_size_parser(1), "active-defrag-ignore-bytes=104857600 repl-backlog-size=1048576"),
    (_parse_size_or_percent, "maxmemory-clients=0"),
    (_parse_percentiles, "latency-tracking-info-percentiles='50 99 99.9'"),
    (enum_parser("disabled", "on-empty-db", "swapdb"), "repl-diskless-load=disabled"),
    (enum_parser("no", "yes", "clients"), "sanitize-dump-payload=yes"),
    (enum_parser("ignore", "panic", "panic-on-replicas"), "propagation-error-behavior=ignore"),
    (printable, "ignore-warnings= proc-title-template='{title} {listen-addr} {server-mode}'"),
)

IMMUTABLE: Final = "can't set immutable config"

# The read-only settings with their values, grouped by the error message with which CONFIG SET
# refuses them. The settings under IMMUTABLE are read-only in Redis too.
_FIXED: Final = {
    IMMUTABLE: """
aclfile= always-show-logo=no aof_rewrite_cpulist= aof-rewrite-cpulist= appenddirname=appendonlydir
appendfilename=appendonly.aof bgsave_cpulist= bgsave-cpulist= bio_cpulist= bio-cpulist=
cluster-config-file=nodes.conf cluster-enabled=no cluster-port=0 disable-thp=no
enable-debug-command=no enable-module-command=no enable-protected-configs=no io-threads=1
io-threads-do-reads=no server_cpulist= server-cpulist= set-proc-title=no
socket-mark-id=0 supervised=no tcp-backlog=128
""",
    "this store has nothing like it": """
bind-source-addr= cluster-announce-bus-port=0 cluster-announce-hostname=
cluster-announce-human-nodename= cluster-announce-ip= cluster-announce-port=0
cluster-announce-tls-port=0 cluster-preferred-endpoint-type=ip replica-announced=yes
shutdown-on-sigint=default shutdown-on-sigterm=default tls-ca-cert-dir= tls-ciphers= tls-ciphersuites=
tls-client-cert-file= tls-client-key-file= tls-client-key-file-pass= tls-dh-params-file=
tls-key-file-pass= tls-prefer-server-ciphers=no tls-protocols= tls-session-cache-size=20480
tls-session-cache-timeout=300 tls-session-caching=yes hide-user-data-from-log=no locale-collate=
""",
    "say ACL SETUSER name allchannels": "acl-pubsub-default=resetchannels",
    "the nodes know each other by --cluster-secret-file": "masterauth= masteruser=",
    "let the service manager set it, as OOMScoreAdjust= of systemd does": """
oom-score-adj=no oom-score-adj-values='0 200 800'
""",
}


def _parse_name_value_pairs(text: str) -> Iterable[tuple[str, str]]:
    for token in shlex.split(text):
        name, _, value = token.partition("=")
        yield name, value


# Maps the name of each setting that CONFIG SET accepts to (parser, default value).
SETTABLE: Final = {
    name: (form, value) for form, text in _SETTABLE for name, value in _parse_name_value_pairs(text)
}
# Maps the name of each read-only setting to (value, the reason why it can't be changed).
FIXED: Final = {
    name: (value, why)
    for why, text in _FIXED.items()
    for name, value in _parse_name_value_pairs(text)
}

# More directives that a redis.conf may contain, and that are silently ignored. They tune the
# internals of Valkey or other Redis releases, or concern only replicas or Redis Cluster.
UNLISTED: Final = """
appendfsync replica-read-only replica-serve-stale-data tls-cluster tls-replication
list-max-ziplist-entries list-max-ziplist-value aof-load-corrupt-tail-max-size
primaryauth primaryuser rdb-version-check stream-idmp-duration stream-idmp-maxsize
array-slice-size array-sparse-kmax array-sparse-kmin vset-force-single-threaded-execution
hash-min-template-entries hash-max-template-entries hash-rdb-load-min-template-entries
hash-rdb-load-max-template-entries hash-rdb-load-template-disassembly-threshold
key-memory-histograms hash-seed mptcp repl-mptcp tls-auto-reload-interval
rdma-bind rdma-completion-vector rdma-rx-size
cluster-compatibility-sample-ratio cluster-blacklist-ttl cluster-manual-failover-timeout
cluster-announce-client-ipv4 cluster-announce-client-ipv6 cluster-announce-client-port
cluster-announce-client-tls-port cluster-config-save-behavior cluster-databases
cluster-slot-migration-handoff-max-lag-bytes cluster-slot-migration-write-pause-timeout
cluster-slot-migration-log-max-len slot-migration-max-failover-repl-bytes
commandlog-request-larger-than commandlog-large-request-max-len commandlog-reply-larger-than
commandlog-large-reply-max-len
backupdirname backup-sealed-ttl off-cpu-tracking repl-compression repl-throttling-enabled
"""

# The directives that this server can't honor. Each maps to (pattern, explanation). A value that
# matches the pattern is harmless, and is ignored. Any other value gets a warning with the
# explanation. An error would keep a node from starting with a redis.conf that works for Redis.
NOT_HONORED: Final = {
    name: (harmless, instead)
    for names, harmless, instead in (
        (
            "min-replicas-to-write",
            "0",
            "a write is on a majority of the nodes, and a single node takes it alone. For more copies, run three nodes",
        ),
        (
            "maxmemory-clients",
            "0%?",
            "it has no limit of its own. Set maxmemory, which covers the clients' buffers too",
        ),
        (
            "client-query-buffer-limit",
            r"\d+gb?|\d{9,}|(\d{3,}|6[4-9]|[7-9]\d)mb",
            "set proto-max-bulk-len, which limits a whole request here",
        ),
        ("acllog-max-len", "128", "ACL LOG keeps 128 entries. The node's log has the refusals too"),
        (
            "oom-score-adj",
            "no",
            "let the service manager set it, as OOMScoreAdjust= of systemd does",
        ),
        (
            "server_cpulist server-cpulist bio_cpulist bio-cpulist aof_rewrite_cpulist aof-rewrite-cpulist bgsave_cpulist bgsave-cpulist",
            "",
            "use taskset, or CPUAffinity= of systemd",
        ),
        ("socket-mark-id", "0", "packets get no mark. Let the firewall match the port or the user"),
        (
            "bind-source-addr",
            "",
            "the routing table chooses the address for connections to other nodes",
        ),
        (
            "shutdown-on-sigint shutdown-on-sigterm",
            "default|now|force",
            "a stop loses no write, and renews the dump only if there are save points",
        ),
        (
            "supervised",
            "no|auto|systemd",
            "the node notifies only systemd. Use Upstart without expect stop",
        ),
        ("enable-debug-command", "no", "there is no DEBUG here"),
        ("enable-module-command", "no", "there are no modules here"),
        (
            "enable-protected-configs",
            "no",
            "CONFIG SET can't change dir or dbfilename: restart the node with them",
        ),
        ("gopher-enabled", "no", "Gopher is not served"),
        ("locale-collate", "|C|POSIX", "SORT ALPHA and scripts compare bytes"),
        (
            "availability-zone",
            "",
            "INFO and HELLO name no zone. List the nearest node first in the client",
        ),
        ("log-timestamp-format", "iso8601", "the log has times in ISO 8601"),
    )
    for name in names.split()
}


def explain_unkept(name: str, value: str) -> str:
    """Return why a parsed value of a SETTABLE setting promises what this store lacks, or ""."""
    if name == "replica-priority" and value == "0":
        return "any voter may become the primary: use --preferred-primary, or --learner"
    if name == "maxmemory-clients" and int(value.rstrip("%")):
        return NOT_HONORED[name][1]
    if name == "acllog-max-len" and int(value) > int(SETTABLE[name][1]):
        return NOT_HONORED[name][1]
    return ""


# The settings that also have an older name in Redis, with "slave" for "replica" or "ziplist" for
# "listpack".
_HAVE_OLDER_NAMES: Final = """
cluster-replica-no-failover cluster-replica-validity-factor hash-max-listpack-entries
hash-max-listpack-value list-max-listpack-size min-replicas-max-lag min-replicas-to-write
repl-ping-replica-period replica-announce-ip replica-announce-port replica-ignore-maxmemory
replica-lazy-flush replica-priority replica-read-only replica-serve-stale-data replicaof
zset-max-listpack-entries zset-max-listpack-value
"""
ALIASES: Final = {
    "lua-time-limit": "busy-reply-threshold",
    **{
        name.replace("replica", "slave").replace("listpack", "ziplist"): name
        for name in _HAVE_OLDER_NAMES.split()
    },
}
# Valkey has two more aliases. They are accepted in a redis.conf, but CONFIG does not list them.
DIRECTIVE_ALIASES: Final = {
    **ALIASES,
    "commandlog-execution-slower-than": "slowlog-log-slower-than",
    "commandlog-slow-execution-max-len": "slowlog-max-len",
}
