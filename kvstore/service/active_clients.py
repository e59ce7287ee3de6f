"""``ActiveClients``: tracks which clients may have changed recently, and indexes all clients.

An idle client must cost nothing, so neither the cron nor a report may visit every client. Whenever
something happens on a connection, its client is marked as *active*. A periodic check removes the
mark once the client has no request in progress (``kvstore/connections/client_timeouts.py``). The
index caches what reports need to know about each client, and is refreshed only for the active ones.

Rule: mark a client as active after the change, not before it. A check unmarks a client before it
reads the client's state, so either that check or the next one sees the change.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple, Protocol, TypeVar

_Key = TypeVar("_Key")


class ClientGroup(NamedTuple):
    """The host, name and user that the connections of one application have in common."""

    host: str
    name: bytes
    user: str
    # True if the client's last command was one that monitoring tools poll, such as STATUS.
    is_tool: bool


class IndexedClient(Protocol):
    """The fields of a client that ``ActiveClients`` reads."""

    @property
    def group(self) -> ClientGroup: ...
    @property
    def is_listening(self) -> bool: ...


class ActiveClients:
    """Tracks which clients are active, and counts all clients by group. Any thread."""

    def __init__(self, clients: Mapping[int, IndexedClient]) -> None:
        """``clients`` has the connected clients by id, and is kept up to date by its owner."""
        self._clients = clients
        # The ids of the clients that the next periodic check must visit: those with recent
        # activity, and those that have just disconnected.
        self._ids: set[int] = set()
        # ``mark(client_id)`` marks a client as active. Every request calls it, so it is the set's
        # own method rather than a wrapper.
        self.mark: Final = self._ids.add
        # Guards the following fields, which form the index. It is held only for work in memory.
        self._lock = threading.Lock()
        self._groups_by_id: dict[int, ClientGroup] = {}
        self._group_sizes = Counter[ClientGroup]()
        self._host_sizes = Counter[str]()
        self._listener_ids: set[int] = set()

    def ids(self) -> set[int]:
        """Return the ids of the active clients."""
        return self._ids.copy()

    def take_ids(self) -> set[int]:
        """Return the ids of the clients marked as recently active, and clear those marks."""
        with self._lock:
            taken = self.ids()
            self._ids.difference_update(taken)
            self._update_index_locked(taken)
        return taken

    def group_sizes(self) -> Counter[ClientGroup]:
        """Return the number of clients in each group."""
        with self._lock:
            self._update_index_locked(self.ids())
            return self._group_sizes.copy()

    def busiest_host(self) -> tuple[str, int] | None:
        """Return the host with the most clients, and their number. None if there is no client."""
        with self._lock:
            self._update_index_locked(self.ids())
            return next(iter(self._host_sizes.most_common(1)), None)

    def listener_ids(self) -> set[int]:
        """Return the ids of the clients that use pub/sub, MONITOR or FOLLOW."""
        with self._lock:
            self._update_index_locked(self.ids())
            return self._listener_ids.copy()

    def _update_index_locked(self, ids: Iterable[int]) -> None:
        for client_id in ids:
            client = self._clients.get(client_id)
            if client is not None and client.is_listening:
                self._listener_ids.add(client_id)
            else:
                self._listener_ids.discard(client_id)
            self._regroup_locked(client_id, None if client is None else client.group)

    def _regroup_locked(self, client_id: int, group: ClientGroup | None) -> None:
        """Move a client to another group in the index. A ``group`` of None means that the client
        has left.
        """
        previous = self._groups_by_id.get(client_id)
        if group == previous:
            return
        if previous is not None:
            del self._groups_by_id[client_id]
            _decrement(self._group_sizes, previous)
            _decrement(self._host_sizes, previous.host)
        if group is not None:
            self._groups_by_id[client_id] = group
            self._group_sizes[group] += 1
            self._host_sizes[group.host] += 1


def _decrement(counts: Counter[_Key], key: _Key) -> None:
    counts[key] -= 1
    if not counts[key]:
        del counts[key]
