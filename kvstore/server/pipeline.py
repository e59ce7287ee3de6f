"""Splits a client's pipeline into requests: the longest sequences that can execute together, in order.

Both request paths use this, so they split at the same points. Each request costs a round trip
between nodes, so consecutive writes, scripts and transactions form one request (``RequestGroup``),
along with the short reads between them.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from itertools import islice
from typing import Final, NamedTuple

from kvstore.commands import registry
from kvstore.errors import KVError, TooLargeError
from kvstore.protocol.command_spec import Command
from kvstore.protocol.parser import Item
from kvstore.protocol.replies import Argv
from kvstore.server.admission import admit, allowed
from kvstore.server.request import Mixed, Request, Together, Way, WholeTransaction
from kvstore.service.client import Client
from kvstore.service.proposals import with_id
from kvstore.state.transactions import CommandQueue
from kvstore.version import STEPS_LEVEL

# A longer pipeline is split into several proposals.
RUN_REQUESTS_MAX: Final = 1024
_ITEMS_MAX: Final = 3 * RUN_REQUESTS_MAX  # each command may be wrapped in MULTI and EXEC
RUN_BYTES_MAX: Final = 4 * 1024 * 1024
# The most consecutive reads and short local commands that are grouped with writes. More run
# separately.
BETWEEN_MAX: Final = 10
# The most other commands between two scripts: the log executes them faster than the script worker.
BESIDE_SCRIPTS_MAX: Final = 50

_WAYS: Final[Sequence[Way]] = ("write", "read", "script")
_AROUND: Final = {name: registry.COMMANDS[name.decode()] for name in (b"MULTI", b"EXEC")}
_QUIET: Final = ("read", "call")  # they change nothing and run no script


def next_request(
    client: Client, items: Sequence[Item], start: int, command: Command
) -> tuple[Request | None, int]:
    """Return the request that starts at ``start``, and its end index. None means a local command.

    ``spec`` belongs to the first command, which is already admitted.
    """
    first = items[start]
    assert not isinstance(first, KVError)
    if may_wait(command, first):
        return Request(client, [first], "wait"), start + 1
    if not (command.is_for_store or command.name == "MULTI"):
        return None, start + 1
    if len(items) == start + 1:  # the common case
        way = _kind_of(command).way
        return Request(client, [first], way) if way else None, start + 1
    pipeline = _Pipeline(client, items[start : start + _ITEMS_MAX], command)
    request = pipeline.request(is_last=start + _ITEMS_MAX >= len(items))
    return request, start + (len(request.sent()) if request else 1)


def may_wait(command: Command, argv: Argv) -> bool:
    """Whether an admitted command blocks when no element is available."""
    return "blocking" in command.flags and registry.wait_ms(argv) is not None


def begun_transaction(items: Sequence[Item]) -> int:
    """Return how many trailing items belong to a MULTI whose EXEC has not arrived.

    Returns 0 if they exceed the size of one request.
    """
    size_bytes = 0
    for count, item in enumerate(islice(reversed(items), RUN_REQUESTS_MAX), 1):
        if isinstance(item, KVError) or item[0].upper() in (b"EXEC", b"DISCARD"):
            return 0
        size_bytes += sum(map(len, item))
        if size_bytes > RUN_BYTES_MAX:
            return 0
        if item[0].upper() == b"MULTI":
            return count
    return 0


class _Kind(NamedTuple):
    """The properties of a command or transaction that decide what it can be grouped with."""

    way: Way | None  # None: it runs alone
    is_long: bool  # a read that may be too slow to sit between other commands
    stays_apart: bool  # it can't share a script request with scripts


@cache  # there are only a few hundred specs
def _kind_of(command: Command) -> _Kind:
    flags, name = command.flags, command.name
    way = next((way for way in _WAYS if way in flags), "call" if "short" in flags else None)
    # Next to scripts, DBSIZE would make the worker fetch all key names.
    is_long = way == "read" and ("fast" not in flags or name == "DBSIZE")
    # The worker knows no sessions, and published messages would follow those of later scripts.
    return _Kind(way, is_long, name == "SESSION" or "primary" in flags)


class _Pipeline:
    """Builds one request from the longest prefix of ``items`` that can execute together."""

    def __init__(self, client: Client, items: Sequence[Item], first: Command) -> None:
        """``first`` is the spec of the first item."""
        self._client = client
        self._items = items
        self._may_all = client.may_all
        self._may_join = _may_join(client)
        # During an upgrade, each command's level has to be checked.
        level = client.service.store.agreement.level
        self._check = allowed if self._may_join and level >= registry.COMMANDS_LEVEL else admit
        self._may_transact = _may_transact(client)
        self._cuts = client.service.blocked_clients.pipeline(client.database)
        self._row: Command | KVError = first
        self._count = 0  # items consumed so far
        self._requests_left = RUN_REQUESTS_MAX  # until REQUEST_COMMANDS_MAX
        self._size_bytes = 0
        # Transactions, and the commands between them with their kinds.
        self._parts: list[WholeTransaction | tuple[Sequence[Argv], Sequence[Way]]] = []
        # The commands since the last transaction.
        self._run: list[Argv] = []
        self._ways: list[Way] = []
        self._only: Way | None = None  # the kind that all commands share, unless they are scripts
        self._sure = 0  # commands included for certain: up to the last write or script
        self._has_long = False  # a slow read was consumed
        self._has_script = self._stays_apart = False
        self._beside = 0  # commands since the last script

    def request(self, *, is_last: bool) -> Request | None:
        """Return the first request, or None for a transaction that must be queued command by command.

        ``is_last`` means that no input is known to follow these items.
        """
        while self._take_next():
            if self._count < len(self._items):
                self._row = self._admit(self._count)
        is_end = is_last and self._count == len(self._items)
        if not (self._parts or self._sure):  # only reads, possibly followed by local commands
            self._sure = (*self._ways, "call").index("call")
        elif is_end and not self._has_long and "call" not in self._ways[self._sure :]:
            self._sure = len(self._run)  # include trailing reads, which saves them a round trip
        self._end_run()
        members = [
            each if isinstance(each, Request) else self._member(*each) for each in self._parts
        ]
        if len(members) > 1:
            return Together(self._client, members)
        return members[0] if members else None

    def _member(self, run: Sequence[Argv], ways: Sequence[Way]) -> Request:
        """Build the request for the commands between transactions. Mixed kinds need a ``MixedPipeline``."""
        only_reads = self._only == "read" or len(self._parts) == 1
        is_run = len({*ways}) == 1 and (ways[0] not in _QUIET or only_reads)
        return Request(self._client, run, ways[0]) if is_run else Mixed(self._client, run, ways)

    def _end_run(self) -> None:
        """End the current sequence of commands, before a transaction or at the end."""
        if self._sure:
            self._parts.append((self._run[: self._sure], self._ways[: self._sure]))
        self._run, self._ways, self._sure = [], [], 0

    def _take_next(self) -> bool:
        """Consume the next command or transaction. Returns False if there is none or it must run
        separately.

        If a blocked client may be served between two commands, the request ends before the second.
        """
        is_full = self._requests_left <= 0 or self._size_bytes >= RUN_BYTES_MAX
        if is_full or self._count == len(self._items):
            return False
        item, row = self._items[self._count], self._row
        if isinstance(item, KVError) or isinstance(row, KVError):
            return False
        if row.name == "MULTI":
            return self._take_transaction()
        kind = _kind_of(row)
        if kind.way is None or may_wait(row, item) or not self._fits(kind, 1):
            return False
        if self._cuts.is_cut_before(item):
            return False
        self._run.append(item)
        self._ways.append(kind.way)
        self._note(kind, 1, sum(map(len, item)))
        self._count += 1
        if kind.way not in _QUIET:
            self._sure = len(self._run)
        return True

    def _admit(self, at: int) -> Command | KVError:
        """Admit one item. MULTI and EXEC are frequent, so unrestricted clients skip their check."""
        item = self._items[at]
        if self._may_all and type(item) is list and len(item) == 1 and item[0] in _AROUND:
            return _AROUND[item[0]]
        return self._check(self._client, item)

    def _take_transaction(self) -> bool:
        """Consume MULTI ... EXEC if it holds only store commands.

        Otherwise return False, and ``multi.py`` queues the commands one by one.
        """
        if not (self._may_transact and self._may_join):
            return False
        client = self._client
        queue = CommandQueue(client.database, client.service.store.databases.check)
        words: list[Argv] = []
        is_long = stays_apart = is_cut = False
        for at in range(self._count + 1, len(self._items)):
            item, row = self._items[at], self._admit(at)
            if isinstance(item, KVError) or isinstance(row, KVError):
                return False
            if row.name == "EXEC":
                break
            if not row.is_for_store:
                return False
            try:
                queue.add(row, with_id(item))
            except TooLargeError:
                return False
            words.append(item)
            kind = _kind_of(row)
            is_long |= kind.is_long
            stays_apart |= kind.stays_apart
            is_cut |= self._cuts.is_cut_before(item)  # it must see every command
        else:
            return False
        if not words:
            return False
        transaction = WholeTransaction(client, queue.for_store(), words)
        kind = _Kind(transaction.way, is_long and transaction.way == "read", stays_apart)
        if self._count and (is_cut or not self._fits(kind, len(words))):
            return False
        self._sure = len(self._run)
        self._end_run()
        self._parts.append(transaction)
        self._note(kind, len(words), queue.size_bytes)
        self._count = at + 1
        return True

    def _fits(self, kind: _Kind, count: int) -> bool:
        """Whether ``count`` more commands can execute together with those consumed so far."""
        if kind.way == self._only or not self._count:
            return True
        between = len(self._run) - self._sure
        if kind.way in _QUIET:
            between += count
        if self._has_long or kind.is_long or between > BETWEEN_MAX or not self._may_join:
            return False
        beside = self._beside if kind.way == "script" else self._beside + count
        is_near = beside <= BESIDE_SCRIPTS_MAX and not (self._stays_apart or kind.stays_apart)
        return is_near or not (self._has_script or kind.way == "script")

    def _note(self, kind: _Kind, count: int, size_bytes: int) -> None:
        if not self._count and kind.way != "script":
            self._only = kind.way
        elif kind.way != self._only:
            self._only = None
        self._requests_left -= count
        self._size_bytes += size_bytes
        self._has_long |= kind.is_long
        self._stays_apart |= kind.stays_apart
        if kind.way == "script":
            self._has_script, self._beside = True, 0
        else:
            self._beside += count


def _may_join(client: Client) -> bool:
    """Whether commands of different kinds may share a request.

    Not for READONLY clients, clients that get pushes or have tracking on, during CLIENT PAUSE, or
    while a member is older than 0.6.0. Nor while memory is full: each command must then see what
    earlier ones have freed.
    """
    service = client.service
    is_quiet = client.outbox is None and client.cache is None and not service.pause.is_on
    is_known = service.store.agreement.level >= STEPS_LEVEL
    has_room = service.shortage() is None and not service.store.moved_away
    return is_quiet and is_known and has_room and not client.is_readonly


def _may_transact(client: Client) -> bool:
    """Whether the client's transactions can execute without being queued first."""
    # A nested MULTI is an error. And a node that does not serve the client must redirect at the
    # first command.
    is_free = not client.watched.versions and client.queue is None
    is_here = client.service.node.is_leader or client.is_served
    return client.language == "resp" and is_free and is_here
