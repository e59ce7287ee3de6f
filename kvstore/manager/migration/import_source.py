"""The source of an import: one Redis, or all shards of a Redis Cluster.

Rule 1: a key that exists throughout is seen, even if its slot moves to another shard meanwhile, or
a shard fails over. All keys are then scanned again.
Rule 2: a server that may not show all keys is refused, or a warning says what may be missing.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple, cast

from kvstore.errors import KVError
from kvstore.manager.migration.redis_connection import KeyReader, Redis, connect
from kvstore.manager.migration.redis_shards import Shards, is_passing
from kvstore.protocol.replies import Reply
from kvstore.protocol.resp import encode_request
from kvstore.reporting import ManagerError, Report, counted
from kvstore.settings.address import Address
from kvstore.shards import Shard

WALKS_MAX: Final = 10
# A server with at least this many keys whose SCAN shows less than half of them hides the others, as
# some proxies do.
MANY_KEYS: Final = 100


class Walk(NamedTuple):
    """A scan of one server's keys, page by page."""

    title: str
    keys_count: int  # about so many
    pages: Iterator[list[bytes]]


class ImportSource(Shards, KeyReader):
    """Read-only access to the masters of the source."""

    def __init__(self, url: str, report: Report) -> None:
        """Connect to the source. Raises ManagerError or OSError."""
        first = connect(url, "--from: there is no such file, and")
        self.address = first.address
        self.cluster_id = first.cluster_id()  # None: a Redis
        self._report = report
        self._database = 0
        self._is_cut = False  # whether a scan stopped before it had seen all keys
        # Only a master deletes expired keys when SCAN meets them. Others go on to count them.
        self._counts_expired = self.cluster_id is not None
        try:
            super().__init__(first, "Redis")
            if not self.is_cluster and self.cluster_id is None:
                self._check_replica(first)
        except BaseException:
            first.close()
            raise

    def _ask_shards(self) -> list[Shard]:
        # Every node of a store like this one serves all keys.
        return super()._ask_shards() if self.cluster_id is None else self._single()

    def _greet(self, redis: Redis) -> None:
        redis.select(self._database)

    def _check_replica(self, redis: Redis) -> None:
        """Raises ManagerError for a replica that has lost its master; warns about any other."""
        told = redis.about("replication")
        if told.get("role") != "slave":
            return
        self._counts_expired = True
        master = Address(told["master_host"], int(told["master_port"]))
        if told["master_link_status"] != "up":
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
        """The address that was named, then all others of its cluster."""
        nodes = [Address(node.host, node.port) for shard in self.shards for node in shard.nodes]
        return [*dict.fromkeys([self.address, *nodes])]

    def process(self) -> str:
        """The masters' run ids. After a restart, a master may have lost keys."""
        return " ".join(sorted(self.processes()))

    def evicted(self) -> int:
        """How many keys the masters have deleted because their memory was full."""
        return sum(int(redis.about("stats").get("evicted_keys", 0)) for redis in self.masters())

    def functions(self) -> list[Reply]:
        """Each master's FUNCTION DUMP, or its error, without duplicates."""
        replies = [next(redis.ask_all([(b"FUNCTION", b"DUMP")])) for redis in self.masters()]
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

    def ask_all(self, requests: Sequence[Sequence[bytes]]) -> Iterator[Reply]:
        """The replies, each from the shard that has the key."""
        return iter(self._execute([(words[-1], encode_request(words)) for words in requests]))

    def some_keys(self) -> list[bytes]:
        """A few keys of the selected database."""
        return next((page for redis in self.masters() for page in redis.pages() if page), [])

    def walks(self) -> Iterator[Walk]:
        """Scan the database shard by shard, and repeat if the topology changed meanwhile.

        Raises ManagerError, or NoPrimaryError if a shard stays away.
        """
        for _ in range(WALKS_MAX):
            self._is_cut = False
            before = self.process(), [*self._places], self._slots_on_their_way()
            for place in self._masters():
                yield from self._walk(place)
            after = self.process(), self._places, self._slots_on_their_way()
            if not self._is_cut and before == after and not after[-1]:
                return
            self._report(
                "All keys are compared again: slots have moved, or a server was restarted."
            )
            self._repeat(self._slots_on_their_way)
        raise ManagerError(
            "Redis keeps moving slots or losing masters. Wait until that is over, then import again"
        )

    def _walk(self, place: Address) -> Iterator[Walk]:
        count, met = self._count(place), 0

        def pages() -> Iterator[list[bytes]]:
            nonlocal met
            try:
                for page in self._to(place).pages():
                    met += len(page)
                    yield page
            except (OSError, KVError) as error:
                if isinstance(error, KVError) and not is_passing(error):
                    raise
                self._is_cut = True
                self._lose(place, error)

        title = f"{place}" if self.is_cluster else f"database {self._database}"
        yield Walk(title, count, pages())
        if self._is_cut:
            return
        is_short = not self._counts_expired and 2 * met < count >= MANY_KEYS
        if is_short and 2 * met < self._count(place) >= MANY_KEYS:
            raise ManagerError(
                f"{place} shows only {met:,} of its {count:,} keys. If it is a proxy, name the servers "
                "behind it"
            )
        if self.is_cluster:
            self._report(f"{place} has {counted(met, 'key')}.")

    def _count(self, place: Address) -> int:
        """A master's key count in this database; 0 if it does not answer now."""
        try:
            return self._to(place).databases().get(self._database, 0)
        except (OSError, KVError) as error:
            self._is_cut = True
            self._lose(place, error)
            return 0

    def _slots_on_their_way(self) -> str:
        """A description if a slot is migrating, so that its keys are on two shards; else ""."""
        if not self.is_cluster:
            return ""
        for place in self._masters():
            try:
                told = cast(bytes, self._to(place).ask("CLUSTER", "NODES")).decode()
            except (OSError, KVError) as error:
                return self._lose(place, error)
            if some := [word for word in told.split() if word.startswith("[")]:
                return f"{place} has migrating slots, such as {some[0]}"
        return ""
