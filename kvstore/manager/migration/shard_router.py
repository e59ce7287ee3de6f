"""Routes requests to the masters of a Redis or Valkey Cluster. A single server is one shard.

If a shard fails over or a slot migrates, a request is sent again to the server that now has its
key. So every request must be idempotent.
"""

import json
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import filterfalse
from typing import Final, cast

from kvstore.errors import BadRequestError, BusyError, KVError, NoPrimaryError, NotPrimaryError
from kvstore.manager.migration.redis_connection import RedisConnection
from kvstore.protocol.hash_slot import crc16_slot
from kvstore.protocol.replies import Reply
from kvstore.protocol.slot_map import SLOTS, Shard, ShardNode, parse_shards
from kvstore.settings.address import Address
from kvstore.text.progress_reports import ManagerError

RETRY_TIMEOUT_S: Final = 60.0  # long enough to outlast a failover or a slot migration
RETRY_DELAY_S: Final = 0.1
_Request = tuple[bytes, bytes]  # the key to route by, and the request encoded in RESP
# Errors that go away by themselves once a slot migration or a failover has finished.
_TRANSIENT_CODES: Final = ("ASK ", "TRYAGAIN ", "READONLY ", "MASTERDOWN ")
_KEY_REQUEST: Final = b"*2\r\n$%d\r\n%b\r\n$%d\r\n%b\r\n"


class ShardRouter:
    """The connections to all masters, and the slot map."""

    def __init__(self, first: RedisConnection, title: str) -> None:
        """Load the slot map through ``first``, a connection to any node.

        ``title`` names the store in error messages, as in "the target". Raises ManagerError or
        OSError.
        """
        self._title = title
        self._seed_connection = first
        self._connections: dict[Address, RedisConnection] = {first.address: first}
        self.is_cluster = False
        self.shards: list[Shard] = []
        self._master_by_slot: list[Address] = []
        self._load_slot_map()

    def close(self) -> None:
        for redis in self._connections.values():
            redis.close()

    def reconnect(self) -> None:
        """Close all connections, some of which may be broken. Later requests open new ones."""
        self.close()
        self._connections.clear()

    def masters(self) -> list[RedisConnection]:
        """The connections to all masters. Raises OSError or KVError."""
        return [*map(self._connection_to, self._master_addresses())]

    def _master_addresses(self) -> list[Address]:
        return [*dict.fromkeys(self._master_by_slot)]

    def run_ids(self) -> list[str]:
        """Return the masters' current run ids. Raises NoPrimaryError if a master stays down."""
        found: list[str] = []

        def ask_all() -> str:
            found.clear()
            why = ""
            for address in self._master_addresses():
                try:
                    found.append(self._connection_to(address).run_id())
                except (OSError, KVError) as error:
                    why = self._drop_connection(address, error)
            return why

        self._refresh_slot_map()
        self._retry(ask_all)
        return found

    def _load_slot_map(self) -> None:
        self.shards = self._query_shards()
        self._master_by_slot = []
        for shard in self.shards:
            self._master_by_slot += [address_of(shard.master)] * (shard.last + 1 - shard.first)

    def _query_shards(self) -> list[Shard]:
        """Ask a node for the shards and their slots. Raises ManagerError or OSError."""
        (reply,) = self._seed_connection.pipeline([[b"CLUSTER", b"SLOTS"]])
        # A server that is not in cluster mode refuses CLUSTER SLOTS.
        is_refused = isinstance(reply, BadRequestError)
        if is_refused and self._seed_connection.info("cluster").get("cluster_enabled") != "1":
            return self._single_shard()
        if isinstance(reply, KVError):
            raise ManagerError(
                f"{self._seed_connection.address} does not report its slots: {reply}"
            )
        self.is_cluster = True
        shards = [
            Shard(first, last, [self._node(*node[:3]) for node in nodes])
            for first, last, *nodes in cast("list[tuple[int, int, list[bytes | int]]]", reply)
        ]
        try:
            return parse_shards(json.dumps(shards).encode())
        except ValueError as error:
            raise ManagerError(
                f"{self._seed_connection.address} is not a complete cluster: {error}"
            ) from error

    def _single_shard(self) -> list[Shard]:
        """Return a slot map in which the server that we are connected to has all slots."""
        # The address also serves as the node id, because a standalone server has no stable id.
        address = self._seed_connection.address
        return [Shard(0, SLOTS - 1, [ShardNode(*address, str(address))])]

    def _node(self, host: object, port: object, node_id: object) -> ShardNode:
        """Build a node from a CLUSTER SLOTS entry. An empty host means the host that we asked."""
        name = cast(bytes, host or b"").decode()
        return ShardNode(
            name or self._seed_connection.address.host,
            cast(int, port),
            cast(bytes, node_id).decode(),
        )

    def _connection_to(self, address: Address) -> RedisConnection:
        """The connection to a node. Raises OSError or KVError."""
        if address not in self._connections:
            redis = self._connections[address] = RedisConnection(
                address, self._seed_connection.login
            )
            self._on_connect(redis)
        return self._connections[address]

    def _on_connect(self, redis: RedisConnection) -> None:
        """Set up a new connection. Subclasses override this."""

    # ---- Requests ----

    def _read_values(
        self, is_dumped: Mapping[bytes, bool], expiry_command: bytes = b"PEXPIRETIME"
    ) -> Iterator[tuple[Reply, Reply]]:
        """Return the expiry and the value of each key, or errors. Raises NoPrimaryError.

        ``is_dumped`` says for each key whether to read it with DUMP, or with the faster GET.
        """
        requests = [key_request(expiry_command, key) for key in is_dumped]
        requests += [
            key_request(b"DUMP" if dump else b"GET", key) for key, dump in is_dumped.items()
        ]
        replies = self._execute(requests)
        return zip(replies[: len(is_dumped)], replies[len(is_dumped) :], strict=True)

    def _execute(self, requests: Sequence[_Request]) -> list[Reply]:
        """Send each request to its key's master, with retries, and return the replies in order.

        Raises NoPrimaryError if a shard is down for RETRY_TIMEOUT_S.
        """
        replies: dict[int, Reply] = {}
        self._retry(lambda: self._attempt(requests, replies))
        return [replies[number] for number in range(len(requests))]

    def _retry(self, attempt: Callable[[], str]) -> None:
        """Call ``attempt`` until it returns "" instead of an error message.

        The slot map is reloaded between attempts. Raises NoPrimaryError after RETRY_TIMEOUT_S.
        """
        until_s = time.monotonic() + RETRY_TIMEOUT_S
        while why := attempt():
            if time.monotonic() > until_s:
                raise NoPrimaryError(f"{self._title} does not serve all its keys: {why}")
            time.sleep(RETRY_DELAY_S)
            self._refresh_slot_map()

    def _attempt(self, requests: Sequence[_Request], replies: dict[int, Reply]) -> str:
        """Send the requests that are not in ``replies`` yet, to all masters in parallel.

        Adds their replies to ``replies``. Returns "" if all were answered, or else an error
        message.
        """
        unanswered = [*filterfalse(replies.__contains__, range(len(requests)))]
        groups: dict[Address, list[int]] = defaultdict(list)
        if self.is_cluster:
            for number in unanswered:
                groups[self._master_by_slot[crc16_slot(requests[number][0])]].append(number)
        elif unanswered:
            groups[self._master_by_slot[0]] = unanswered
        why = ""
        in_flight: list[tuple[Address, list[int], Iterator[Reply]]] = []
        for address, numbers in groups.items():
            try:
                answers = self._connection_to(address).pipeline_encoded(
                    [requests[number][1] for number in numbers]
                )
                in_flight.append((address, numbers, answers))
            except (OSError, KVError) as error:
                why = self._drop_connection(address, error)
        for address, numbers, answers in in_flight:
            try:
                for number, reply in zip(numbers, answers, strict=True):
                    if isinstance(reply, KVError) and is_transient(reply):
                        why = f"{address} answers: {reply}"
                    else:
                        replies[number] = reply
            except OSError as error:
                why = self._drop_connection(address, error)
        return why

    def _drop_connection(self, address: Address, error: Exception) -> str:
        if redis := self._connections.pop(address, None):
            redis.close()
        return f"{address}: {error}"

    def _refresh_slot_map(self) -> None:
        """Reload the slot map from any node that answers."""
        nodes = [address_of(node) for shard in self.shards for node in shard.nodes]
        for address in dict.fromkeys([self._seed_connection.address, *nodes]):
            with suppress(OSError, KVError, ManagerError):
                self._seed_connection = self._connection_to(address)
                self._load_slot_map()
                return


def key_request(command: bytes, key: bytes) -> _Request:
    """Encode a command whose only argument is a key."""
    return key, _KEY_REQUEST % (len(command), command, len(key), key)


def address_of(node: ShardNode) -> Address:
    return Address(node.host, node.port)


def is_transient(error: KVError) -> bool:
    """Whether a retry is likely to succeed soon."""
    if isinstance(error, NotPrimaryError | NoPrimaryError | BusyError):
        return True
    return str(error).startswith(_TRANSIENT_CODES)
