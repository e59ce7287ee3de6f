"""FIFO queues of blocked clients, for each key of a database.

No locks, clocks or sockets. ``kvstore/feeds/blocking/blocked_clients.py`` drives it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, Generic, TypeVar

from kvstore.commands.blocking import Places, Queue, count, end_of, target_of
from kvstore.commands.registry import keys_of, lookup
from kvstore.data.engine.databases import Databases
from kvstore.data.engine.keyspace import Keyspace
from kvstore.errors import KVError
from kvstore.protocol.replies import Argv

W = TypeVar("W")
K = TypeVar("K")

_PUSHED_END: Final = {"LPUSH": b"LEFT", "RPUSH": b"RIGHT"}


class Queues(Generic[W]):
    """One database's wait queues, longest-waiting client first, with the command to run for each."""

    def __init__(self) -> None:
        # Invariant: no queue is empty, and each key has at least one.
        self.by_key: dict[bytes, dict[Queue, dict[W, Argv]]] = {}
        self._turns: dict[
            W, bytes
        ] = {}  # the key reserved for a client, until ``release_reservation``
        self._turn_counts = Counter[bytes]()
        self.targets = Counter[bytes]()  # the destination lists of blocked moves
        # The keys that clients wait on, with the list end that they pop from.
        self.ends = Counter[tuple[bytes, bytes]]()

    def stand(self, client: W, places: Places) -> None:
        """Append a client to the queues of its keys."""
        for key, (queue, request) in places.items():
            self.by_key.setdefault(key, {}).setdefault(queue, {})[client] = request
            self.ends[key, end_of(request)] += 1
            if (target := target_of(request)) is not None:
                self.targets[target] += 1

    def leave(self, client: W, places: Places) -> None:
        """Remove a client from all its queues."""
        self.end_turn(client)
        for key, (queue, request) in places.items():
            _take_one(self.ends, (key, end_of(request)))
            if (target := target_of(request)) is not None:
                _take_one(self.targets, target)
            queues = self.by_key[key]
            del queues[queue][client]
            if not queues[queue]:
                del queues[queue]
            if not queues:
                del self.by_key[key]

    def end_turn(self, client: W) -> None:
        """Release the element reserved for a client, because its pop has finished."""
        if (key := self._turns.pop(client, None)) is not None:
            _take_one(self._turn_counts, key)

    def is_awaited(self, key: bytes) -> bool:
        """Whether the key's next element would go to a blocked client. Any thread."""
        queues = self.by_key.get(key)
        return queues is not None and sum(map(len, [*queues.values()])) > self._turn_counts[key]

    def ready(
        self, keys: Keyspace, key: bytes, coming: int = 0
    ) -> Iterator[tuple[W, Argv | KVError]]:
        """Reserve a key's elements for waiting clients. Yields each with its command, or with an error.

        ``incoming`` more elements are about to be pushed to the key.
        """
        for queue, waiting in self.by_key.get(key, {}).items():
            try:
                left = count(keys, key, queue, coming)
            except KVError as error:
                yield from ((client, error) for client in waiting)
                continue
            for client, request in waiting.items():
                if left <= 0:
                    break
                if client not in self._turns:
                    self._turns[client] = key
                    self._turn_counts[key] += 1
                    yield client, request
                # An element rotated into the same list is available to the next client.
                left -= self._turns[client] == key != target_of(request)


def _take_one(counts: Counter[K], key: K) -> None:
    counts[key] -= 1
    if not counts[key]:
        del counts[key]


class Pipeline:
    """Finds the points in a pipeline where blocked clients must be served."""

    def __init__(self, queues: Queues[W]) -> None:
        self._queues = queues
        self._fed: dict[bytes, str] = {}  # awaited keys used so far, each with the command's name
        self._may_feed_all = False  # after SWAPDB, or a script that declares no keys

    def is_cut_before(self, argv: Argv) -> bool:
        """Whether this command could see an element that a blocked client should get first."""
        if not self._queues.by_key:
            return False
        command = lookup(argv)
        keys = keys_of(command, argv)
        if self._may_feed_all:
            return True
        is_script = "script" in command.flags
        sees_all = is_script or not keys  # a script may use keys that it does not declare
        if self._fed and (sees_all or any(self._may_differ(command.name, key) for key in keys)):
            return True
        self._may_feed_all = not keys and (is_script or command.name == "SWAPDB")
        self._fed.update(dict.fromkeys(filter(self._queues.is_awaited, keys), command.name))
        return False

    def _may_differ(self, name: str, key: bytes) -> bool:
        """Whether running this command before serving the blocked clients changes any result.

        It does not for a queue that is filled at one end and emptied at the other, so such pushes
        can be batched.
        """
        if key in self._queues.targets:
            return True
        if key not in self._fed:
            return False
        if self._fed[key] != name:
            return True  # the key may hold another type until it is emptied
        if name == "XADD":
            return False
        end = _PUSHED_END.get(name)
        return end is None or self._queues.ends[key, end] > 0


def turns(
    queues: Mapping[int, Queues[W]],
    databases: Databases[Keyspace],
    woken: Iterable[tuple[int, bytes]],
) -> Mapping[W, Argv | KVError]:
    """Return the clients to serve from these ready keys, in Redis' order, with their commands.

    An element moved to another list (BLMOVE) may unblock a client there, which is served after all
    clients of the keys that were already ready. If another node is faster, it finds nothing.
    """
    found: dict[W, Argv | KVError] = {}
    coming: Counter[tuple[int, bytes]] = Counter()
    ready = dict.fromkeys(woken)
    while ready:
        place = number, key = next(iter(ready))
        del ready[place]
        for client, request in queues[number].ready(databases[number], key, coming[place]):
            found[client] = request
            if isinstance(request, KVError):
                continue
            if (target := target_of(request)) not in (None, key):
                coming[number, target] += 1
                ready[number, target] = None
    return found
