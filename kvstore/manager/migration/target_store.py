"""The target of a migration: a Redis or Valkey Cluster, or a single server.

Every request must be idempotent: see ``kvstore/manager/migration/shard_router.py``.
"""

import secrets
import time
from collections.abc import Iterator, Mapping
from typing import Final, cast

from kvstore.errors import KVError, NoPrimaryError
from kvstore.manager.migration.key_value_record import KeyCopy, format_key_names
from kvstore.manager.migration.redis_connection import RedisConnection, connect_redis
from kvstore.manager.migration.shard_router import ShardRouter, address_of, key_request
from kvstore.protocol.replies import Reply
from kvstore.store.data.rdb.serialization import RdbError
from kvstore.text.progress_reports import ManagerError

REPLICA_SYNC_TIMEOUT_S: Final = 600.0  # A replica may need a full sync first.
# This key exists in the target during a migration, and holds the source's cluster id. It lets an
# interrupted migration resume although the target is no longer empty.
MARKER_KEY: Final = b"kv-store:move"
# A migration names its connections with this prefix and a random id, so others can detect it.
_CLIENT_NAME_PREFIX: Final = "kv-store:move:"


class TargetStore(ShardRouter):
    """Writes and compares keys in the target of a migration, routing each key to its master."""

    def __init__(self, url: str) -> None:
        """Connect to the target. Raises ManagerError."""
        super().__init__(connect_redis(url, "the target:"), "the target")
        self._name = ""  # the CLIENT SETNAME of our connections, set by ``claim``
        # MARKER_KEY and its value. The key shows that a migration into the target is under way.
        # Every call of ``write`` stores it in the target.
        self._marker: dict[bytes, KeyCopy] = {}

    @property
    def node_ids(self) -> set[str]:
        """The unique ids of the target's nodes."""
        return {node.id for shard in self.shards for node in shard.nodes}

    def _on_connect(self, redis: RedisConnection) -> None:
        if self._name:
            redis.ask("CLIENT", "SETNAME", self._name)

    def claim(self) -> None:
        """Register this migration at the target. Raises ManagerError if another one is running.

        Another migration could continue after our cutover, and overwrite new values with old ones.
        Migrations detect each other by their connection names in CLIENT LIST. Connections close
        with their process, so a killed migration needs no cleanup.
        """
        self._name = _CLIENT_NAME_PREFIX + secrets.token_hex(8)
        for redis in self._connections.values():
            redis.ask("CLIENT", "SETNAME", self._name)
        for redis in self.masters():
            rows = cast(bytes, redis.ask("CLIENT", "LIST")).decode(errors="replace").splitlines()
            for row in rows:
                fields = dict(field.partition("=")[::2] for field in row.split(" "))
                if fields["name"].startswith(_CLIENT_NAME_PREFIX) and fields["name"] != self._name:
                    raise ManagerError(
                        f"another move to {redis.address} is in progress, from {fields['addr']}: "
                        "let it end, or stop it"
                    )

    def await_replicas(self) -> None:
        """Wait until the target's replicas have caught up. Raises NoPrimaryError on a timeout."""
        until_s = time.monotonic() + REPLICA_SYNC_TIMEOUT_S
        while not self.is_replicated(1000):
            if time.monotonic() > until_s:
                raise NoPrimaryError("a replica in the target does not keep up with its master")
            # The replica that we are waiting for may have been removed from the target cluster.
            self._refresh_slot_map()

    def is_replicated(self, timeout_ms: int) -> bool:
        """Return whether a replica of each shard acknowledges our writes within ``timeout_ms``.

        Check this before clients are sent to the target, or a failover there could lose the last
        writes. Shards without replicas are skipped. Raises OSError or KVError.
        """
        masters = {address_of(shard.master) for shard in self.shards if len(shard.nodes) > 1}
        return all(self._connection_to(address).ask("WAIT", 1, timeout_ms) for address in masters)

    def read_marker(self) -> bytes:
        """Return the id of the cluster that has begun to migrate to this target, or b""."""
        return cast("bytes | None", self.ask("GET", MARKER_KEY)) or b""

    def set_marker(self, cluster_id: str) -> None:
        """Mark the target as the destination of this cluster's migration."""
        self._marker = {MARKER_KEY: KeyCopy(cluster_id.encode())}
        self.write({})

    def delete_marker(self) -> None:
        """Delete the key that marks the target as the destination of a running migration."""
        self.ask("DEL", MARKER_KEY)

    def restore_functions(self, dump: bytes) -> None:
        """Load these function libraries on all masters. Raises ManagerError."""
        for redis in self.masters():
            (reply,) = redis.pipeline([(b"FUNCTION", b"RESTORE", dump, b"REPLACE")])
            if isinstance(reply, KVError):
                raise ManagerError(f"{redis.address} refuses the functions: {reply}")

    def scan_pages(self) -> Iterator[list[bytes]]:
        """Yield the names of all keys in pages, except for the migration's own MARKER_KEY."""
        for redis in self.masters():
            for page in redis.scan_pages():
                yield [key for key in page if key != MARKER_KEY]

    def writes_count(self) -> int:
        """How many writes the masters have done since they were started."""
        return sum(redis.writes_count() for redis in self.masters())

    # ---- Keys ----

    def write(self, keys: Mapping[bytes, KeyCopy]) -> None:
        """Write these keys. Raises ManagerError if the target refuses one."""
        # Write MARKER_KEY along with every batch, because the shard that holds it may have
        # restarted and lost it. An interrupted migration can't resume without that key.
        requests = {key: stored.requests(key) for key, stored in {**self._marker, **keys}.items()}
        while requests:
            replies = self._execute([(key, first) for key, (first, *_) in requests.items()])
            for key, reply in zip(requests, replies, strict=True):
                if isinstance(reply, KVError):
                    raise ManagerError(f"the target refuses {format_key_names([key])}: {reply}")
            requests = {key: rest for key, (_, *rest) in requests.items() if rest}

    def differing_keys(self, keys: Mapping[bytes, KeyCopy]) -> set[bytes]:
        """Return those of these keys whose value or expiry is different in the target.

        Raises ManagerError if a value in the target can't be decoded.
        """
        replies = self._read_values({key: bool(stored.dump) for key, stored in keys.items()})
        unlike = set()
        for (key, stored), (ends_ms, value) in zip(keys.items(), replies, strict=True):
            if value is not None and (value, ends_ms, 0) == (stored.string, -1, stored.expires_ms):
                continue  # The common case: both sides have the same string, and no expiry.
            # If reading the key in the target gave an error, such as WRONGTYPE, the key counts as
            # different.
            is_readable = value is None or isinstance(value, bytes)
            found = [value] if stored.dump and value is not None else value
            try:
                is_like = is_readable and stored.is_equivalent(
                    KeyCopy.from_reply(found, cast(int, ends_ms))
                )
            except RdbError as error:
                raise ManagerError(
                    f"{format_key_names([key])} of the target can't be compared: {error}"
                ) from error
            if not is_like:
                unlike.add(key)
        return unlike

    # ---- Requests ----

    def ask(self, command: str, key: bytes) -> Reply:
        """Send a command whose only argument is this key, and return the reply.

        Raises NoPrimaryError.
        """
        (reply,) = self._execute([key_request(command.encode(), key)])
        return reply
