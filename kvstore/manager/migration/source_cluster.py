"""This cluster as the source of a migration. It uses HANDOVER, which works after cutover too."""

from __future__ import annotations

import itertools
import math
import struct
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final, cast

from kvstore.client.login import Login
from kvstore.client.pool import NodeConnection, parse_json_reply
from kvstore.errors import BusyError, KVError, MovedAwayError, NoPrimaryError, NotPrimaryError
from kvstore.manager.migration.key_value_record import KeyCopy, to_bytes
from kvstore.protocol.replies import Reply
from kvstore.protocol.resp import encode_request
from kvstore.settings.address import Address

RETRY_TIMEOUT_S: Final = 120.0  # for a failover
RETRY_DELAY_S: Final = 0.05
CONNECT_S: Final = 1.0
IDLE_TIMEOUT_S: Final = 5.0  # of a node that hangs. The others elect another primary meanwhile
LARGE_VALUE_IDLE_TIMEOUT_S: Final = 60.0
# Before the first page the node puts its keys in order: a million a second, or a tenth if it is busy.
FIRST_PAGE_IDLE_TIMEOUT_S: Final = 600.0
CHANGE_POLL_INTERVAL_S: Final = 2.0  # so that no node has to remember many changes
ROWS_MAX: Final = 1000  # that are asked for together
_NEVER: Final = 2**62  # as a revision: after it nothing has changed
_NO_CHANGES_ERROR: Final = "no node says which keys have changed"
_Argv = tuple[str | bytes | int, ...]
_TRANSIENT_ERRORS: Final = (BusyError, NoPrimaryError, NotPrimaryError)


class StaleComparisonError(Exception):
    """The earlier comparison of the keys may be out of date; ``str(error)`` says why."""


class SourceCluster:
    """This cluster, through any node that answers. All requests are idempotent."""

    def __init__(self, nodes: Sequence[Address], login: Login) -> None:
        self._nodes = [*nodes]  # the first one is asked
        self._login = login
        self._connections: dict[Address, NodeConnection] = {}
        # A request that was sent ahead, and whose reply is unread.
        self._prefetched: tuple[Address, _Argv] | None = None
        self._revision = 0  # up to which the changes are known; 0: they are not tracked
        self._changed: set[bytes] = set()
        self._polled_s = 0.0

    def close(self) -> None:
        for connection in self._connections.values():
            connection.close()

    def ask(self, *argv: str | bytes | int, idle_timeout_s: float = IDLE_TIMEOUT_S) -> Reply:
        """The reply to one request. Raises KVError, such as NoPrimaryError if no node answers."""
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
        """One node's reply. Raises OSError."""
        begun, self._prefetched = self._prefetched, None
        try:
            if begun != (node, argv):
                if begun is not None:
                    self._drop_connection(begun[0])  # nobody wants that reply any more
                self._send(node, argv)
            (reply,) = self._connections[node].replies(1, idle_timeout_s, math.inf)
        except OSError:
            self._drop_connection(node)
            raise
        return reply

    def _prefetch(self, argv: _Argv) -> None:
        """Send a request ahead. The next ``ask`` gets its reply, if it is for the same request."""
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
        """The reply of HANDOVER SHOW: what there is to migrate, and whether it has migrated."""
        return parse_json_reply(self.ask("HANDOVER", "SHOW"))

    # ---- Keys ----

    def scan_pages(self) -> Iterator[dict[bytes, KeyCopy]]:
        """All keys with their values, in pages that fit into memory."""
        argv: _Argv = ("HANDOVER", "SCAN", b"0")
        idle_timeout_s = FIRST_PAGE_IDLE_TIMEOUT_S
        while True:
            reply = self.ask(*argv, idle_timeout_s=idle_timeout_s)
            idle_timeout_s = LARGE_VALUE_IDLE_TIMEOUT_S
            cursor, *held = cast("tuple[bytes, Any]", reply)
            self._poll_changes()
            argv = (*argv[:2], cursor)
            if cursor != b"0" and not held[-1]:
                self._prefetch(argv)  # the node reads these while the caller writes the others
            yield from self._read_all(held)
            if cursor == b"0":
                return

    def read(self, keys: Iterable[bytes]) -> Iterator[dict[bytes, KeyCopy]]:
        """Like ``scan_pages``, for these keys."""
        names = iter(keys)
        while some := [*itertools.islice(names, ROWS_MAX)]:
            self._poll_changes()
            yield from self._read_all([b"", b"", [], some])

    def _read_all(self, held: Sequence[Any]) -> Iterator[dict[bytes, KeyCopy]]:
        """Decode a reply to READ, and fetch the rest. See ``kvstore/server_commands/migration_commands.py``."""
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

    # ---- Changes. Every node tracks them, so another one has them if one dies ----
    # Reading keys also keeps the tracking alive.

    def start_tracking_changes(self) -> None:
        """Start tracking for ``take_changed_keys``. Raises NoPrimaryError if no node answers."""
        self._changed.clear()
        until_s = time.monotonic() + RETRY_TIMEOUT_S
        while time.monotonic() < until_s:
            # What was before is not asked for.
            self._revision = max(self._ask_changed(node, _NEVER)[1] for node in self._nodes)
            if self._revision:
                return
            time.sleep(RETRY_DELAY_S)
        raise NoPrimaryError(_NO_CHANGES_ERROR)

    def take_changed_keys(self) -> set[bytes]:
        """The keys that were changed since the last call, deleted ones too. Raises StaleComparisonError."""
        self._fetch_changes()
        keys, self._changed = self._changed, set()
        self._polled_s = time.monotonic()  # so no node that hangs is asked while writes stop
        return keys

    def _poll_changes(self) -> None:
        """Fetch the changes if it is time, and keep all nodes tracking. Raises StaleComparisonError."""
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
        """What the node knows to have changed after this revision: see ``HANDOVER CHANGED``.

        Zeros: it does not answer.
        """
        with suppress(OSError):
            reply = self._ask_node(node, ("HANDOVER", "CHANGED", revision))
            if isinstance(reply, list):
                return cast("tuple[int, int, list[bytes]]", reply)
        return 0, 0, []
