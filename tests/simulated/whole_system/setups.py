"""What a seed picks before anything runs: the nodes, their settings and users, and the machines."""

from dataclasses import dataclass
from random import Random
from typing import Self

from tests.simulated.whole_system.cluster import HTTP_PORT, LARGE_DISK_BYTES

MIB = 1 << 20
MODEST_DISK_BYTES = 300 * MIB
OTHER_DATA_BYTES = MIB  # An upper bound on the data of all workloads except ``Sessions``.

# For each topology: its relative frequency, and the flags of each node.
TOPOLOGIES = {
    "three nodes": (12, [[], [], []]),
    "two nodes and a witness": (3, [[], [], ["--witness"]]),
    "three nodes and a learner": (2, [[], [], [], ["--learner"]]),
    "five nodes": (1, [[]] * 5),
    "one node": (2, [[]]),
}
FOUNDINGS = ("--bootstrap-expect", "--primary", "--restore-from")
USER_SOURCES = ("no password", "a password file", "an ACL file", "an ACL file without passwords")
# Each entry is a probability, and the server flags that a seed gets with that probability.
OPTIONAL_FLAGS = (
    (0.5, f"--http-port={HTTP_PORT}"),
    (0.3, "--unix-socket={disk}/socket"),
    (0.3, "--notify-keyspace-events=KEA"),
    (0.2, "--heartbeat-interval=0.5 --election-timeout=1.5-2.5"),
    (0.15, "--replica-reads=stale"),
    (0.1, "--read-mode=lease"),
    (0.1, "--fsync=no"),
    (0.1, "--preferred-primary=node1"),
    (0.05, "--early-failover=no"),
    (0.05, "--secondaries=refuse"),
)


@dataclass(frozen=True)
class Setup:
    topology: str
    founding: str
    user_source: str
    flags: tuple[str, ...]
    backup_every_s: int  # 0 turns scheduled backups off.
    backup_keep: int
    memory_bytes_max: int  # 0 means no limit.
    # The total size of the values that the workload ``Sessions`` stores.
    data_bytes: int
    disk_bytes: int
    is_balanced: bool  # The proxies reach the nodes through one load-balanced address.
    has_pool: bool  # The proxies run with --pool.
    slowdown: float
    sync_s: float
    delay_s: float
    buffer_bytes: int
    stall_chance: float
    has_durable_writes: bool  # The file system honors RWF_DSYNC.
    is_brief: bool  # The run has short waits, and no final comparison with a new cluster.

    @classmethod
    def pick(cls, rng: Random, *, is_brief: bool, has_pool: bool) -> Self:
        flags = [
            flag
            for chance, text in OPTIONAL_FLAGS
            if rng.random() < chance
            for flag in text.split()
        ]
        has_small_disk = rng.random() < 0.35
        log_bytes = MIB if has_small_disk else rng.choice((1, 1, 2, 64)) * MIB
        flags.append(f"--max-log={log_bytes // MIB}MiB")
        every_s, keep = rng.choice((0, 0, 0, 8, 15)), rng.choice((2, 2, 8))
        if every_s:
            flags += [f"--backup-every={every_s}s", f"--backup-keep={keep}"]
            flags += [f"--backup-log={every_s * keep}s"] * (rng.random() < 0.2)
        memory_bytes = rng.choice((0, 0, 16 * MIB))
        if memory_bytes:
            policy = rng.choice(("noeviction", "noeviction", "volatile-lru", "volatile-lfu"))
            flags += [f"--max-memory={memory_bytes // MIB}MiB", f"--max-memory-policy={policy}"]
        data_bytes = rng.choice((3, 4)) * MIB if has_small_disk else rng.choice((0, MIB))
        # A small disk has exactly the size that docs/MACHINES.md requires for the data and the log.
        documented_bytes = 4 * (data_bytes + OTHER_DATA_BYTES) + 4 * log_bytes
        return cls(
            topology=rng.choices([*TOPOLOGIES], [weight for weight, _ in TOPOLOGIES.values()])[0],
            founding=rng.choice(FOUNDINGS),
            user_source=rng.choice(USER_SOURCES),
            flags=tuple(flags),
            backup_every_s=every_s,
            backup_keep=keep,
            memory_bytes_max=memory_bytes,
            data_bytes=data_bytes,
            disk_bytes=documented_bytes
            if has_small_disk
            else rng.choice((MODEST_DISK_BYTES, LARGE_DISK_BYTES)),
            is_balanced=rng.random() < 0.2,
            has_pool=has_pool,
            slowdown=rng.choice((1, 2, 4, 12)),
            sync_s=rng.choice((0.0003, 0.001, 0.005)),
            delay_s=rng.choice((0.0001, 0.0003, 0.002)),
            buffer_bytes=rng.choice((64, 128, 256)) << 10,
            stall_chance=rng.choice((0, 0, 0, 0.0002)),
            has_durable_writes=rng.random() < 0.5,
            is_brief=is_brief,
        )

    @property
    def node_flags(self) -> list[list[str]]:
        return TOPOLOGIES[self.topology][1]

    @property
    def proxy_flags(self) -> list[str]:
        return ["--pool"] * self.has_pool

    @property
    def has_small_disk(self) -> bool:
        return self.disk_bytes < MODEST_DISK_BYTES

    @property
    def listen_queue_max(self) -> int:
        """The value of net.core.somaxconn. 128 is the default of Linux before 5.4."""
        return 128 if self.buffer_bytes <= 64 << 10 else 4096

    @property
    def has_slow_processors(self) -> bool:
        """Whether the processors are so slow that a few clients can overload a node."""
        return self.slowdown >= 10

    @property
    def election_timeouts_s(self) -> tuple[float, float]:
        """The shortest and the longest election timeout. A lease lasts for the shortest."""
        return (1.5, 2.5) if self.has("--election-timeout") else (5.0, 8.0)

    @property
    def request_s_max(self) -> float:
        """The longest time that a request may take on these machines without a fault."""
        return (1.0 if self.has_slow_processors else 0.5) + (0.5 if self.stall_chance else 0)

    def shorten(self, full_s: float, brief_s: float) -> float:
        """Return ``full_s``, capped at ``brief_s`` in a brief run, which saves real time."""
        return min(full_s, brief_s) if self.is_brief else full_s

    def has(self, flag: str) -> bool:
        return any(each.startswith(flag) for each in self.flags)

    def __str__(self) -> str:
        return (
            f"{self.topology}, founded by {self.founding}, with {self.user_source}; "
            f"disks of {self.disk_bytes // MIB} MiB, {self.data_bytes // MIB} MiB of sessions, "
            f"processors at {1 / self.slowdown:.0%} speed"
            f"{', proxies with --pool' * self.has_pool}\n{' '.join(self.flags)}"
        )
