"""This cluster as the source of a migration.

Keys are read with the HANDOVER commands. Ordinary reads fail once clients have been switched to the
target, but a rollback still has to read the keys here.
"""

import itertools
import math
import struct
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final, cast

from kvstore.client.login import Login
from kvstore.client.node_connection import NodeConnection, parse_json_reply
from kvstore.errors import BusyError, KVError, MovedAwayError, NoPrimaryError, NotPrimaryError
from kvstore.manager.migration.copying import StaleComparisonError
from kvstore.manager.migration.key_value_record import KeyCopy, to_bytes
from kvstore.protocol.replies import Reply
from kvstore.protocol.resp import encode_request
from kvstore.settings.address import Address

RETRY_TIMEOUT_S: Final = 120.0  # long enough to outlast a failover
RETRY_DELAY_S: Final = 0.05
CONNECT_S: Final = 1.0
# A node that is silent for this long counts as hung, and the next one is asked. If it was the
# primary, the others elect a new one in the meantime.
IDLE_TIMEOUT_S: Final = 5.0
LARGE_VALUE_IDLE_TIMEOUT_S: Final = 60.0
# A node of level 11 may sort all its keys before it returns the first page of a scan. It sorts
# about a million keys a second, or a tenth of that under load.
FIRST_PAGE_IDLE_TIMEOUT_S: Final = 600.0
# Fetch the changed keys this often, so that no node has to remember many of them.
CHANGE_POLL_INTERVAL_S: Final = 2.0
ROWS_MAX: Final = 1000  # the most keys in one HANDOVER READ
# A revision (value of the write counter) that is never reached. Asking a node for the keys changed
# after it returns none, but makes the node start or keep recording changed keys.
_NEVER: Final = 2**62
_NO_CHANGES_ERROR: Final = "no node says which keys have changed"
_Argv = tuple[str | bytes | int, ...]
_TRANSIENT_ERRORS: Final = (BusyError, NoPrimaryError, NotPrimaryError)


class SourceCluster:
    """Reads this cluster's keys through any node that answers. Every request is safe to retry."""

    def __init__(self, nodes: Sequence[Address], login: Login) -> None:
        self._nodes = [*nodes]  # Requests go to the first. A node that fails moves to the end.
        self._login = login
        self._connections: dict[Address, NodeConnection] = {}
        # The node and the request that ``_prefetch`` has sent, and whose reply has not been read
        # yet.
        self._prefetched: tuple[Address, _Argv] | None = None
        # The revision (the cluster's write counter) up to which changed keys have been fetched. It
        # is 0 until tracking starts.
        self._revision = 0
        self._changed: set[bytes] = set()
        self._polled_s = 0.0

    def close(self) -> None:
        for connection in self._connections.values():
            connection.close()

    def ask(self, *argv: str | bytes | int, idle_timeout_s: float = IDLE_TIMEOUT_S) -> Reply:
        """Send a request, trying the nodes in turn, and return the reply.

        Raises KVError for an error reply, and NoPrimaryError if no node answers in time.
        """
        until_s = time.monotonic() + RETRY_TIMEOUT_S
        for _ in itertools.count():
            try:
                reply = self._ask_node(self._nodes[0], argv, idle_timeout_s)
            except OSError as error:
                why: Exception = error
            else:
                if not isinstance(reply, _TRANSIENT_ERRORS) or isinstance(reply, MovedAwayError):
                    if isinstance(reply, KVError):
                        raise reply
                    return reply
                why = reply
            if time.monotonic() > until_s:
                raise NoPrimaryError(f"the cluster does not answer: {self._nodes[0]}: {why}")
            self._nodes.append(self._nodes.pop(0))
            time.sleep(RETRY_DELAY_S)
        raise AssertionError

    def _ask_node(
        self, node: Address, argv: _Argv, idle_timeout_s: float = IDLE_TIMEOUT_S
    ) -> Reply:
        """Send a request to one node, unless it was prefetched, and return the reply.

        Raises OSError.
        """
        begun, self._prefetched = self._prefetched, None
        try:
            if begun != (node, argv):
                if begun is not None:
                    # ``_prefetch`` has sent a request in advance, but not the one that is wanted
                    # now. Close that connection to discard the reply.
                    self._drop_connection(begun[0])
                self._send(node, argv)
            (reply,) = self._connections[node].replies(1, idle_timeout_s, math.inf)
        except OSError:
            self._drop_connection(node)
            raise
        return reply

    def _prefetch(self, argv: _Argv) -> None:
        """Send a request without waiting. A later ``ask`` with the same argv reads the reply."""
        with suppress(OSError):
            self._send(self._nodes[0], argv)
            self._prefetched = self._nodes[0], argv

    def _send(self, node: Address, argv: _Argv) -> None:
        if node not in self._connections:
            self._connections[node] = NodeConnection(node, CONNECT_S, self._login)
        request = encode_request([*map(to_bytes, argv)])
        self._connections[node].send(request, time.monotonic() + IDLE_TIMEOUT_S)

    def _drop_connection(self, node: Address) -> None:
        if connection := self._connections.pop(node, None):
            connection.close()

    def migration_info(self) -> dict[str, Any]:
        """Ask the source cluster for its key counts and its migration state (HANDOVER SHOW).

        After a migration, the reply also lists the shards to which the keys have moved.
        """
        return parse_json_reply(self.ask("HANDOVER", "SHOW"))

    # ---- Keys ----

    def scan_pages(self) -> Iterator[dict[bytes, KeyCopy]]:
        """Yield all keys with their values, in pages of a limited size."""
        argv: _Argv = ("HANDOVER", "SCAN", b"0")
        idle_timeout_s = FIRST_PAGE_IDLE_TIMEOUT_S
        while True:
            reply = self.ask(*argv, idle_timeout_s=idle_timeout_s)
            idle_timeout_s = LARGE_VALUE_IDLE_TIMEOUT_S
            cursor, *held = cast("tuple[bytes, Any]", reply)
            self._poll_changes()
            argv = (*argv[:2], cursor)
            if cursor != b"0" and not held[-1]:
                # Let the node read the next page while the caller processes this one.
                self._prefetch(argv)
            yield from self._read_all(held)
            if cursor == b"0":
                return

    def read(self, keys: Iterable[bytes]) -> Iterator[dict[bytes, KeyCopy]]:
        """Yield these keys with their values, in pages of a limited size."""
        for some in itertools.batched(keys, ROWS_MAX):
            self._poll_changes()
            yield from self._read_all([b"", b"", [], [*some]])

    def _read_all(self, held: Sequence[Any]) -> Iterator[dict[bytes, KeyCopy]]:
        """Decode ``held``, a reply to HANDOVER READ, and yield its keys and values as a dict.

        If some keys did not fit into the reply, fetch them too, and yield further dicts.
        ``kvstore/node/server_commands/migration_commands.py`` describes the format.
        """
        while True:
            lengths, data, rows, left = held
            ends = itertools.accumulate(struct.unpack(f">{len(lengths) // 4}I", lengths), initial=0)
            strings = [data[begin:end] for begin, end in itertools.pairwise(ends)]
            half = len(strings) // 2
            found = dict(zip(strings[:half], map(KeyCopy, strings[half:]), strict=True))
            found.update(
                (name, KeyCopy.from_reply(value, ends_ms)) for name, value, ends_ms in rows
            )
            if found:
                yield found
            if not left:
                return
            reply = self.ask("HANDOVER", "READ", *left, idle_timeout_s=LARGE_VALUE_IDLE_TIMEOUT_S)
            held = cast("list[Any]", reply)

    def missing_keys(self, keys: Sequence[bytes]) -> list[bytes]:
        """The keys among these that this cluster lacks."""
        self._poll_changes()
        return cast("list[bytes]", self.ask("HANDOVER", "MISSING", *keys)) if keys else []

    # ---- Changed keys ----
    # Every node tracks the changed keys, so the migration survives the death of a node. The
    # tracking has to be renewed regularly, which the methods above do as they read keys.

    def start_tracking_changes(self) -> None:
        """Make all nodes track changed keys from now on, for ``take_changed_keys``.

        Raises NoPrimaryError if no node answers.
        """
        self._changed.clear()
        until_s = time.monotonic() + RETRY_TIMEOUT_S
        while time.monotonic() < until_s:
            # Ask only for the current revision, and for no earlier changes.
            self._revision = max(self._ask_changed(node, _NEVER)[1] for node in self._nodes)
            if self._revision:
                return
            time.sleep(RETRY_DELAY_S)
        raise NoPrimaryError(_NO_CHANGES_ERROR)

    def take_changed_keys(self) -> set[bytes]:
        """Return the keys that were changed or deleted since the last call.

        Raises StaleComparisonError if no node has the complete list. The caller must then compare
        all keys of the source and the target again.
        """
        self._fetch_changes()
        keys, self._changed = self._changed, set()
        # Postpone the next ``_poll_changes``, because it asks every node, and one of them may hang.
        # The caller may have paused all writes briefly for the cutover, and can't afford that wait.
        self._polled_s = time.monotonic()
        return keys

    def _poll_changes(self) -> None:
        """If a poll is due, fetch the names of the changed keys from one node.

        Then send every node a dummy query, because a node that is not asked stops recording
        changes. Raises StaleComparisonError.
        """
        if self._revision and time.monotonic() - self._polled_s > CHANGE_POLL_INTERVAL_S:
            self._fetch_changes()
            for node in self._nodes:
                self._ask_changed(node, _NEVER)
            self._polled_s = time.monotonic()

    def _fetch_changes(self) -> None:
        until_s = time.monotonic() + RETRY_TIMEOUT_S
        while time.monotonic() < until_s:
            knows_less = False
            for node in [*self._nodes]:
                since, revision, keys = self._ask_changed(node, self._revision)
                if revision and since <= self._revision:
                    self._revision = revision
                    self._changed.update(keys)
                    return
                knows_less |= revision > 0
                self._nodes.append(self._nodes.pop(0))
            if knows_less:
                raise StaleComparisonError("no node knows all that has changed")
            time.sleep(RETRY_DELAY_S)
        raise NoPrimaryError(_NO_CHANGES_ERROR)

    def _ask_changed(self, node: Address, revision: int) -> tuple[int, int, list[bytes]]:
        """Ask one node which keys have changed after ``revision``, a value of the write counter.

        Returns (since, current revision, keys), or (0, 0, []) if the node does not answer. ``since
        > revision`` means that the list is incomplete, because the node has recorded changes only
        from ``since`` on.
        """
        with suppress(OSError):
            reply = self._ask_node(node, ("HANDOVER", "CHANGED", revision))
            if isinstance(reply, list):
                return cast("tuple[int, int, list[bytes]]", reply)
        return 0, 0, []
