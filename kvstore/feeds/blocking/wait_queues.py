"""FIFO queues of blocked clients, for each key of a database.

No locks, clocks or sockets. ``kvstore/feeds/blocking/blocked_clients.py`` drives it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Final, Generic, TypeVar

from kvstore.commands.blocking_conditions import (
    WaitCondition,
    WaitTargets,
    count_servable_clients,
    destination_of,
    list_pop_side,
    pushed_elements,
)
from kvstore.commands.registry import keys_of, lookup
from kvstore.data.engine.databases import Databases
from kvstore.data.engine.keyspace import Keyspace
from kvstore.data.engine.value_types import STREAM
from kvstore.errors import KVError
from kvstore.protocol.replies import Argv, without_traceback

W = TypeVar("W")
K = TypeVar("K")

_PUSHED_END: Final = {"LPUSH": b"LEFT", "RPUSH": b"RIGHT"}


class WaitQueues(Generic[W]):
    """One database's wait queues, longest-waiting client first, with the command to run for each."""

    def __init__(
        self,
        by_key: dict[bytes, dict[WaitCondition, dict[W, Argv]]],
        is_passed_over: Callable[[W], bool] = lambda _: False,
    ) -> None:
        """``by_key`` is an empty dict in which the queues are kept, so that the store can read it
        too.

        A client for which ``is_passed_over`` returns True gets no element now, but keeps its
        position.
        """
        self._is_passed_over = is_passed_over
        # Invariant: no queue is empty, and each key has at least one.
        self.by_key = by_key
        # For each client whose pop is under way, the key of the element that is reserved for it.
        self._reservations: dict[W, bytes] = {}
        self._reservation_counts = Counter[bytes]()
        self.targets = Counter[bytes]()  # the destination lists of blocked moves
        # The number of blocked clients for each pair of a key and the list end that they pop from.
        self.ends = Counter[tuple[bytes, bytes]]()

    def enqueue(self, client: W, wait_entries: WaitTargets) -> None:
        """Append a client to the queues of its keys."""
        for key, (queue, request) in wait_entries.items():
            self.by_key.setdefault(key, {}).setdefault(queue, {})[client] = request
            self.ends[key, list_pop_side(request)] += 1
            if (target := destination_of(request)) is not None:
                self.targets[target] += 1

    def remove(self, client: W, wait_entries: WaitTargets) -> None:
        """Remove a client from all its queues."""
        self.release_reservation(client)
        for key, (queue, request) in wait_entries.items():
            _decrement(self.ends, (key, list_pop_side(request)))
            if (target := destination_of(request)) is not None:
                _decrement(self.targets, target)
            queues = self.by_key[key]
            del queues[queue][client]
            if not queues[queue]:
                del queues[queue]
            if not queues:
                del self.by_key[key]

    def release_reservation(self, client: W) -> None:
        """Release the element reserved for a client, because its pop has finished."""
        if (key := self._reservations.pop(client, None)) is not None:
            _decrement(self._reservation_counts, key)

    def has_unserved_waiter(self, key: bytes) -> bool:
        """Whether the key's next element would go to a blocked client. Any thread."""
        queues = self.by_key.get(key)
        return (
            queues is not None and sum(map(len, [*queues.values()])) > self._reservation_counts[key]
        )

    def reserve_ready(
        self, keys: Keyspace, key: bytes, incoming: int = 0
    ) -> Iterator[tuple[W, Argv | KVError]]:
        """Reserve a key's elements for waiting clients. Yields each with its command, or with an error.

        ``incoming`` more elements are about to be pushed to the key.
        """
        for queue, waiting in self.by_key.get(key, {}).items():
            try:
                left = count_servable_clients(keys, key, queue, incoming)
            except KVError as error:
                yield from ((client, without_traceback(error)) for client in waiting)
                continue
            for client, request in waiting.items():
                if left <= 0:
                    break
                if client not in self._reservations:
                    if self._is_passed_over(client):
                        continue
                    self._reserve(client, key)
                    yield client, request
                # Count the element as taken if it is reserved at this key. An exception is a move
                # from a list to itself, which leaves the element available to the next client.
                left -= self._reservations[client] == key != destination_of(request)

    def reserve_pushed(self, argv: Argv) -> Iterator[tuple[W, Argv]]:
        """Reserve the elements of a push that is not applied yet. Yields each client with its
        command.
        """
        if len(argv) < 2 or argv[1] not in self.by_key or not (pushed := pushed_elements(argv)):
            return
        key, (kind, count) = argv[1], pushed
        for queue, waiting in self.by_key[key].items():
            if queue.kind is not kind or (kind is STREAM and queue.group is None):
                # The clients wait for another type, or are in XREAD, which takes nothing and so
                # needs no pop.
                continue
            for client in islice(filter(self._can_take, waiting), count):
                if destination_of(waiting[client]) in self.by_key:
                    # This client's move would feed other blocked clients. Leave it to
                    # ``clients_to_serve``, which serves them all together.
                    return
                self._reserve(client, key)
                yield client, waiting[client]

    def _can_take(self, client: W) -> bool:
        return client not in self._reservations and not self._is_passed_over(client)

    def _reserve(self, client: W, key: bytes) -> None:
        self._reservations[client] = key
        self._reservation_counts[key] += 1


def _decrement(counts: Counter[K], key: K) -> None:
    counts[key] -= 1
    if not counts[key]:
        del counts[key]


class PipelineSplitter:
    """Finds the points in a pipeline where blocked clients must be served."""

    def __init__(self, queues: WaitQueues[W]) -> None:
        self._queues = queues
        # The keys with blocked clients that the pipeline has used so far, each with the name of the
        # command that used it.
        self._fed_keys: dict[bytes, str] = {}
        # Set after SWAPDB or a script that declares no keys, because these may write any key.
        self._may_feed_all = False

    def must_split_before(self, argv: Argv) -> bool:
        """Whether this command could see an element that a blocked client should get first."""
        if not self._queues.by_key:
            return False
        spec = lookup(argv)
        keys = keys_of(spec, argv)
        if self._may_feed_all:
            return True
        is_script = "script" in spec.flags
        sees_all = is_script or not keys  # a script may use keys that it does not declare
        if self._fed_keys and (
            sees_all or any(self._order_matters(spec.name, key) for key in keys)
        ):
            return True
        self._may_feed_all = not keys and (is_script or spec.name == "SWAPDB")
        self._fed_keys.update(
            dict.fromkeys(filter(self._queues.has_unserved_waiter, keys), spec.name)
        )
        return False

    def _order_matters(self, name: str, key: bytes) -> bool:
        """Whether running this command before serving the blocked clients changes any result.

        The order does not matter for a list that is pushed at one end and popped at the other, so
        such pushes can be batched.
        """
        if key in self._queues.targets:
            return True
        if key not in self._fed_keys:
            return False
        if self._fed_keys[key] != name:
            # A different command may need another type, which the key can have only once blocked
            # clients have emptied it.
            return True
        if name == "XADD":
            return False
        end = _PUSHED_END.get(name)
        return end is None or self._queues.ends[key, end] > 0


def clients_to_serve(
    queues: Mapping[int, WaitQueues[W]],
    databases: Databases[Keyspace],
    ready_keys: Iterable[tuple[int, bytes]],
) -> Mapping[W, Argv | KVError]:
    """Return the clients to serve from these ready keys, in Redis' order, with their commands.

    An element that BLMOVE moves to another list may unblock a client there. That client is served
    after all clients of the keys that were already ready. Its pop finds nothing if another node
    takes the element first.
    """
    found: dict[W, Argv | KVError] = {}
    incoming: Counter[tuple[int, bytes]] = Counter()
    ready = dict.fromkeys(ready_keys)
    while ready:
        database_key = number, key = next(iter(ready))
        del ready[database_key]
        for client, request in queues[number].reserve_ready(
            databases[number], key, incoming[database_key]
        ):
            found[client] = request
            if isinstance(request, KVError):
                continue
            if (target := destination_of(request)) not in (None, key):
                incoming[number, target] += 1
                ready[number, target] = None
    return found
