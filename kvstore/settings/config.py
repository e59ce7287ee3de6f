"""The table of settings: names, defaults, help texts.

``SETTINGS`` is the only place that has them. ``kvstore/settings/parsing.py`` makes the ``Settings`` of
a node from flags, environment and file.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path
from typing import Final, Literal, get_args

from kvstore.protocol.arguments import DATABASES, DATABASES_MAX
from kvstore.settings.address import Address
from kvstore.settings.redis_data_files import RedisDataFiles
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
LogLevel = Literal["debug", "info", "warning", "error"]
LogFormat = Literal["text", "json"]

MEMORY_POLICIES: Final[tuple[MemoryPolicy, ...]] = get_args(MemoryPolicy)

# The exit statuses of a server that no restart can help. A manager must not start it again and
# again.
EXIT_CONFIG: Final = 78  # its data, its name or its cluster is wrong; EX_CONFIG in sysexits.h
EXIT_REMOVED: Final = 79  # it was removed from its cluster

PEER_PORT_OFFSET: Final = 10_000  # as Redis Cluster's bus port
LOCAL_PORTS: Final = (6379, 6380, 6381)  # where a node without --join looks for its cluster
# One request becomes one entry, and one frame between nodes has to carry it.
REQUEST_BYTES_RANGE: Final = (1024, 64 * 1024**2)
LOG_BYTES_MIN: Final = 1024**2
LOG_BYTES: Final = 64 * 1024**2
WITNESS_LOG_BYTES: Final = 1024**3  # it has to bridge the time in which a full node is down
EVERY_INTERFACE: Final = ("0.0.0.0", "::")
# Of --unix-socket. To connect takes the right to write: the node's user has it, and the file's group.
SOCKET_MODE: Final = 0o660
MEMORY_DIR: Final = Path("/dev/shm")  # Linux' file system without a disk
# So that a secondary can miss one heartbeat without standing for election.
HEARTBEATS_PER_ELECTION_TIMEOUT_MIN: Final = 2


class ConfigError(Exception):
    """A setting is wrong. The text says which one, where it was set, and what would be right."""


class OwnAddressUnknownError(ConfigError):
    """This node can't tell its own address yet. That may change, for instance while its machine boots."""


@dataclass(frozen=True, slots=True)
class RawValue:
    """The text of a setting, and where it was read, as errors name it."""

    text: str
    origin: str


@dataclass(frozen=True, slots=True)
class RedisOptions:
    """What a redis.conf, or the variables of Redis' images, set beyond our own flags."""

    is_given: bool = False  # the node was started as a Redis is
    is_single_node: bool = False  # and no setting names a cluster
    password: str = field(default="", repr=False)  # of the user ``default``
    is_protected: bool = True  # False: users without a password may come from any host
    users: tuple[tuple[str, tuple[str, ...]], ...] = field(default=(), repr=False)  # origin, words
    parameters: tuple[tuple[str, str, str], ...] = ()  # origin, name and value, as for CONFIG SET
    data_files: RedisDataFiles | None = None  # see ``Settings.redis_files``
    unneeded: tuple[str, ...] = ()  # the directives without effect
    warnings: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Settings:
    """All settings of a server. They have been checked, also against each other."""

    node_id: str
    may_be_renamed: bool  # ``node_id`` was derived from an address, which may have changed
    host: str
    advertise_host: str
    port: int
    peer_port: int
    advertise_port: int
    advertise_peer_port: int
    http_port: int | None
    unix_socket: Path | None
    service_name: str
    primary: bool
    bootstrap_expect: int  # 0: not given
    join: tuple[Address, ...]  # never its own address
    join_is_given: bool  # False: ``join`` has the default addresses
    data_dir: Path  # with ``in_memory`` it is in a file system without a disk
    in_memory: bool
    learner: bool
    witness: bool
    restore_from: Path | None
    replication: Replication
    fsync: Fsync
    read_mode: ReadMode
    replica_reads: ReplicaReads
    secondaries: Secondaries
    heartbeat_interval_s: float
    election_timeout_min_s: float
    election_timeout_max_s: float
    early_failover: bool
    preferred_primary: str | None
    password_file: Path | None
    acl_file: Path | None
    cluster_secret_file: Path | None  # None: see kvstore/node/cluster_secret.py
    tls_cert: Path | None  # these three are given together, or none
    tls_key: Path | None
    tls_ca: Path | None
    tls_auth_clients: bool
    sentinel_auth: bool
    access_optional: bool
    max_clients: int
    databases: int  # requested: see ``Proposer.add_databases``
    request_bytes_max: int
    memory_bytes_max: int  # 0: no limit
    memory_policy: MemoryPolicy
    log_bytes_max: int
    backup_every_s: float  # 0: never
    backup_keep: int
    backup_to: Path
    backup_command: tuple[str, ...]  # empty: none. It may hold secrets, so no client may see it
    backup_command_timeout_s: float
    backup_log_s: float | None  # 0: it is not kept; None: as long as the backups, if space allows
    notify_keyspace_events: str  # see kvstore/protocol/keyspace_events.py; "" for none
    log_level: LogLevel
    log_format: LogFormat
    config: Path | None
    # Where each setting was read that is not left at its default, by its name: --max-memory, KV_MAX_MEMORY, or a
    # line of the file.
    origins: Mapping[str, str] = field(default_factory=dict, compare=False)
    follows_in_join: bool = False  # --join names this node, but another one first
    redis: RedisOptions = RedisOptions()

    @property
    def has_password(self) -> bool:
        """Whether --password-file or Redis' ``requirepass`` gives the user ``default`` a password."""
        return self.password_file is not None or bool(self.redis.password)

    @property
    def has_first_users(self) -> bool:
        """Whether --acl-file or a redis.conf has users."""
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


@dataclass(frozen=True, slots=True)
class Setting:
    """One setting: the flag ``--name``, a key of the TOML file, and an environment variable."""

    name: str
    metavar: str  # also says how the value is read: kvstore/settings/parsing.py
    help: str
    default: str = ""  # as one would type it; "" if it is derived from other settings
    derived: str = "none"  # without a default: what it is derived from, for --help

    @property
    def flag(self) -> str:
        return f"--{self.name}"

    @property
    def variable(self) -> str:
        return "KV_" + self.name.replace("-", "_").upper()

    @property
    def default_text(self) -> str:
        return self.default or self.derived


GROUPS: Final[Mapping[str, tuple[Setting, ...]]] = {
    "The node and its addresses": (
        Setting(
            "node-id",
            "NAME",
            "Name of this node: letters, digits, dots, dashes and underscores.",
            derived="node1; witness for a witness; with --bootstrap-expect, and for a learner that finds its own address, the "
            "advertised address, such as 10.0.0.1-6379",
        ),
        Setting(
            "host",
            "HOST|*",
            "Address to listen on. 0.0.0.0 means every network interface. * adds IPv6, if the machine "
            "has it.",
            derived="127.0.0.1; every interface for a learner whose --join names other machines",
        ),
        Setting(
            "advertise-host",
            "HOST",
            "Address that clients and other nodes use to reach this node.",
            derived="the same as --host; if that is every interface, the address in --join that belongs "
            "to this machine; for a learner without --host, the address by which it reaches --join",
        ),
        Setting("port", "PORT", "Port for clients.", "6379"),
        Setting(
            "peer-port",
            "PORT",
            "Port for the other nodes of the cluster.",
            derived=f"--port + {PEER_PORT_OFFSET}",
        ),
        Setting(
            "advertise-port",
            "PORT",
            "Client port as seen from outside, if Docker or NAT maps it to another number.",
            derived="the same as --port",
        ),
        Setting(
            "advertise-peer-port",
            "PORT",
            "Peer port as seen from outside, if Docker or NAT maps it to another number.",
            derived="the same as --peer-port",
        ),
        Setting(
            "http-port",
            "PORT",
            "HTTP port for health checks, Prometheus metrics, backups, and a web page that shows the "
            "cluster.",
        ),
        Setting(
            "unix-socket",
            "PATH",
            "Also serve local clients through this socket file, without TLS. The node's user and the file's "
            "group can connect. If the directory has the setgid bit, the file gets the directory's group.",
        ),
        Setting(
            "service-name",
            "NAME",
            "Name of the master for clients that use Redis Sentinel. The same on every node.",
            "mymaster",
        ),
        Setting(
            "data-dir",
            "DIR",
            "Directory for the data. Each node needs its own.",
            derived="data/NODE-ID; data/learner-PORT for a learner that finds its own address",
        ),
        Setting(
            "in-memory",
            "",
            f"Keep the data in memory ({MEMORY_DIR}), not on disk. It survives as long as a majority of the "
            "nodes keeps running. A restarted node copies everything from the others.",
            "false",
        ),
    ),
    "Create or join a cluster": (
        Setting(
            "primary",
            "",
            "Create a new cluster if the data directory is empty. If --join names other nodes, each must "
            "first answer that it has no cluster; if one has, this node joins it. With existing data "
            "this flag has no effect: the nodes elect their primary.",
            "false",
        ),
        Setting(
            "bootstrap-expect",
            "COUNT",
            "Create the cluster as soon as this many nodes have found each other. Use it instead of "
            "--primary, with the same number on every node. It has no effect once there is a cluster.",
        ),
        Setting(
            "join",
            "HOST:PORT,...",
            "Client addresses of some nodes of the cluster. This node's own address may be in the list.",
            derived="ports 6379, 6380 and 6381 of this host, except its own",
        ),
        Setting(
            "learner",
            "",
            "Join as a learner: a full copy of the data that never votes, for the applications on this "
            "machine. No effect on a node that is a member already.",
            "false",
        ),
        Setting(
            "witness",
            "",
            "Be the witness: a voter that keeps the newest log but no data, for a small third machine "
            "beside two good ones. It serves no clients. Give this flag at every start of the node.",
            "false",
        ),
        Setting(
            "restore-from",
            "FILE",
            "Create a new cluster from this backup, if the data directory is empty. With "
            "--bootstrap-expect every node may have this flag: one that has the file restores, and the "
            "others join it. With --primary, this node also restores if the others are down, unless one "
            "in --join belongs to a running cluster. With this flag, a node joins no cluster that has "
            "other data.",
        ),
    ),
    "Durability and consistency": (
        Setting(
            "replication",
            "quorum|async",
            "quorum: a write gets its OK once a majority of the nodes has it on disk. async: a plain SET, "
            "MSET, SETEX or FLUSHALL gets its OK once the primary has it on disk. That is faster, but the "
            "latest of these writes are lost if the primary dies.",
            "quorum",
        ),
        Setting(
            "fsync",
            "always|no",
            "always: flush the log to disk before a write counts. no: leave that to the operating system. "
            "A power failure can then lose acknowledged writes.",
            "always",
        ),
        Setting(
            "read-mode",
            "quorum|lease",
            "quorum: before it answers a read, the primary checks with a majority that it is still the "
            "primary. lease: it relies on its clock instead, which is faster, but needs clocks that run at "
            "nearly the same speed. The same on every node.",
            "quorum",
        ),
        Setting(
            "replica-reads",
            "linearizable|stale",
            "How a secondary answers reads after READONLY. linearizable: it asks the primary first. stale: "
            "it answers from its own copy, which may be old, but works without a majority.",
            "linearizable",
        ),
        Setting(
            "secondaries",
            "serve|refuse",
            "serve: every node takes all requests of Redis clients. refuse: secondaries redirect clients to "
            "the primary. The same on every node.",
            "serve",
        ),
    ),
    "Failover": (
        Setting(
            "heartbeat-interval",
            "SECONDS",
            "How often an idle primary sends heartbeats to the other nodes.",
            "2.0",
        ),
        Setting(
            "election-timeout",
            "MIN-MAX",
            "A secondary starts an election after this many seconds without a heartbeat. Each time it picks "
            f"a random number in this range. MIN must be at least {HEARTBEATS_PER_ELECTION_TIMEOUT_MIN} "
            "heartbeat intervals.",
            "5.0-8.0",
        ),
        Setting(
            "early-failover",
            "yes|no",
            "Whether a primary is replaced before the election timeout while there are requests: after "
            "about a second if it is silent, after some seconds if it is slow or misses a link. The same "
            "on every node.",
            "yes",
        ),
        Setting(
            "preferred-primary",
            "NAME",
            "Name of the voter that becomes the primary once it has been healthy and up to date for a "
            "minute. The same on every node.",
        ),
    ),
    "Passwords and TLS": (
        Setting(
            "password-file",
            "FILE",
            "File with the password for clients in its first line. Passwords in further lines work too, so "
            "that you can change the password step by step. The same on every node.",
            derived="none: only clients on this host are served",
        ),
        Setting(
            "acl-file",
            "FILE",
            "Redis ACL file, such as users.acl, with the first users of a new cluster. Once the cluster "
            "exists, apply changes with kv-cluster import: until then they are a problem. The same on every node.",
        ),
        Setting(
            "cluster-secret-file",
            "FILE",
            "File with the secret that lets a node into the cluster. The same on every node.",
            derived="~/.kv-store/cluster-secret, created by the first node on a host",
        ),
        Setting(
            "tls-cert",
            "FILE",
            "The node's certificate (PEM). It turns on TLS for clients and between nodes. "
            "kv-cluster certs creates one.",
        ),
        Setting("tls-key", "FILE", "Private key of that certificate."),
        Setting(
            "tls-ca",
            "FILE",
            "Certificate of the CA that signed the certificates of all nodes, and of clients.",
        ),
        Setting("tls-auth-clients", "yes|no", "Whether clients need a certificate too.", "no"),
        Setting(
            "sentinel-auth",
            "yes|no",
            "Whether clients need the password for SENTINEL commands too. Most libraries do not send it "
            "when they ask a Sentinel for the master.",
            "no",
        ),
        Setting(
            "access-optional",
            "",
            "For the time in which you introduce passwords or TLS: also accept clients from any host "
            "without a password or TLS, and nodes without TLS.",
            "false",
        ),
    ),
    "Limits (64MiB, 64mb and 67108864 are the same size)": (
        Setting("max-clients", "COUNT", "Maximum number of client connections.", "10000"),
        Setting(
            "databases",
            "COUNT",
            f"Number of databases for SELECT, up to {DATABASES_MAX}. The cluster uses the highest number "
            "that any node was given, and never goes back to a lower one.",
            str(DATABASES),
        ),
        Setting("max-request-bytes", "SIZE", "Maximum size of a request: 1KiB to 64MiB.", "64MiB"),
        Setting(
            "max-memory",
            "SIZE",
            "Memory limit of this node. Above it, writes are refused or keys are evicted: see "
            "--max-memory-policy. 0 means no limit.",
            "0",
        ),
        Setting(
            "max-memory-policy",
            "POLICY",
            "What to do at --max-memory, as in Redis. noeviction refuses writes. The others delete keys: "
            "allkeys-* any key, volatile-* only keys with an expiry. One of "
            f"{', '.join(MEMORY_POLICIES)}.",
            "noeviction",
        ),
        Setting(
            "max-log",
            "SIZE",
            "Size of the log on disk, at least 1MiB. When it is reached, the node saves its state and "
            "deletes the old part of the log. A node that was down for longer than the log reaches back "
            "copies the whole state.",
            derived=f"{LOG_BYTES >> 20}MiB; {WITNESS_LOG_BYTES >> 30}GiB for a witness",
        ),
    ),
    "Backups": (
        Setting(
            "backup-every",
            "TIME",
            "Write a backup this often, such as 30m, 6h or 1d. A secondary does it.",
            derived="never",
        ),
        Setting("backup-keep", "COUNT", "How many scheduled backups to keep.", "8"),
        Setting(
            "backup-to",
            "DIR",
            "Directory for scheduled backups.",
            derived="backups, next to the data directory, or inside it if only that is writable",
        ),
        Setting(
            "backup-command",
            "COMMAND",
            "Run this after each scheduled backup, to copy it off the machine. {} stands for the backup's "
            "path, also in --file={}; without it, the path is added at the end. Quotes work as in a shell, but "
            "no shell runs it. In the settings file it is a list.",
        ),
        Setting(
            "backup-command-timeout",
            "TIME",
            "Kill that command and its children after this time. It is then retried.",
            "1h",
        ),
        Setting(
            "backup-log",
            "TIME|no",
            "How long to keep the log between backups, for point-in-time recovery "
            "(kv-cluster restore --at TIME).",
            derived="as long as the backups, if disk space allows",
        ),
    ),
    "Logging, notifications and the settings file": (
        Setting("log-level", "|".join(get_args(LogLevel)), "What to log, to stderr.", "info"),
        Setting("log-format", "text|json", "text for people, json for log collectors.", "text"),
        Setting(
            "notify-keyspace-events",
            "LETTERS",
            "Which keyspace notifications to publish, in Redis' letters. KEA means all.",
            derived="nothing",
        ),
        Setting(
            "config",
            "FILE",
            'TOML file with any of the settings above, such as max-memory = "2gb". Or a redis.conf, '
            "which starts a single node unless --join is given.",
        ),
    ),
}
SETTINGS: Final = tuple(chain.from_iterable(GROUPS.values()))
