"""FIFO queues of blocked clients, for each key of a database.

No locks, clocks or sockets. ``kvstore/node/feeds/blocking/blocked_clients.py`` drives it.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Final

from kvstore.errors import KVError
from kvstore.protocol.replies import Argv, without_traceback
from kvstore.store.commands.blocking_conditions import (
    WaitCondition,
    WaitTargets,
    count_servable_clients,
    destination_of,
    list_pop_side,
    pushed_elements,
)
from kvstore.store.commands.registry import keys_of, lookup
from kvstore.store.data.engine.databases import Databases
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.value_types import STREAM

_PUSHED_END: Final = {"LPUSH": b"LEFT", "RPUSH": b"RIGHT"}


class WaitQueues[W]:
    """One database's FIFO queues of blocked clients, each client with its pending command."""

    def __init__(
        self,
        by_key: dict[bytes, dict[WaitCondition, dict[W, Argv]]],
        is_passed_over: Callable[[W], bool] = lambda _: False,
    ) -> None:
        """``by_key`` is an empty dict that will hold the queues.

        The store shares that dict, to see which keys have blocked clients.

        A client is skipped while ``is_passed_over(client)`` is True, but keeps its position in the
        queue.
        """
        self._is_passed_over = is_passed_over
        # For each key, one queue per kind of wait, such as for a list or for a consumer group.
        # Empty queues are removed, and so are keys without a queue.
        self.by_key = by_key
        # Maps each client whose pop is not yet committed to the key that it pops from. One element
        # of that key is reserved for the client, so that no second client is promised it.
        self._reservations: dict[W, bytes] = {}
        self._reservation_counts = Counter[bytes]()
        self.targets = Counter[bytes]()  # counts blocked BLMOVEs and the like by destination key
        # Counts blocked clients by (key, side), where side is the end of the list that they pop
        # from.
        self.ends = Counter[tuple[bytes, bytes]]()

    def enqueue(self, client: W, wait_entries: WaitTargets) -> None:
        """Append a client to the queues of its keys."""
        for key, (queue, request) in wait_entries.items():
            self.by_key.setdefault(key, {}).setdefault(queue, {})[client] = request
            self.ends[key, list_pop_side(request)] += 1
            if (target := destination_of(request)) is not None:
                self.targets[target] += 1

    def remove(self, client: W, wait_entries: WaitTargets) -> None:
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
        """Drop the client's claim on an element. Call this when its pop has finished."""
        if (key := self._reservations.pop(client, None)) is not None:
            _decrement(self._reservation_counts, key)

    def has_unserved_waiter(self, key: bytes) -> bool:
        """Whether any client blocked on ``key`` has no element reserved there. Thread-safe."""
        queues = self.by_key.get(key)
        return (
            queues is not None and sum(map(len, [*queues.values()])) > self._reservation_counts[key]
        )

    def reserve_ready(
        self, keys: Keyspace, key: bytes, incoming: int = 0
    ) -> Iterator[tuple[W, Argv | KVError]]:
        """Reserve the elements of ``key`` for blocked clients, one each, longest-waiting first.

        Yields (client, command that pops its element), or (client, error). ``incoming`` is the
        number of elements that commands such as BLMOVE are about to add. These count as available.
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
                # This client takes one element, so one less is left for the clients behind it. That
                # is not so if the client pops from a different key, or if its BLMOVE pushes the
                # element back onto ``key``.
                left -= self._reservations[client] == key != destination_of(request)

    def reserve_pushed(self, argv: Argv) -> Iterator[tuple[W, Argv]]:
        """Assign the elements of a push, ``argv``, to blocked clients before the push is applied.

        Yields (client, command that pops its element).
        """
        if len(argv) < 2 or argv[1] not in self.by_key or not (pushed := pushed_elements(argv)):
            return
        key, (kind, count) = argv[1], pushed
        for queue, waiting in self.by_key[key].items():
            if queue.kind is not kind or (kind is STREAM and queue.group is None):
                # Skip clients that wait for another type of value. Also skip clients in XREAD: the
                # caller proposes the yielded commands, and reads don't go into the Raft log.
                continue
            for client in islice(filter(self._can_take, waiting), count):
                if destination_of(waiting[client]) in self.by_key:
                    # This client moves its element to another key, as BLMOVE does, and other
                    # clients are blocked on that key. Their pops must be proposed together with
                    # this one, so that no other command sees the moved element.
                    # ``clients_to_serve`` finds such chains after ``argv`` is applied, so stop
                    # here.
                    return
                self._reserve(client, key)
                yield client, waiting[client]

    def _can_take(self, client: W) -> bool:
        return client not in self._reservations and not self._is_passed_over(client)

    def _reserve(self, client: W, key: bytes) -> None:
        self._reservations[client] = key
        self._reservation_counts[key] += 1


def _decrement[K](counts: Counter[K], key: K) -> None:
    counts[key] -= 1
    if not counts[key]:
        del counts[key]


class PipelineSplitter[W]:
    """Decides where to split a pipeline, so that blocked clients can pop what it has pushed."""

    def __init__(self, queues: WaitQueues[W]) -> None:
        self._queues = queues
        # The keys that the pipeline may have pushed to so far, each with the command's name. Only
        # keys with blocked clients are listed.
        self._fed_keys: dict[bytes, str] = {}
        # True if the pipeline may have added elements to any key at all, with SWAPDB or a script
        # that declares no keys. Blocked clients must then be served before its next command.
        self._may_feed_all = False

    @property
    def may_have_fed(self) -> bool:
        """Whether the commands so far may have pushed an element for a blocked client."""
        return self._may_feed_all or bool(self._fed_keys)

    def must_split_before(self, argv: Argv) -> bool:
        """Whether to interrupt a pipeline before ``argv``, to serve blocked clients first.

        For example, in ``LPUSH jobs a; LLEN jobs``, a client blocked on ``jobs`` must get its
        element before LLEN runs. Call this for each command of the pipeline, in order.
        """
        if not self._queues.by_key:
            return False
        spec = lookup(argv)
        keys = keys_of(spec, argv)
        if self._may_feed_all:
            return True
        is_script = "script" in spec.flags
        # A command without keys, such as DBSIZE, may see any key. So may a script, even if it
        # declares keys.
        sees_all = is_script or not keys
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
        """Whether blocked clients must be served before command ``name`` uses this key.

        They need not be served between repeated pushes if they pop from the other end of the list.
        For example, BRPOP gets the same element whether it runs after the first LPUSH or the tenth.
        """
        if key in self._queues.targets:
            return True
        if key not in self._fed_keys:
            return False
        if self._fed_keys[key] != name:
            # This command's result may depend on whether the blocked clients have popped yet. For
            # example, SADD after LPUSH fails on the list, but succeeds if a blocked client has
            # emptied the list first.
            return True
        if name == "XADD":
            return False
        end = _PUSHED_END.get(name)
        return end is None or self._queues.ends[key, end] > 0


def clients_to_serve[W](
    queues: Mapping[int, WaitQueues[W]],
    databases: Databases[Keyspace],
    ready_keys: Iterable[tuple[int, bytes]],
) -> Mapping[W, Argv | KVError]:
    """Return the blocked clients that ``ready_keys`` can now serve, each with its pop command.

    The order is the one in which Redis would serve them. Clients that a BLMOVE unblocks in turn
    come last.

    A pop may still find nothing, if a client on another node is faster. Its client then keeps
    waiting.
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
