"""The source of an import: a single Redis, or all shards of a Redis Cluster.

Rule 1: the scan finds every key that exists throughout the import. If a slot moves to another shard
meanwhile, or a shard fails over, all keys are scanned again.

Rule 2: a server that may not show all keys, such as a proxy or a replica, is either refused or
causes a warning about what may be missing.
"""

import time
from collections.abc import Collection, Iterator, Sequence
from hashlib import blake2b
from typing import Final, NamedTuple, cast

from kvstore.errors import AccessError, BadRequestError, KVError
from kvstore.manager.migration.copying import BATCH_BYTES_MAX, batch_by_size
from kvstore.manager.migration.key_value_record import NO_KEY, KeyCopy
from kvstore.manager.migration.redis_connection import RedisConnection, connect_redis
from kvstore.manager.migration.shard_router import ShardRouter, is_transient, key_request
from kvstore.protocol.replies import Reply
from kvstore.protocol.resp import encode_request
from kvstore.protocol.slot_map import Shard
from kvstore.settings.address import Address
from kvstore.text.progress_reports import ManagerError, Report, pluralize
from raft.core.entries import DATA_BYTES_MAX

SCAN_PASSES_MAX: Final = 10
# Some proxies show only part of the keys in SCAN. A server is refused if SCAN returns less than
# half of the keys that INFO counts. The check applies only from this many keys on.
HIDDEN_KEYS_CHECK_MIN: Final = 100
_COLLECTIONS: Final = {"list", "set", "hash", "zset", "stream"}
# These fields of XINFO STREAM change whenever a consumer polls.
_POLL_TIMES: Final = (b"seen-time", b"active-time")


class SourceBatch(NamedTuple):
    """Some keys as they are in the source."""

    copies: dict[bytes, KeyCopy]  # NO_KEY for a key that is missing, or that we can't store
    problems: dict[bytes, str]  # why a key can't be imported
    streams: Collection[bytes] = ()  # the keys that are streams


class ShardScan(NamedTuple):
    """A scan of one server's keys, page by page."""

    title: str
    keys_count: int  # an estimate, for the progress bar
    pages: Iterator[list[bytes]]


class ImportSource(ShardRouter):
    """Read-only access to the masters of the source."""

    def __init__(self, url: str, report: Report) -> None:
        """Connect to the source. Raises ManagerError or OSError."""
        first = connect_redis(url, "there is no such file, and")
        self.address = first.address
        self.cluster_id = first.cluster_id()  # None unless the source is a KV Store
        self.replica_of: Address | None = None  # the master, if the source is a single replica
        self._report = report
        self._database = 0
        self.has_exact_expiries = True  # False once the source has refused PEXPIRETIME
        self._replica_counts: dict[str, int] = {}  # as first seen, by the master's replication id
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
        master = self.replica_of = Address(info["master_host"], int(info["master_port"]))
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

    def has_lost_replica(self, info: dict[str, str]) -> bool:
        """Return whether a master's INFO replication shows fewer replicas than it did at first."""
        count = sum("state=online" in value for value in info.values())
        return count < self._replica_counts.setdefault(info.get("master_replid", ""), count)

    def evicted_count(self) -> int:
        """Return how many keys the masters have evicted since they were started."""
        return sum(int(redis.info("stats").get("evicted_keys", 0)) for redis in self.masters())

    def libraries(self) -> dict[bytes, bytes]:
        """Return the code of each function library, by name. Raises KVError if that is refused."""
        found: dict[bytes, bytes] = {}
        for redis in self.masters():
            (reply,) = redis.pipeline([(b"FUNCTION", b"LIST", b"WITHCODE")])
            if not isinstance(reply, BadRequestError):  # Redis before 7.0 has no functions.
                found |= parse_libraries(reply)
        return found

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

    def read(self, keys: Sequence[bytes]) -> Iterator[SourceBatch]:
        """Yield these keys of the selected database, in batches of a limited size."""
        sizes: dict[bytes, int] = {}
        others, problems = list[bytes](), dict[bytes, str]()
        for key, length in self._ask_each(b"STRLEN", keys):
            if isinstance(length, int) and length <= DATA_BYTES_MAX:
                sizes[key] = length
            elif str(length).startswith("WRONGTYPE"):
                others.append(key)
            else:
                problems[key] = "its value is too large" if isinstance(length, int) else str(length)
        kinds = dict(self._ask_each(b"TYPE", others))
        unsupported = {}
        for key, kind in kinds.items():
            if kind not in (*_COLLECTIONS, "string", "none"):
                problems[key] = f"its type is {kind}, which can't be stored here"
                unsupported[key] = NO_KEY
        if problems:
            yield SourceBatch(unsupported, problems)
        others = [key for key in others if key not in problems]
        usages = self._execute([(k, encode_request([b"MEMORY", b"USAGE", k])) for k in others])
        for key, size in zip(others, usages, strict=True):
            # If MEMORY USAGE is not permitted, assume the most, so that the key is read on its own.
            sizes[key] = BATCH_BYTES_MAX if isinstance(size, KVError) else cast(int, size or 0)
        for names in batch_by_size(sizes.items()):
            batch = self._read_batch({key: kinds.get(key) in _COLLECTIONS for key in names})
            # A collection may have been created since STRLEN found no key, or a string.
            raced = [key for key, why in batch.problems.items() if why.startswith("WRONGTYPE")]
            for key in raced:
                del batch.problems[key]
            if raced:
                yield from self.read(raced)
            yield batch._replace(streams={key for key in names if kinds.get(key) == "stream"})

    def _read_batch(self, is_dumped: dict[bytes, bool]) -> SourceBatch:
        batch, now_ms = SourceBatch({}, {}), int(time.time() * 1000)
        command = b"PEXPIRETIME" if self.has_exact_expiries else b"PTTL"
        replies = self._read_values(is_dumped, command)
        for key, (ms, value) in zip(is_dumped, replies, strict=True):
            if isinstance(ms, KVError) and self.has_exact_expiries:  # Redis 6.2 has only PTTL.
                self.has_exact_expiries = False
                return self._read_batch(is_dumped)
            if isinstance(value, KVError) or not isinstance(ms, int):
                batch.problems[key] = str(value if isinstance(value, KVError) else ms)
            else:
                ends_ms = ms if self.has_exact_expiries or ms < 0 else now_ms + ms
                found = [value] if is_dumped[key] and value is not None else value
                batch.copies[key] = NO_KEY if ms == -2 else KeyCopy.from_reply(found, ends_ms)
        return batch

    def _ask_each(self, command: bytes, keys: Sequence[bytes]) -> Iterator[tuple[bytes, Reply]]:
        return zip(keys, self._execute([key_request(command, key) for key in keys]), strict=True)

    def hash_stream_states(self, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        """Return a hash of each stream's ids, groups and pending entries, without reading it all.

        Raises KVError if XINFO is not permitted.
        """
        listed = self._execute([(key, encode_request([b"XINFO", b"GROUPS", key])) for key in keys])
        requests = []
        for key, groups in zip(keys, listed, strict=True):
            if isinstance(groups, AccessError):
                raise groups
            rows = cast("list[list[int]]", groups) if isinstance(groups, list) else []
            # COUNT limits both the entries and the pending entries in the reply.
            count = b"%d" % (max((row[5] for row in rows), default=0) + 1)
            requests.append(
                (key, encode_request([b"XINFO", b"STREAM", key, b"FULL", b"COUNT", count]))
            )
        return {
            key: blake2b(repr(_drop_poll_times(state)).encode(), digest_size=16).digest()
            for key, state in zip(keys, self._execute(requests), strict=True)
        }

    def sample_keys(self) -> list[bytes]:
        """Return the first page of keys that SCAN finds in the selected database."""
        return next((page for redis in self.masters() for page in redis.scan_pages() if page), [])

    def scans(self) -> Iterator[ShardScan]:
        """Yield a scan for each shard, and repeat them all if the topology changed meanwhile.

        Raises ManagerError if it keeps changing, or NoPrimaryError if a shard stays down.
        """
        for _ in range(SCAN_PASSES_MAX):
            self._is_interrupted = False
            before = self.run_ids_text(), [*self._master_by_slot], self.describe_migrating_slots()
            for address in self._master_addresses():
                yield from self._scan_shard(address)
            after = self.run_ids_text(), self._master_by_slot, self.describe_migrating_slots()
            if not self._is_interrupted and before == after and not after[-1]:
                return
            self._report(
                "All keys are compared again: slots have moved, or a server was restarted."
            )
            self._retry(self.describe_migrating_slots)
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

    def describe_migrating_slots(self) -> str:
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


def parse_libraries(reply: Reply) -> dict[bytes, bytes]:
    """Return each library's code from a reply to FUNCTION LIST WITHCODE. Raises an error reply."""
    if isinstance(reply, KVError):
        raise reply
    rows = [dict(zip(row[::2], row[1::2], strict=True)) for row in cast("list[list[bytes]]", reply)]
    return {row[b"library_name"]: row[b"library_code"] for row in rows}


def _drop_poll_times(reply: Reply) -> Reply:
    if not isinstance(reply, list):
        return reply
    named = zip([None, *reply], reply, strict=False)
    return [_drop_poll_times(item) for name, item in named if name not in _POLL_TIMES]
