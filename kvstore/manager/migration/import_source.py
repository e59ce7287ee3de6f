"""The source of an import: a single Redis, or all shards of a Redis Cluster.

Rule 1: the scan finds every key that exists throughout the import. If a slot moves to another shard
meanwhile, or a shard fails over, all keys are scanned again.

Rule 2: a server that may not show all keys, such as a proxy or a replica, is either refused or
causes a warning about what may be missing.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple, cast

from kvstore.errors import KVError
from kvstore.manager.migration.redis_connection import KeyReader, RedisConnection, connect_redis
from kvstore.manager.migration.shard_router import ShardRouter, is_transient
from kvstore.protocol.replies import Reply
from kvstore.protocol.resp import encode_request
from kvstore.protocol.slot_map import Shard
from kvstore.settings.address import Address
from kvstore.text.progress_reports import ManagerError, Report, pluralize

SCAN_PASSES_MAX: Final = 10
# Some proxies show only part of the keys in SCAN. A server is refused if SCAN returns less than
# half of the keys that INFO counts. The check applies only from this many keys on.
HIDDEN_KEYS_CHECK_MIN: Final = 100


class ShardScan(NamedTuple):
    """A scan of one server's keys, page by page."""

    title: str
    keys_count: int  # an estimate, for the progress bar
    pages: Iterator[list[bytes]]


class ImportSource(ShardRouter, KeyReader):
    """Read-only access to the masters of the source."""

    def __init__(self, url: str, report: Report) -> None:
        """Connect to the source. Raises ManagerError or OSError."""
        first = connect_redis(url, "there is no such file, and")
        self.address = first.address
        self.cluster_id = first.cluster_id()  # None unless the source is a KV Store
        self._report = report
        self._database = 0
        self._is_interrupted = False  # whether a scan stopped before it had seen all keys
        # Whether the source's key count can be higher than what SCAN returns, because it includes
        # expired keys. That is so for a Redis replica, and for a KV Store node, which is the only
        # source with a cluster id. A Redis master deletes expired keys during SCAN.
        self._counts_expired = self.cluster_id is not None
        try:
            super().__init__(first, "Redis")
            if not self.is_cluster and self.cluster_id is None:
                self._check_replica(first)
        except BaseException:
            first.close()
            raise

    def _query_shards(self) -> list[Shard]:
        # Treat a KV Store cluster as one shard, because each of its nodes serves all keys.
        return super()._query_shards() if self.cluster_id is None else self._single_shard()

    def _on_connect(self, redis: RedisConnection) -> None:
        redis.select(self._database)

    def _check_replica(self, redis: RedisConnection) -> None:
        """Warn if the source is a replica. Raise ManagerError if its link to its master is down."""
        info = redis.info("replication")
        if info.get("role") != "slave":
            return
        self._counts_expired = True
        master = Address(info["master_host"], int(info["master_port"]))
        if info["master_link_status"] != "up":
            raise ManagerError(
                f"{redis.address} is a replica that has lost its master, and may lack keys. Name the master, "
                f"{master}. If that is permanently gone, send REPLICAOF NO ONE to the replica first"
            )
        self._report(
            f"{redis.address} is a replica, and may lack the last writes: name its master, {master}, for the "
            "last import."
        )

    @property
    def addresses(self) -> list[Address]:
        """The address that the user gave, followed by those of the source's other nodes."""
        nodes = [Address(node.host, node.port) for shard in self.shards for node in shard.nodes]
        return [*dict.fromkeys([self.address, *nodes])]

    def run_ids_text(self) -> str:
        """Return the masters' run ids as one string, which changes if a master restarts."""
        return " ".join(sorted(self.run_ids()))

    def evicted_count(self) -> int:
        """Return how many keys the masters have evicted since they were started."""
        return sum(int(redis.info("stats").get("evicted_keys", 0)) for redis in self.masters())

    def function_dumps(self) -> list[Reply]:
        """Each master's FUNCTION DUMP, or its error, without duplicates."""
        replies = [next(redis.pipeline([(b"FUNCTION", b"DUMP")])) for redis in self.masters()]
        return [reply for at, reply in enumerate(replies) if reply not in replies[:at]]

    # ---- Keys ----

    def databases(self) -> dict[int, int]:
        """The key count of each database that has keys."""
        found: dict[int, int] = {}
        for redis in self.masters():
            for number, count in redis.databases().items():
                found[number] = found.get(number, 0) + count
        return found

    def select(self, database: int) -> None:
        """Select a database on all masters."""
        self._database = database
        for redis in self.masters():
            redis.select(database)

    def pipeline(self, requests: Sequence[Sequence[bytes]]) -> Iterator[Reply]:
        """Send each request to the shard that has its key, and return the replies in order."""
        return iter(self._execute([(argv[-1], encode_request(argv)) for argv in requests]))

    def sample_keys(self) -> list[bytes]:
        """Return the first page of keys that SCAN finds in the selected database."""
        return next((page for redis in self.masters() for page in redis.scan_pages() if page), [])

    def scans(self) -> Iterator[ShardScan]:
        """Yield a scan for each shard, and repeat them all if the topology changed meanwhile.

        Raises ManagerError if it keeps changing, or NoPrimaryError if a shard stays down.
        """
        for _ in range(SCAN_PASSES_MAX):
            self._is_interrupted = False
            before = self.run_ids_text(), [*self._master_by_slot], self._migrating_slots()
            for address in self._master_addresses():
                yield from self._scan_shard(address)
            after = self.run_ids_text(), self._master_by_slot, self._migrating_slots()
            if not self._is_interrupted and before == after and not after[-1]:
                return
            self._report(
                "All keys are compared again: slots have moved, or a server was restarted."
            )
            self._retry(self._migrating_slots)
        raise ManagerError(
            "Redis keeps moving slots or losing masters. Wait until that is over, then import again"
        )

    def _scan_shard(self, address: Address) -> Iterator[ShardScan]:
        count, seen = self._key_count(address), 0

        def pages() -> Iterator[list[bytes]]:
            nonlocal seen
            try:
                for page in self._connection_to(address).scan_pages():
                    seen += len(page)
                    yield page
            except (OSError, KVError) as error:
                if isinstance(error, KVError) and not is_transient(error):
                    raise
                self._is_interrupted = True
                self._drop_connection(address, error)

        title = f"{address}" if self.is_cluster else f"database {self._database}"
        yield ShardScan(title, count, pages())
        if self._is_interrupted:
            return
        is_short = not self._counts_expired and 2 * seen < count >= HIDDEN_KEYS_CHECK_MIN
        if is_short and 2 * seen < self._key_count(address) >= HIDDEN_KEYS_CHECK_MIN:
            raise ManagerError(
                f"{address} shows only {seen:,} of its {count:,} keys. If it is a proxy, name the servers "
                "behind it"
            )
        if self.is_cluster:
            self._report(f"{address} has {pluralize(seen, 'key')}.")

    def _key_count(self, address: Address) -> int:
        """Return a master's key count in the selected database, or 0 if it does not answer."""
        try:
            return self._connection_to(address).databases().get(self._database, 0)
        except (OSError, KVError) as error:
            self._is_interrupted = True
            self._drop_connection(address, error)
            return 0

    def _migrating_slots(self) -> str:
        """Return a message if a slot is migrating or a master is down, or else ""."""
        if not self.is_cluster:
            return ""
        for address in self._master_addresses():
            try:
                info = cast(bytes, self._connection_to(address).ask("CLUSTER", "NODES")).decode()
            except (OSError, KVError) as error:
                return self._drop_connection(address, error)
            if some := [token for token in info.split() if token.startswith("[")]:
                return f"{address} has migrating slots, such as {some[0]}"
        return ""
