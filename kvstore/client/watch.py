"""``KVStoreClient.watch``: an ordered stream of key changes, like a watch in etcd.

The stream comes from the server's FOLLOW command. Its position is a *revision*, a counter that each
write increments and that is the same on all nodes.

Rule 1: each change is delivered once and in order, across failovers and node restarts. After a lost
connection, the stream resumes on another node from the last revision received.
Rule 2: a node may refuse, because it has not kept the changes since that revision. The caller
gets an error only if no other node can serve the watch.
Rule 3: the primary is the busiest node, so it is tried last.

Each watch has its own connection, and starts no thread.
"""

import os
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple, Self, cast

from kvstore.client.node_connection import JSONValue, NodeConnection, expect_type, seconds_until
from kvstore.errors import ChangesGoneError, KVError, NoPrimaryError
from kvstore.protocol.json_values import json_or_text
from kvstore.protocol.replies import Reply
from kvstore.protocol.resp import encode_request
from kvstore.settings.address import Address
from kvstore.store.commands.follow_messages import FIELDS_PER_KEY

# A node sends a progress message every 5 s even if nothing changes. So after this much silence, the
# watch gives up on the node and tries another.
IDLE_TIMEOUT_S: Final = 12.0
RETRY_DELAY_S: Final = 0.1  # the pause after all nodes have failed, before trying them again


class Change(NamedTuple):
    """A key's new value after a write, or its deletion."""

    key: str
    # The new value, as ``get`` would return it. It is None if the key was deleted. It is also None
    # for a collection and for a value over 1 MiB, so read such a key yourself if you need it.
    value: JSONValue
    version: int
    type: str  # "string", "hash", "list", "set", "zset" or "stream"; "none" if the key was deleted

    @property
    def is_deleted(self) -> bool:
        """Whether there is no such key any more."""
        return self.type == "none"


class Changes(Iterator[Change]):
    """An iterator over changes, which waits for the next one. Another thread may close it.

    The iterator stays usable after a NoPrimaryError: the next call tries to connect again.
    """

    def __init__(
        self,
        nodes: Callable[[], Sequence[Address]],
        connect: Callable[[Address, float], NodeConnection],
        patterns: Sequence[bytes],
        since: int | None,
        timeout_s: float,
    ) -> None:
        """Connect to a node and start watching. Raises KVError if that fails.

        ``connect`` is called with an address and a deadline.
        """
        self._nodes, self._connect = nodes, connect
        # FOLLOW would mistake the pattern "SINCE" for its option of that name, so prefix it with a
        # backslash. It still matches the same key.
        self._patterns = [b"\\" + each if each.upper() == b"SINCE" else each for each in patterns]
        self._timeout_s = timeout_s
        # All changes up to this revision (write number) have arrived.
        self._received_revision = since
        self._is_closed = False
        self._process_id = os.getpid()
        # The changes that were received but not yet returned, as (change, revision). One write can
        # change several keys, and a watch can resume only between writes. So the revision is None
        # except on a write's last change.
        self._arrived: deque[tuple[Change, int | None]] = deque()
        # With ``since=0``, the node first sends all existing keys, in messages with the revision 0.
        # Those keys are held back here until a message with a real revision marks their end.
        self._incomplete: list[Change] = []
        self._connection: NodeConnection | None = None
        self._close_connection: Callable[[], object] = lambda: None
        self.revision = since or 0
        """The position in the stream. Pass it to ``watch`` as ``since`` to resume from here.

        All changes up to this revision have been returned. It also advances while only unwatched
        keys change. If one write has changed several keys, it advances when the last is returned.
        """
        self._reconnect()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """End the iteration, also for a thread that waits for the next change."""
        self._is_closed = True
        # Read the attribute once, because the iterating thread may set it to None.
        if (connection := self._connection) is not None:
            connection.shutdown()

    def __next__(self) -> Change:
        while not self._arrived:
            if self._is_closed:
                self._disconnect()
                raise StopIteration
            self._receive()
        change, revision = self._arrived.popleft()
        if revision is not None:
            self.revision = revision
        return change

    def _receive(self) -> None:
        if self._process_id != os.getpid():  # after a fork, the connection belongs to the parent
            self._process_id = os.getpid()
            self._disconnect()
        if self._connection is None:
            self._reconnect()
            return
        try:
            self._handle_messages(self._connection.pushes(IDLE_TIMEOUT_S))
        # Just disconnect. The next call reconnects, and raises if the problem persists.
        except OSError, KVError:
            self._disconnect()

    def _handle_messages(self, messages: Iterable[Reply]) -> None:
        """Queue the changes in ``messages``. Raises KVError if a message is an error."""
        for message in messages:
            _, revision, *fields = expect_type(list, message)
            self._incomplete += (
                _parse_change(*fields[at : at + FIELDS_PER_KEY])
                for at in range(0, len(fields), FIELDS_PER_KEY)
            )
            # With ``since=0`` the node first sends all existing keys, in messages with revision 0.
            # Hold them back until a real revision marks their end.
            if not revision:
                continue
            self._received_revision = expect_type(int, revision)
            if self._incomplete:
                *others, last = self._incomplete
                self._arrived += ((change, None) for change in others)
                self._arrived.append((last, self._received_revision))
                self._incomplete = []
            elif not self._arrived:
                self.revision = self._received_revision

    # ---- Connections ----

    def _disconnect(self) -> None:
        self._close_connection()
        self._connection = None

    def _reconnect(self) -> None:
        """Resume the watch at any node that can still send all the changes that we have missed.

        Raises KVError if no such node is found in time.
        """
        deadline = time.monotonic() + self._timeout_s
        # The nodes that have refused with a permanent error. They are not asked again.
        refusals: dict[Address, KVError] = {}
        transient_errors: dict[Address, str] = {}
        while not self._is_closed:
            for address in (nodes := self._nodes()):
                if address in refusals or self._is_closed:
                    continue
                try:
                    self._subscribe(address, deadline)
                except KVError as error:
                    if error.retryable:
                        transient_errors[address] = str(error)
                    else:
                        refusals[address] = error
                except OSError as error:
                    transient_errors[address] = error.strerror or str(error)
                else:
                    return
            is_late = time.monotonic() > deadline
            if refusals and (is_late or refusals.keys() >= set(nodes)):
                # If the nodes refused for different reasons, prefer to raise ChangesGoneError.
                raise min(refusals.values(), key=lambda e: not isinstance(e, ChangesGoneError))
            if is_late:
                details = "; ".join(
                    f"{node}: {reason}" for node, reason in transient_errors.items()
                )
                raise NoPrimaryError(
                    f"no node sent changes within {self._timeout_s:g} s ({details})"
                )
            time.sleep(RETRY_DELAY_S)

    def _subscribe(self, address: Address, deadline: float) -> None:
        connection = self._connect(address, deadline)
        since = (
            [] if self._received_revision is None else [b"SINCE", b"%d" % self._received_revision]
        )
        self._incomplete = []
        try:
            connection.send(encode_request([b"FOLLOW", *self._patterns, *since]), deadline)
            self._handle_messages(connection.pushes(seconds_until(deadline)))
        except BaseException:
            connection.close()
            raise
        self._connection = connection
        # Close the connection at garbage collection if the user never closes the watch. Otherwise
        # Python would emit a ResourceWarning.
        self._close_connection = weakref.finalize(self, connection.close)
        if self._is_closed:  # ``close`` may have run before ``_connection`` was set
            connection.shutdown()


def _parse_change(key: Reply, kind: Reply, version: Reply, value: Reply) -> Change:
    return Change(
        expect_type(bytes, key).decode("utf-8", "surrogateescape"),
        None if value is None else cast("JSONValue", json_or_text(expect_type(bytes, value))),
        expect_type(int, version),
        expect_type(bytes, kind).decode(),
    )
