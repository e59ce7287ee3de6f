"""``ActiveClients``: finds the recently active clients without visiting the idle ones.

Whenever something happens on a connection, its client is marked as *active*. A periodic check
clears the mark once the client has no request in progress
(``kvstore/node/connections/client_timeouts.py``).

Reports use an *index* of all clients, such as the count per host. Only the active clients' entries
in it are refreshed, so an idle client costs nothing.

Rule: change a client's state first, and mark the client afterwards. The periodic check clears the
mark first, and reads the state afterwards. So no change is missed.
"""

import threading
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple, Protocol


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
    """Tracks which clients were recently active, and counts clients by host, name and user.

    Any thread may use this class.
    """

    def __init__(self, clients: Mapping[int, IndexedClient]) -> None:
        """``clients`` has the connected clients by id, and is kept up to date by its owner."""
        self._clients = clients
        # The ids of the clients that the next periodic check must visit: those with recent
        # activity, and those that have just disconnected.
        self._ids: set[int] = set()
        # ``mark(client_id)`` marks a client as active. Every request calls it, so it is the set's
        # own method rather than a wrapper.
        self.mark: Final = self._ids.add
        # Guards the per-client data and counts below. It is never held during I/O.
        self._lock = threading.Lock()
        self._groups_by_id: dict[int, ClientGroup] = {}
        self._group_sizes = Counter[ClientGroup]()
        self._host_sizes = Counter[str]()
        self._listener_ids: set[int] = set()

    def ids(self) -> set[int]:
        """Return the ids of the clients that are busy, were recently active, or have just left."""
        return self._ids.copy()

    def take_ids(self) -> set[int]:
        """Return the ids of the clients marked as recently active, and clear those marks."""
        with self._lock:
            taken = self.ids()
            self._ids.difference_update(taken)
            self._update_index_locked(taken)
        return taken

    def group_sizes(self) -> Counter[ClientGroup]:
        """Return the number of clients for each combination of host, client name and user."""
        with self._lock:
            self._update_index_locked(self.ids())
            return self._group_sizes.copy()

    def busiest_host(self) -> tuple[str, int] | None:
        """Return the host with the most clients, and their number. None if there is no client."""
        with self._lock:
            self._update_index_locked(self.ids())
            return next(iter(self._host_sizes.most_common(1)), None)

    def listener_ids(self) -> set[int]:
        """Return the ids of the clients that use pub/sub, MONITOR, or FOLLOW (the change feed)."""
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
        """Update the client counts after a client has connected, left, or changed name or user.

        ``group`` has its current host, name and user, or is None if the client has left.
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


def _decrement[KeyT](counts: Counter[KeyT], key: KeyT) -> None:
    counts[key] -= 1
    if not counts[key]:
        del counts[key]
