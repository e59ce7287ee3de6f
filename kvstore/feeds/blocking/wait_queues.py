"""Who stands where: the queues of waiting clients at the keys of a database, and whose turn it is.

No lock, clock or socket. ``kvstore/feeds/blocking/blocked_clients.py`` uses it, and does what is due.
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
    """The clients of each queue, the one first that has waited longest, and what each is to ask."""

    def __init__(self) -> None:
        # Invariant: no queue is empty, and each key has one at least.
        self.by_key: dict[bytes, dict[Queue, dict[W, Argv]]] = {}
        self._turns: dict[W, bytes] = {}  # at which key it is a client's turn, until ``end_turn``
        self._turn_counts = Counter[bytes]()
        self.targets = Counter[bytes]()  # the lists to which waiting clients move what they get
        # The keys at which clients wait, and ``end_of`` each.
        self.ends = Counter[tuple[bytes, bytes]]()

    def stand(self, client: W, places: Places) -> None:
        """Let a client wait at these places, behind all others."""
        for key, (queue, request) in places.items():
            self.by_key.setdefault(key, {}).setdefault(queue, {})[client] = request
            self.ends[key, end_of(request)] += 1
            if (target := target_of(request)) is not None:
                self.targets[target] += 1

    def leave(self, client: W, places: Places) -> None:
        """It waits no longer."""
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
        """What it was to ask for is answered."""
        if (key := self._turns.pop(client, None)) is not None:
            _take_one(self._turn_counts, key)

    def is_awaited(self, key: bytes) -> bool:
        """Whether the next element is for a client that waits. Any thread may ask."""
        queues = self.by_key.get(key)
        return queues is not None and sum(map(len, [*queues.values()])) > self._turn_counts[key]

    def ready(
        self, keys: Keyspace, key: bytes, coming: int = 0
    ) -> Iterator[tuple[W, Argv | KVError]]:
        """Those whose turn it is at a key, with their requests; or why they can't wait on.

        ``coming`` elements are about to be put there.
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
                # What goes back into the same list is there for the next one.
                left -= self._turns[client] == key != target_of(request)


def _take_one(counts: Counter[K], key: K) -> None:
    counts[key] -= 1
    if not counts[key]:
        del counts[key]


class Pipeline:
    """Finds where clients that wait come between the requests of another one."""

    def __init__(self, queues: Queues[W]) -> None:
        self._queues = queues
        self._fed: dict[bytes, str] = {}  # the awaited keys of earlier requests, which were these
        self._may_feed_all = False  # one of these was SWAPDB, or a script that names no keys

    def is_cut_before(self, argv: Argv) -> bool:
        """Whether others may get something first that this request could see."""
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
        """Whether somebody gets something else if this command comes before those who wait.

        Queues are filled at one end, and emptied at the other: then many elements can come together.
        """
        if key in self._queues.targets:
            return True
        if key not in self._fed:
            return False
        if self._fed[key] != name:
            return True  # the key may hold another type until somebody has emptied it
        if name == "XADD":
            return False
        end = _PUSHED_END.get(name)
        return end is None or self._queues.ends[key, end] > 0


def turns(
    queues: Mapping[int, Queues[W]],
    databases: Databases[Keyspace],
    woken: Iterable[tuple[int, bytes]],
) -> Mapping[W, Argv | KVError]:
    """Whose turn it is when these keys have changed, in Redis' order, with their requests.

    An element that goes to another list (BLMOVE) may be for a client that waits there. So that one has its
    turn too, after all clients at the keys that were ready before. If another node is faster, it
    finds nothing.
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
