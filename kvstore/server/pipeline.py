"""Makes requests of what a client has sent together: as much as can be carried out at once, in the order sent.

Every road uses this, so that each finds the same cuts. What is carried out by itself costs a round among the nodes.
So writes, scripts and transactions that follow each other are one request (``Together``), with the short reads
between them.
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

# A run that is longer is proposed in several.
RUN_REQUESTS_MAX: Final = 1024
_ITEMS_MAX: Final = 3 * RUN_REQUESTS_MAX  # there may be MULTI and EXEC around each of these
RUN_BYTES_MAX: Final = 4 * 1024 * 1024
# At most this many reads and short calls in a row go along with writes. If there are more, they are answered by
# themselves.
BETWEEN_MAX: Final = 10
# The same for all that is no script, between two of these: the log takes it faster than their process.
BESIDE_SCRIPTS_MAX: Final = 50

_WAYS: Final[Sequence[Way]] = ("write", "read", "script")
_AROUND: Final = {name: registry.COMMANDS[name.decode()] for name in (b"MULTI", b"EXEC")}
_QUIET: Final = ("read", "call")  # that change nothing, and run no script


def next_request(
    client: Client, items: Sequence[Item], start: int, command: Command
) -> tuple[Request | None, int]:
    """The request that begins at ``start``, and where it ends. None: that one is not for the store.

    ``command`` is the row of the first one, which is admitted.
    """
    first = items[start]
    assert not isinstance(first, KVError)
    if may_wait(command, first):
        return Request(client, [first], "wait"), start + 1
    if not (command.is_for_store or command.name == "MULTI"):
        return None, start + 1
    if len(items) == start + 1:  # as mostly
        way = _kind_of(command).way
        return Request(client, [first], way) if way else None, start + 1
    pipeline = _Pipeline(client, items[start : start + _ITEMS_MAX], command)
    request = pipeline.request(is_last=start + _ITEMS_MAX >= len(items))
    return request, start + (len(request.sent()) if request else 1)


def may_wait(command: Command, argv: Argv) -> bool:
    """Whether an admitted request waits if there is nothing for it."""
    return "blocking" in command.flags and registry.wait_ms(argv) is not None


def begun_transaction(items: Sequence[Item]) -> int:
    """How many of the last items are MULTI and what came after it, if EXEC is yet to come.

    0 also if these are more, or longer, than what is carried out at once.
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
    """What there is to know of a request, or of a transaction, before it goes with others."""

    way: Way | None  # None: it is carried out by itself
    is_long: bool  # it only reads, but may take too long to stand between others
    stays_apart: bool  # it can't be in one job with scripts


@cache  # there are a few hundred rows
def _kind_of(command: Command) -> _Kind:
    flags, name = command.flags, command.name
    way = next((way for way in _WAYS if way in flags), "call" if "short" in flags else None)
    # Scripts would have to wait for all names if DBSIZE were beside them.
    is_long = way == "read" and ("fast" not in flags or name == "DBSIZE")
    # Their process knows no sessions. And messages would come after those of later scripts.
    return _Kind(way, is_long, name == "SESSION" or "primary" in flags)


class _Pipeline:
    """The requests with which ``items`` begin, as far as they can be done together."""

    def __init__(self, client: Client, items: Sequence[Item], first: Command) -> None:
        """``first`` is the row of the first one."""
        self._client = client
        self._items = items
        self._may_all = client.may_all
        self._may_join = _may_join(client)
        # During an upgrade, each command's level has to be checked.
        level = client.service.store.agreement.level
        self._check = allowed if self._may_join and level >= registry.COMMANDS_LEVEL else admit
        self._may_transact = _may_transact(client)
        self._cuts = client.service.blocked_clients.pipeline(client.database)
        self._row: Command | KVError = first  # that of the next one
        self._count = 0  # of the items that were taken
        self._requests_left = RUN_REQUESTS_MAX  # that may still be taken
        self._size_bytes = 0
        # Transactions, and the requests between them, each with its way.
        self._parts: list[WholeTransaction | tuple[Sequence[Argv], Sequence[Way]]] = []
        # What came after the last transaction.
        self._run: list[Argv] = []
        self._ways: list[Way] = []
        self._only: Way | None = None  # all of them go this way, and are no scripts
        self._sure = 0  # so many of these go along: up to the last one that is no read and no call
        self._has_long = False  # not all after that are short
        self._has_script = self._stays_apart = False
        self._beside = 0  # how many requests have come since the last script

    def request(self, *, is_last: bool) -> Request | None:
        """What is done first. None: a transaction that is not as simple as that.

        ``is_last``: nothing is known to come after these items.
        """
        while self._take_next():
            if self._count < len(self._items):
                self._row = self._admit(self._count)
        is_end = is_last and self._count == len(self._items)
        if not (self._parts or self._sure):  # only reads, and maybe calls behind them
            self._sure = (*self._ways, "call").index("call")
        elif is_end and not self._has_long and "call" not in self._ways[self._sure :]:
            self._sure = len(self._run)  # no round of their own is needed for anything else
        self._end_run()
        members = [
            each if isinstance(each, Request) else self._member(*each) for each in self._parts
        ]
        if len(members) > 1:
            return Together(self._client, members)
        return members[0] if members else None

    def _member(self, run: Sequence[Argv], ways: Sequence[Way]) -> Request:
        """Requests between transactions. Reads and calls go along only within ``Mixed``."""
        only_reads = self._only == "read" or len(self._parts) == 1
        is_run = len({*ways}) == 1 and (ways[0] not in _QUIET or only_reads)
        return Request(self._client, run, ways[0]) if is_run else Mixed(self._client, run, ways)

    def _end_run(self) -> None:
        """No more requests go along before the next transaction."""
        if self._sure:
            self._parts.append((self._run[: self._sure], self._ways[: self._sure]))
        self._run, self._ways, self._sure = [], [], 0

    def _take_next(self) -> bool:
        """Take the next request, or transaction. False: it is carried out by itself, or there is none.

        Others, who wait, may get something between two requests. Then the second one does not go along.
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
        """The row of an item. Who may do all may always say MULTI and EXEC, which are many."""
        item = self._items[at]
        if self._may_all and type(item) is list and len(item) == 1 and item[0] in _AROUND:
            return _AROUND[item[0]]
        return self._check(self._client, item)

    def _take_transaction(self) -> bool:
        """Take MULTI, requests for the store alone, and EXEC. False: it is not as simple as that.

        Then each is queued when its turn comes: ``multi.py``.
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
            is_cut |= self._cuts.is_cut_before(item)  # which notes each of them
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
        """Whether so many requests can be done together with those before."""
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
        """So many requests were taken."""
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
    """Whether requests that go different ways may be done together.

    Not if they go to a secondary's own state, or pushes have their place among the replies, or the client keeps
    what it reads, or writes have to wait, or a member runs a version before 0.6.0. And while memory is used up, each
    request needs to know what those before it have freed.
    """
    service = client.service
    is_quiet = client.outbox is None and client.cache is None and not service.pause.is_on
    is_known = service.store.agreement.level >= STEPS_LEVEL
    has_room = service.shortage() is None and not service.store.moved_away
    return is_quiet and is_known and has_room and not client.is_readonly


def _may_transact(client: Client) -> bool:
    """Whether its transactions can be carried out without being queued first."""
    # A MULTI within another is an error. And where the client is not served, the first request says who leads.
    is_free = not client.watched.versions and client.queue is None
    is_here = client.service.node.is_leader or client.is_served
    return client.language == "resp" and is_free and is_here
