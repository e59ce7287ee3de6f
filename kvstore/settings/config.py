"""``Settings``: the table of all settings, with each one's names, type, default and scope.

Each field of ``Settings`` declares one *row* of that table. Flags, environment variables, the TOML
file, Redis' directives, CONFIG and the manual's tables are all derived from the rows.
``kvstore/settings/rows.py`` explains a row, and ``kvstore/settings/parsing.py`` reads the values.

To add a setting, add its field here, and check it against other settings in
``kvstore/settings/validation.py``. Declare it with ``directive`` if it is a Redis setting that
needs no flag.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from typing import Final, Literal, get_args

from kvstore.protocol.arguments import DATABASES, DATABASES_MAX
from kvstore.protocol.timeouts import KEEPALIVE_S
from kvstore.settings import value_types as types
from kvstore.settings.address import Address
from kvstore.settings.buffer_limits import BufferLimits
from kvstore.settings.fd_limit import fit_clients_to_fd_limit
from kvstore.settings.redis_data_files import RedisDataFiles
from kvstore.settings.redis_values import INT32_MAX
from kvstore.settings.rows import Scope, directive, flag, rows_of
from raft.transport.tls import TlsFiles

Replication = Literal["quorum", "async"]
Fsync = Literal["always", "no"]
ReadMode = Literal["quorum", "lease"]
# Which keys are evicted when the data reaches --max-memory, with Redis' names and order.
MemoryPolicy = Literal[
    "volatile-lru",
    "volatile-lfu",
    "volatile-random",
    "volatile-ttl",
    "allkeys-lru",
    "allkeys-lfu",
    "allkeys-random",
    "noeviction",
]
ReplicaReads = Literal["linearizable", "stale"]
Secondaries = Literal["serve", "refuse"]
LogFormat = Literal["text", "json"]

MEMORY_POLICIES: Final[tuple[MemoryPolicy, ...]] = get_args(MemoryPolicy)

# The exit statuses for problems that a restart can't fix. A process manager should not restart the
# server after these.
EXIT_CONFIG: Final = 78  # the data directory, node name or cluster is wrong (EX_CONFIG)
EXIT_REMOVED: Final = 79  # the node was removed from its cluster

PEER_PORT_OFFSET: Final = 10_000  # the same offset as Redis Cluster's bus port
LOCAL_PORTS: Final = (6379, 6380, 6381)  # where a node without --join looks for its cluster
# The allowed range of --max-request-bytes. A request must fit into one log entry, and into one
# frame between nodes.
REQUEST_BYTES_RANGE: Final = (1024, 64 * 1024**2)
LOG_BYTES_MIN: Final = 1024**2
LOG_BYTES: Final = 64 * 1024**2
# A witness keeps a longer log. While one data node is down, the witness has the only other copy of
# the new entries.
WITNESS_LOG_BYTES: Final = 1024**3
EVERY_INTERFACE: Final = ("0.0.0.0", "::")
# The default permissions of --unix-socket. Connecting needs write permission, which this gives to
# the node's user and the file's group.
SOCKET_MODE: Final = 0o660
MEMORY_DIR: Final = Path("/dev/shm")  # Linux's memory-backed file system
# The election timeout must span at least two heartbeats, so that a single lost heartbeat does not
# cause an election.
HEARTBEATS_PER_ELECTION_TIMEOUT_MIN: Final = 2
SILENCE_S_MAX: Final = 12 * 3600
# The upper limit of ``slowlog-max-len``. It bounds memory, as each entry takes up to 4 KiB.
SLOW_COMMANDS_MAX: Final = 100_000
# The level in Python's ``logging`` for each value of ``log_level``.
LOG_LEVELS: Final = {
    "debug": 10,
    "verbose": 15,
    "info": 20,
    "warning": 30,
    "error": 40,
    "nothing": 40,
}
_SECONDS: Final = types.integer(0, INT32_MAX)


class ConfigError(Exception):
    """A setting is wrong. The text says which one, where it was set, and what would be right."""


class OwnAddressUnknownError(ConfigError):
    """This node can't tell its own address yet. That may change, for instance while its machine boots."""


@dataclass(frozen=True, slots=True)
class RawValue:
    """The unparsed text of a setting. ``origin`` names its flag, variable or line, for errors."""

    text: str
    origin: str


class Mistake(str):
    """A warning about a wrong setting. The node still starts, but --check-config fails."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class RedisOptions:
    """Redis options that have no equivalent KV Store flag.

    They come from a redis.conf, or from the environment variables of Redis' Docker images.
    """

    is_given: bool = False  # whether the node was given Redis-style options, such as a redis.conf
    # Whether the node runs alone, without a cluster. It does if it was given Redis-style options,
    # and no cluster flag such as --join.
    is_single_node: bool = False
    password: str = field(default="", repr=False)  # the value of ``requirepass``
    # Redis' ``protected-mode``. If it is off, users without a password may connect from any host.
    is_protected: bool = True
    # The ``user`` directives, each as (origin, arguments). An origin is, for example, "redis.conf:
    # line 3".
    users: tuple[tuple[str, tuple[str, ...]], ...] = field(default=(), repr=False)
    # Where Redis keeps its RDB and AOF files. Use ``redis_files`` instead of reading this field.
    data_files: RedisDataFiles | None = None
    # The addresses in ``bind`` other than ``Settings.host``. The node listens there for clients,
    # but not for peers. As in Redis, a leading dash means that the address may be unavailable.
    more_hosts: tuple[str, ...] = ()
    socket_group: str = ""
    disabled_commands: tuple[str, ...] = ()
    # The values of directives that have no effect. They are kept so that CONFIG GET returns them.
    ignored: Mapping[str, str] = field(default_factory=dict, hash=False)
    unneeded: tuple[str, ...] = ()  # the names of the directives that have no effect
    # Warnings to log at startup. If one is of type ``Mistake``, --check-config fails.
    warnings: tuple[str, ...] = ()


def _check_clients(settings: Settings, count: int) -> None:
    if (allowed := fit_clients_to_fd_limit(count)) < count:
        raise ValueError(
            "The operating system is not able to handle the specified number of clients, "
            f"try with {allowed}"
        )


def _check_save_points(settings: Settings, points: object) -> None:
    if points and settings.in_memory:
        raise ValueError("this node was started with --in-memory")


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """All settings of a server. They have been checked, also against each other."""

    node_id: str = flag(
        "node-id",
        types.NAME,
        "Name of this node: letters, digits, dots, dashes and underscores.",
        derived="node1; witness for a witness; with --bootstrap-expect, and for a learner that finds its own address, the "
        "advertised address, such as 10.0.0.1-6379",
        group="The node and its addresses",
    )
    host: str = flag(
        "host",
        types.BIND_HOST,
        "Address to listen on. 0.0.0.0 means every network interface. * adds IPv6, if the machine "
        "has it.",
        derived="127.0.0.1; every interface for a learner whose --join names other machines",
        redis="bind",
    )
    advertise_host: str = flag(
        "advertise-host",
        types.HOST,
        "Address that clients and other nodes use to reach this node.",
        derived="the same as --host; if that is every interface, the address in --join that belongs "
        "to this machine; for a learner without --host, the address by which it reaches --join",
        redis="replica-announce-ip",
    )
    # Only a redis.conf can set this to 0. Clients then connect through ``unix_socket``.
    port: int = flag("port", types.PORT, "Port for clients.", "6379", redis="port")
    peer_port: int = flag(
        "peer-port",
        types.PORT,
        "Port for the other nodes of the cluster.",
        derived=f"--port + {PEER_PORT_OFFSET}",
    )
    advertise_port: int = flag(
        "advertise-port",
        types.PORT,
        "Client port as seen from outside, if Docker or NAT maps it to another number.",
        derived="the same as --port",
        redis="replica-announce-port",
    )
    advertise_peer_port: int = flag(
        "advertise-peer-port",
        types.PORT,
        "Peer port as seen from outside, if Docker or NAT maps it to another number.",
        derived="the same as --peer-port",
    )
    http_port: int | None = flag(
        "http-port",
        types.PORT,
        "HTTP port for health checks, Prometheus metrics, backups, and a web page that shows the "
        "cluster.",
    )
    unix_socket: Path | None = flag(
        "unix-socket",
        types.PATH,
        "Also serve local clients through this socket file, without TLS. The node's user and the file's "
        "group can connect. If the directory has the setgid bit, the file gets the directory's group.",
        redis="unixsocket",
    )
    service_name: str = flag(
        "service-name",
        types.NAME,
        "Name of the master for clients that use Redis Sentinel. The same on every node.",
        "mymaster",
    )
    # With --in-memory, the data directory is placed under MEMORY_DIR.
    data_dir: Path = flag(
        "data-dir",
        types.DIRECTORY,
        "Directory for the data. Each node needs its own.",
        derived="data/NODE-ID; data/learner-PORT for a learner that finds its own address",
        redis="dir",
    )
    in_memory: bool = flag(
        "in-memory",
        types.SWITCH,
        f"Keep the data in memory ({MEMORY_DIR}), not on disk. It survives as long as a majority of the "
        "nodes keeps running. A restarted node copies everything from the others.",
        "false",
    )

    primary: bool = flag(
        "primary",
        types.SWITCH,
        "Create a new cluster if the data directory is empty. If --join names other nodes, each must "
        "first answer that it has no cluster; if one has, this node joins it. Without --join, it only "
        "returns to a cluster that it was a member of. With existing data this flag has no effect: "
        "the nodes elect their primary.",
        "false",
        group="Create or join a cluster",
    )
    bootstrap_expect: int = flag(
        "bootstrap-expect",
        types.COUNT,
        "Create the cluster as soon as this many nodes have found each other. Use it instead of "
        "--primary, with the same number on every node. It has no effect once there is a cluster.",
        unset=0,
    )
    # After parsing, this has only the other nodes: this node's own address is removed.
    join: tuple[Address, ...] = flag(
        "join",
        types.ADDRESSES,
        "Client addresses of some nodes of the cluster. This node's own address may be in the list.",
        derived="ports 6379, 6380 and 6381 of this host, except its own",
    )
    learner: bool = flag(
        "learner",
        types.SWITCH,
        "Join as a learner: a full copy of the data that never votes, for the applications on this "
        "machine. No effect on a node that is a member already.",
        "false",
    )
    witness: bool = flag(
        "witness",
        types.SWITCH,
        "Be the witness: a voter that keeps the newest log but no data, for a small third machine "
        "beside two good ones. It serves no clients. Give this flag at every start of the node.",
        "false",
    )
    restore_from: Path | None = flag(
        "restore-from",
        types.FILE,
        "Create a new cluster from this backup, if the data directory is empty. With "
        "--bootstrap-expect every node may have this flag: one that has the file restores, and the "
        "others join it. With --primary, this node also restores if the others are down, unless one "
        "in --join belongs to a running cluster. With only --join, this node waits for another one "
        "to restore the same file. With this flag, a node refuses to start on other data, and "
        "joins no cluster that has other data.",
    )
    restore_unprotected: bool = flag(
        "restore-unprotected",
        types.SWITCH,
        "With --restore-from: the new cluster may be without a password, although the backup's "
        "cluster had one, or may have had one.",
        "false",
    )

    replication: Replication = flag(
        "replication",
        types.choice(*get_args(Replication)),
        "quorum: a write gets its OK once a majority of the nodes has it on disk. async: a plain SET, "
        "MSET, SETEX or FLUSHALL gets its OK once the primary has it on disk. That is faster, but the "
        "latest of these writes are lost if the primary dies or is replaced.",
        "quorum",
        redis="replication",
        group="Durability and consistency",
    )
    fsync: Fsync = flag(
        "fsync",
        types.choice(*get_args(Fsync)),
        "always: flush the log to disk before a write counts. no: leave that to the operating system. "
        "A power failure can then lose acknowledged writes.",
        "always",
    )
    read_mode: ReadMode = flag(
        "read-mode",
        types.choice(*get_args(ReadMode)),
        "quorum: before it answers a read, the primary checks with a majority that it is still the "
        "primary. lease: it relies on its clock instead, which is faster, but needs clocks that run at "
        "nearly the same speed. The same on every node.",
        "quorum",
        redis="read-mode",
    )
    replica_reads: ReplicaReads = flag(
        "replica-reads",
        types.choice(*get_args(ReplicaReads)),
        "How a secondary answers reads after READONLY. linearizable: it asks the primary first. stale: "
        "it answers from its own copy, which may be old, but works without a majority.",
        "linearizable",
        redis="replica-reads",
    )
    secondaries: Secondaries = flag(
        "secondaries",
        types.choice(*get_args(Secondaries)),
        "serve: every node takes all requests of Redis clients. refuse: secondaries redirect clients to "
        "the primary. The same on every node.",
        "serve",
        redis="secondaries",
    )

    heartbeat_interval_s: float = flag(
        "heartbeat-interval",
        types.SECONDS,
        "How often an idle primary sends heartbeats to the other nodes.",
        "2.0",
        redis="heartbeat-interval",
        group="Failover",
    )
    election_timeout_s: tuple[float, float] = flag(
        "election-timeout",
        types.SECONDS_RANGE,
        "A secondary starts an election after this many seconds without a heartbeat. Each time it picks "
        f"a random number in this range. MIN must be at least {HEARTBEATS_PER_ELECTION_TIMEOUT_MIN} "
        "heartbeat intervals.",
        "5.0-8.0",
        redis="election-timeout",
    )
    early_failover: bool = flag(
        "early-failover",
        types.YES_NO,
        "Whether a primary is replaced before the election timeout while there are requests: within "
        "about a second if it is silent, after some seconds if it is slow or misses a link. The same "
        "on every node.",
        "yes",
        redis="early-failover",
    )
    silence_timeout_min_s: float = flag(
        "min-silence-timeout",
        types.SECONDS,
        "The shortest silence after which a primary is replaced. If that is less than a second, the "
        "wait grows towards one after the nodes have answered late. The same on every node.",
        derived="0.3, or 1 with --replication async",
        redis="min-silence-timeout",
    )
    preferred_primary: str | None = flag(
        "preferred-primary",
        types.NAME,
        "Name of the voter that becomes the primary once it has been healthy and up to date for a "
        "minute. The same on every node.",
        redis="preferred-primary",
    )

    password_file: Path | None = flag(
        "password-file",
        types.FILE,
        "File with the password for clients in its first line. Passwords in further lines work too, so "
        "that you can change the password step by step. The same on every node.",
        derived="none: only clients on this host are served",
        group="Passwords and TLS",
    )
    acl_file: Path | None = flag(
        "acl-file",
        types.FILE,
        "Redis ACL file, such as users.acl, with the cluster's users. A restart, ACL LOAD or "
        "an import applies an edit. The same on every node.",
        redis="aclfile",
    )
    cluster_secret_file: Path | None = flag(
        "cluster-secret-file",
        types.FILE,
        "File with the secret that lets a node into the cluster. The same on every node.",
        derived="~/.kv-store/cluster-secret, created by the first node on a host",
    )
    tls_cert: Path | None = flag(
        "tls-cert",
        types.FILE,
        "The node's certificate (PEM). It turns on TLS for clients and between nodes. "
        "kv-cluster certs creates one.",
        redis="tls-cert-file",
    )
    tls_key: Path | None = flag(
        "tls-key", types.FILE, "Private key of that certificate.", redis="tls-key-file"
    )
    tls_ca: Path | None = flag(
        "tls-ca",
        types.FILE,
        "Certificate of the CA that signed the certificates of all nodes, and of clients.",
        redis="tls-ca-cert-file",
    )
    tls_auth_clients: bool = flag(
        "tls-auth-clients",
        types.YES_NO,
        "Whether clients need a certificate too.",
        "no",
        redis="tls-auth-clients",
    )
    sentinel_auth: bool = flag(
        "sentinel-auth",
        types.YES_NO,
        "Whether clients need the password for SENTINEL commands too. Most libraries do not send it "
        "when they ask a Sentinel for the master.",
        "no",
    )
    access_optional: bool = flag(
        "access-optional",
        types.SWITCH,
        "For the time in which you introduce passwords or TLS: also accept clients from any host "
        "without a password or TLS, and nodes without TLS. It suspends a password or client "
        "certificates only once every node has this flag.",
        "false",
    )

    max_clients: int = flag(
        "max-clients",
        types.COUNT,
        "Maximum number of client connections.",
        "10000",
        redis="maxclients",
        scope=Scope.NODE,
        check=_check_clients,
        group="Limits (64MiB, 64mb and 67108864 are the same size)",
    )
    # --databases is only a minimum: the cluster uses the highest value that any node was given.
    databases: int = flag(
        "databases",
        types.COUNT,
        f"Number of databases for SELECT, up to {DATABASES_MAX}. The cluster uses the highest number "
        "that any node was given, and never goes back to a lower one.",
        str(DATABASES),
        redis="databases",
    )
    request_bytes_max: int = flag(
        "max-request-bytes",
        types.SIZE,
        "Maximum size of a request: 1KiB to 64MiB.",
        "64MiB",
        redis="max-request-bytes",
    )
    memory_bytes_max: int | None = flag(
        "max-memory",
        types.SIZE,
        "Memory limit of this node. Above it, writes are refused or keys are evicted: see "
        "--max-memory-policy. 0 means no limit.",
        derived="two thirds of the memory of the smallest voter's machine or container, where nodes that "
        "share one divide it; no key is evicted for this limit",
        redis="maxmemory",
        scope=Scope.CLUSTER,
        apply="_apply_memory_limit",
    )
    memory_policy: MemoryPolicy = flag(
        "max-memory-policy",
        types.choice(*MEMORY_POLICIES, metavar="POLICY"),
        "What to do at --max-memory, as in Redis. noeviction refuses writes. The others delete keys: "
        "allkeys-* any key, volatile-* only keys with an expiry. One of "
        f"{', '.join(MEMORY_POLICIES)}.",
        "noeviction",
        redis="maxmemory-policy",
        scope=Scope.CLUSTER,
        apply="_apply_memory_limit",
    )
    log_bytes_max: int = flag(
        "max-log",
        types.SIZE,
        "Size of the log on disk, at least 1MiB. When it is reached, the node saves its state and "
        "deletes the old part of the log. A node that was down for longer than the log reaches back "
        "copies the whole state.",
        derived=f"{LOG_BYTES >> 20}MiB; {WITNESS_LOG_BYTES >> 30}GiB for a witness",
    )

    backup_every_s: float = flag(
        "backup-every",
        types.TIME,
        "Write a backup this often, such as 30m, 6h or 1d. A secondary does it.",
        derived="never",
        unset=0.0,
        group="Backups",
    )
    backup_keep: int = flag("backup-keep", types.COUNT, "How many scheduled backups to keep.", "8")
    backup_to: Path = flag(
        "backup-to",
        types.DIRECTORY,
        "Directory for scheduled backups.",
        derived="backups, next to the data directory, or inside it if only that is writable",
    )
    # Empty if --backup-command is not set. It may contain secrets, so it is never shown to clients.
    backup_command: tuple[str, ...] = flag(
        "backup-command",
        types.COMMAND,
        "Run this after each scheduled backup, to copy it off the machine. {} stands for the backup's "
        "path, also in --file={}; without it, the path is added at the end. Quotes work as in a shell, but "
        "no shell runs it. In the settings file it is a list. After a restart or a failover, it may run "
        "twice for one file.",
        unset=(),
    )
    backup_command_timeout_s: float = flag(
        "backup-command-timeout",
        types.TIME,
        "Kill that command and its children after this time. It is then retried.",
        "1h",
    )
    # With 0, no log is kept for point-in-time recovery. With None, it is kept back to the oldest
    # backup, if disk space allows.
    backup_log_s: float | None = flag(
        "backup-log",
        types.TIME_OR_NO,
        "How long to keep the log between backups, for point-in-time recovery "
        "(kv-cluster restore --at TIME).",
        derived="as long as the backups, if disk space allows",
    )

    log_level: str = flag(
        "log-level",
        types.LOG_LEVEL,
        "What to log, to stderr.",
        "info",
        redis="loglevel",
        scope=Scope.NODE,
        apply="_apply_log_level",
        group="Logging, notifications and the settings file",
    )
    log_format: LogFormat = flag(
        "log-format",
        types.choice(*get_args(LogFormat)),
        "text for people, json for log collectors.",
        "text",
    )
    notify_keyspace_events: str = flag(
        "notify-keyspace-events",
        types.EVENT_CLASSES,
        "Which keyspace notifications to publish, in Redis' letters. KEA means all.",
        derived="nothing",
        unset="",
        redis="notify-keyspace-events",
        scope=Scope.CLUSTER,
        apply="_apply_keyspace_events",
    )
    config: Path | None = flag(
        "config",
        types.FILE,
        'TOML file with any of the settings above, such as max-memory = "2gb". Or a redis.conf, '
        "which starts a single node unless --join is given.",
    )

    # ---- Redis' settings that have no flag ----

    # Clients without subscriptions are disconnected after this idle time. 0 means never.
    idle_s_max: int = directive("timeout", _SECONDS, "0", Scope.CLUSTER)
    # The idle time before TCP keepalive probes begin. Even with 0, which means "off" in Redis, a
    # dead client is disconnected after SILENCE_S_MAX.
    keepalive_s: int = directive("tcp-keepalive", _SECONDS, str(KEEPALIVE_S), Scope.CLUSTER)
    buffer_limits: BufferLimits = directive(
        "client-output-buffer-limit",
        types.BUFFER_LIMITS,
        "normal 0 0 0 slave 256mb 0 0 pubsub 32mb 0 0",
        Scope.CLUSTER,
    )
    # -1 turns the slow log off.
    slow_us_min: int = directive(
        "slowlog-log-slower-than",
        types.integer(-1),
        "10000",
        Scope.CLUSTER,
        apply="_apply_slow_log",
    )
    slow_commands_max: int = directive(
        "slowlog-max-len",
        types.integer(0, SLOW_COMMANDS_MAX),
        "128",
        Scope.CLUSTER,
        apply="_apply_slow_log",
    )
    # 0 turns the latency monitor off.
    spike_ms_min: int = directive(
        "latency-monitor-threshold",
        types.integer(),
        "0",
        Scope.CLUSTER,
        apply="_apply_spike_threshold",
    )
    tracked_keys_max: int = directive(
        "tracking-table-max-keys",
        types.integer(),
        "1000000",
        Scope.CLUSTER,
        apply="_apply_tracking_limit",
    )
    # In Redis, other clients get BUSY errors once a script has run this long. This server kills the
    # script instead. A value below the default acts like the default, except that 0 means no limit.
    busy_ms: int = directive(
        "busy-reply-threshold", types.integer(), "5000", Scope.CLUSTER, apply="_apply_script_limit"
    )
    save_points: tuple[tuple[int, int], ...] = directive(
        "save",
        types.SAVE_POINTS,
        "",
        Scope.NODE,
        unset=(),
        apply="_apply_save_points",
        check=_check_save_points,
    )
    socket_mode: int = directive("unixsocketperm", types.FILE_MODE, f"{SOCKET_MODE:o}")
    is_daemon: bool = directive("daemonize", types.YES_NO, "no")
    pid_file: Path | None = directive("pidfile", types.PATH)
    log_file: Path | None = directive("logfile", types.PATH)  # in addition to stderr
    uses_syslog: bool = directive("syslog-enabled", types.YES_NO, "no")
    syslog_ident: str = directive("syslog-ident", types.TEXT, "redis")
    syslog_facility: str = directive(
        "syslog-facility", types.choice("user", *(f"local{n}" for n in range(8))), "local0"
    )

    # ---- Derived from the rows ----

    # Whether ``node_id`` is derived from this machine's address, and so changes if the address
    # does.
    may_be_renamed: bool
    join_is_given: bool  # False if there is no --join, and ``join`` has the default addresses
    # For each setting that was given, by name, where it came from: a flag such as --max-memory, a
    # variable such as KV_MAX_MEMORY, or a line of the file.
    origins: Mapping[str, str] = field(default_factory=dict, compare=False)
    # The settings from flags and environment variables, all written as flags. Values that may
    # contain a secret are left out.
    flags: tuple[str, ...] = field(default=(), compare=False)
    # Whether this node's address is in the --join list, but is not the first one there.
    follows_in_join: bool = False
    redis: RedisOptions = RedisOptions()

    def with_warnings(self, *warnings: str) -> Settings:
        """These settings, with more warnings for the log."""
        return replace(self, redis=replace(self.redis, warnings=(*self.redis.warnings, *warnings)))

    @property
    def may_found(self) -> bool:
        """Whether this node may create a cluster if its data directory is empty."""
        return self.primary or (self.bootstrap_expect > 0 and not self.learner)

    @property
    def founds_without_join(self) -> bool:
        """Whether this node was told to create a cluster, and was given no cluster to join."""
        return self.may_found and not self.join_is_given

    @property
    def election_timeout_min_s(self) -> float:
        return self.election_timeout_s[0]

    @property
    def election_timeout_max_s(self) -> float:
        return self.election_timeout_s[1]

    @property
    def dead_peer_timeout_s(self) -> int:
        """How long a client's host may be unresponsive before the client is disconnected.

        A connection's socket gets this value when the client connects.
        """
        return min(2 * self.keepalive_s or SILENCE_S_MAX, SILENCE_S_MAX)

    @property
    def has_password(self) -> bool:
        """Whether --password-file or Redis' ``requirepass`` gives the user ``default`` a password."""
        return self.password_file is not None or bool(self.redis.password)

    @property
    def has_first_users(self) -> bool:
        """Whether --acl-file or a redis.conf defines users for a new cluster to start with."""
        return self.acl_file is not None or bool(self.redis.users)

    @property
    def redis_files(self) -> RedisDataFiles:
        """Where SAVE writes, and where a Redis may have left data."""
        return self.redis.data_files or RedisDataFiles(self.data_dir, self.data_dir, self.data_dir)

    @property
    def tls(self) -> TlsFiles | None:
        """The files for TLS; None if TLS is off."""
        if self.tls_cert is None or self.tls_key is None:
            return None
        return TlsFiles(self.tls_cert, self.tls_key, self.tls_ca)


ROWS: Final = rows_of(Settings)
SETTINGS: Final = tuple(row for row in ROWS if row.help)  # the settings with a command-line flag
BY_REDIS_NAME: Final = {row.redis: row for row in ROWS if row.redis}
GROUPS: Final = {group: tuple(rows) for group, rows in groupby(SETTINGS, attrgetter("group"))}
