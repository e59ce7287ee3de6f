"""Routes requests to the masters of a Redis or Valkey Cluster. A single server is one shard.

Shards may fail over, or migrate slots, meanwhile. A request is then sent again, to where its key is
now. So every request has to be idempotent.
"""

from __future__ import annotations

import json
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Final, cast

from kvstore.commands.registry import crc16_slot
from kvstore.errors import BadRequestError, BusyError, KVError, NoPrimaryError, NotPrimaryError
from kvstore.manager.migration.redis_connection import RedisConnection
from kvstore.protocol.replies import Reply
from kvstore.protocol.slot_map import SLOTS, Shard, ShardNode, parse_shards
from kvstore.settings.address import Address
from kvstore.text.progress_reports import ManagerError

RETRY_TIMEOUT_S: Final = 60.0  # for a failover, or migrating slots
RETRY_DELAY_S: Final = 0.1
_Request = tuple[bytes, bytes]  # a key, and what is asked about it in RESP
# The codes of errors that end once a shard has its slots and a master.
_TRANSIENT_CODES: Final = ("ASK ", "TRYAGAIN ", "READONLY ", "MASTERDOWN ")


class ShardRouter:
    """The connections to all masters, and the slot map."""

    def __init__(self, first: RedisConnection, title: str) -> None:
        """``first`` is any node, and ``title`` what errors call them all. Raises ManagerError or OSError."""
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

    def masters(self) -> list[RedisConnection]:
        """The connections to all masters. Raises OSError or KVError."""
        return [*map(self._connection_to, self._master_addresses())]

    def _master_addresses(self) -> list[Address]:
        return [*dict.fromkeys(self._master_by_slot)]

    def run_ids(self) -> list[str]:
        """The masters' current run ids. Raises NoPrimaryError if one is missing."""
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
        """Raises ManagerError or OSError."""
        (reply,) = self._seed_connection.pipeline([[b"CLUSTER", b"SLOTS"]])
        is_refused = isinstance(reply, BadRequestError)  # as by a server without cluster support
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
        """One shard, which is the server that was asked."""
        address = self._seed_connection.address  # its name too: it has no other that stays
        return [Shard(0, SLOTS - 1, [ShardNode(*address, str(address))])]

    def _node(self, host: object, port: object, node_id: object) -> ShardNode:
        """A node from CLUSTER SLOTS. An empty host means the node that was asked."""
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
        """Called with each new connection."""

    # ---- Requests ----

    def _execute(self, requests: Sequence[_Request]) -> list[Reply]:
        """The replies, in order. Raises NoPrimaryError if a shard is down for RETRY_TIMEOUT_S."""
        replies: dict[int, Reply] = {}
        self._retry(lambda: self._attempt(requests, replies))
        return [replies[number] for number in range(len(requests))]

    def _retry(self, attempt: Callable[[], str]) -> None:
        """Call ``attempt`` until it returns no error text. Raises NoPrimaryError on timeout."""
        until_s = time.monotonic() + RETRY_TIMEOUT_S
        while why := attempt():
            if time.monotonic() > until_s:
                raise NoPrimaryError(f"{self._title} does not serve all its keys: {why}")
            time.sleep(RETRY_DELAY_S)
            self._refresh_slot_map()

    def _attempt(self, requests: Sequence[_Request], replies: dict[int, Reply]) -> str:
        """Send what has no reply yet, to all masters at once. Returns why some have none still."""
        groups: dict[Address, list[int]] = defaultdict(list)
        for number, (key, _) in enumerate(requests):
            if number not in replies:
                groups[self._master_by_slot[crc16_slot(key)]].append(number)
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


def address_of(node: ShardNode) -> Address:
    return Address(node.host, node.port)


def is_transient(error: KVError) -> bool:
    """Whether a retry is likely to succeed soon."""
    if isinstance(error, NotPrimaryError | NoPrimaryError | BusyError):
        return True
    return str(error).startswith(_TRANSIENT_CODES)
