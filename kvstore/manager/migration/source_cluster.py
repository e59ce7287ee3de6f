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
from kvstore.client.pool import NodeConnection, json_object
from kvstore.errors import BusyError, KVError, MovedAwayError, NoPrimaryError, NotPrimaryError
from kvstore.manager.migration.key_copy import Stored, to_bytes
from kvstore.protocol.replies import Reply
from kvstore.protocol.resp import encode_request
from kvstore.settings.address import Address

PATIENCE_S: Final = 120.0  # for a failover
PAUSE_S: Final = 0.05
CONNECT_S: Final = 1.0
SILENCE_S: Final = 5.0  # of a node that hangs. The others elect another primary meanwhile
LARGE_VALUE_SILENCE_S: Final = 60.0
# Before the first page the node puts its keys in order: a million a second, or a tenth if it is busy.
FIRST_PAGE_SILENCE_S: Final = 600.0
LOOK_S: Final = 2.0  # so that no node has to remember many changes
ROWS_MAX: Final = 1000  # that are asked for together
_NEVER: Final = 2**62  # as a revision: after it nothing has changed
_SILENT: Final = "no node says which keys have changed"
_Words = tuple[str | bytes | int, ...]
_PASSING: Final = (BusyError, NoPrimaryError, NotPrimaryError)


class CompareAgainError(Exception):
    """The earlier comparison of the keys may be out of date; ``str(error)`` says why."""


class Source:
    """This cluster, through any node that answers. All requests are idempotent."""

    def __init__(self, nodes: Sequence[Address], login: Login) -> None:
        self._nodes = [*nodes]  # the first one is asked
        self._login = login
        self._connections: dict[Address, NodeConnection] = {}
        # A request that was sent ahead, and whose reply is unread.
        self._begun: tuple[Address, _Words] | None = None
        self._revision = 0  # up to which the changes are known; 0: they are not tracked
        self._changed: set[bytes] = set()
        self._looked_s = 0.0

    def close(self) -> None:
        for connection in self._connections.values():
            connection.close()

    def ask(self, *words: str | bytes | int, silence_s: float = SILENCE_S) -> Reply:
        """The reply to one request. Raises KVError, such as NoPrimaryError if no node answers."""
        until_s = time.monotonic() + PATIENCE_S
        for _ in itertools.count():
            try:
                reply = self._ask(self._nodes[0], words, silence_s)
            except OSError as error:
                why: Exception = error
            else:
                if not isinstance(reply, _PASSING) or isinstance(reply, MovedAwayError):
                    if isinstance(reply, KVError):
                        raise reply
                    return reply
                why = reply
            if time.monotonic() > until_s:
                raise NoPrimaryError(f"the cluster does not answer: {self._nodes[0]}: {why}")
            self._nodes.append(self._nodes.pop(0))
            time.sleep(PAUSE_S)
        raise AssertionError

    def _ask(self, node: Address, words: _Words, silence_s: float = SILENCE_S) -> Reply:
        """One node's reply. Raises OSError."""
        begun, self._begun = self._begun, None
        try:
            if begun != (node, words):
                if begun is not None:
                    self._lose(begun[0])  # nobody wants that reply any more
                self._send(node, words)
            (reply,) = self._connections[node].replies(1, silence_s, math.inf)
        except OSError:
            self._lose(node)
            raise
        return reply

    def _begin(self, words: _Words) -> None:
        """Send a request ahead. The next ``ask`` gets its reply, if it is for the same request."""
        with suppress(OSError):
            self._send(self._nodes[0], words)
            self._begun = self._nodes[0], words

    def _send(self, node: Address, words: _Words) -> None:
        if node not in self._connections:
            self._connections[node] = NodeConnection(node, CONNECT_S, self._login)
        request = encode_request([*map(to_bytes, words)])
        self._connections[node].send(request, time.monotonic() + SILENCE_S)

    def _lose(self, node: Address) -> None:
        if connection := self._connections.pop(node, None):
            connection.close()

    def about(self) -> dict[str, Any]:
        """The reply of HANDOVER SHOW: what there is to migrate, and whether it has migrated."""
        return json_object(self.ask("HANDOVER", "SHOW"))

    # ---- Keys ----

    def pages(self) -> Iterator[dict[bytes, Stored]]:
        """All keys with their values, in pages that fit into memory."""
        words: _Words = ("HANDOVER", "SCAN", b"0")
        silence_s = FIRST_PAGE_SILENCE_S
        while True:
            reply = self.ask(*words, silence_s=silence_s)
            silence_s = LARGE_VALUE_SILENCE_S
            cursor, *held = cast("tuple[bytes, Any]", reply)
            self._look()
            words = (*words[:2], cursor)
            if cursor != b"0" and not held[-1]:
                self._begin(words)  # the node reads these while the caller writes the others
            yield from self._read_all(held)
            if cursor == b"0":
                return

    def read(self, keys: Iterable[bytes]) -> Iterator[dict[bytes, Stored]]:
        """Like ``scan_pages``, for these keys."""
        names = iter(keys)
        while some := [*itertools.islice(names, ROWS_MAX)]:
            self._look()
            yield from self._read_all([b"", b"", [], some])

    def _read_all(self, held: Sequence[Any]) -> Iterator[dict[bytes, Stored]]:
        """Decode a reply to READ, and fetch the rest. See ``kvstore/handlers/migration_commands.py``."""
        while True:
            lengths, data, rows, left = held
            ends = itertools.accumulate(struct.unpack(f">{len(lengths) // 4}I", lengths), initial=0)
            words = [data[begin:end] for begin, end in itertools.pairwise(ends)]
            half = len(words) // 2
            found = dict(zip(words[:half], map(Stored, words[half:]), strict=True))
            found.update((name, Stored.of(value, ends_ms)) for name, value, ends_ms in rows)
            if found:
                yield found
            if not left:
                return
            reply = self.ask("HANDOVER", "READ", *left, silence_s=LARGE_VALUE_SILENCE_S)
            held = cast("list[Any]", reply)

    def missing(self, keys: Sequence[bytes]) -> list[bytes]:
        """The keys among these that this cluster lacks."""
        self._look()
        return cast("list[bytes]", self.ask("HANDOVER", "MISSING", *keys)) if keys else []

    # ---- Changes. Every node tracks them, so another one has them if one dies ----
    # Reading keys also keeps the tracking alive.

    def begin_to_follow(self) -> None:
        """Start tracking for ``take_changed_keys``. Raises NoPrimaryError if no node answers."""
        self._changed.clear()
        until_s = time.monotonic() + PATIENCE_S
        while time.monotonic() < until_s:
            # What was before is not asked for.
            self._revision = max(self._ask_changed(node, _NEVER)[1] for node in self._nodes)
            if self._revision:
                return
            time.sleep(PAUSE_S)
        raise NoPrimaryError(_SILENT)

    def changed(self) -> set[bytes]:
        """The keys that were changed since the last call, deleted ones too. Raises CompareAgainError."""
        self._find_changed()
        keys, self._changed = self._changed, set()
        self._looked_s = time.monotonic()  # so no node that hangs is asked while writes stop
        return keys

    def _look(self) -> None:
        """Fetch the changes if it is time, and keep all nodes tracking. Raises CompareAgainError."""
        if self._revision and time.monotonic() - self._looked_s > LOOK_S:
            self._find_changed()
            for node in self._nodes:
                self._ask_changed(node, _NEVER)
            self._looked_s = time.monotonic()

    def _find_changed(self) -> None:
        until_s = time.monotonic() + PATIENCE_S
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
                raise CompareAgainError("no node knows all that has changed")
            time.sleep(PAUSE_S)
        raise NoPrimaryError(_SILENT)

    def _ask_changed(self, node: Address, revision: int) -> tuple[int, int, list[bytes]]:
        """What the node knows to have changed after this revision: see ``HANDOVER CHANGED``.

        Zeros: it does not answer.
        """
        with suppress(OSError):
            reply = self._ask(node, ("HANDOVER", "CHANGED", revision))
            if isinstance(reply, list):
                return cast("tuple[int, int, list[bytes]]", reply)
        return 0, 0, []
