"""The script worker's partial copy of the store.

Commands run on the copy as they do on the store, and missing rows are fetched from the server.
``kvstore/scripts/row_sync.py`` is the server's side, which keeps the copy consistent.
"""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import Final

from kvstore.commands.dispatch import FUNCTIONS
from kvstore.data.engine.blocks import (
    BLOCK_OVERHEAD_BYTES,
    Blocks,
    Directory,
    Rows,
    id_of,
    is_collection,
    is_pointer,
    place_of,
)
from kvstore.data.engine.databases import BLOCK_ROWS, Databases
from kvstore.data.engine.execution_context import Deadline, Moment
from kvstore.data.engine.expiring_fields import next_deadlines
from kvstore.data.engine.key_access import KeyUses
from kvstore.data.engine.keyspace import Keyspace
from kvstore.data.engine.scan_order import KeyOrder
from kvstore.data.engine.value_types import Value, WrongTypeError
from kvstore.errors import BadRequestError
from kvstore.protocol.replies import Argv, Reply
from kvstore.scripts.prefetch import ReadAhead, Walk
from kvstore.version import BLOCKS_LEVEL

# Sends a query to the server and returns the answer.
Ask = Callable[[Sequence[Argv]], Sequence[Argv]]

_BLOCK_KEY_BYTES: Final = 16  # the block keys of a long string have a different length

_TOGETHER_MAX: Final = 10  # a command that misses more keys makes a large query anyway
_POPS: Final = frozenset(("LPOP", "RPOP", "RPOPLPUSH", "LMOVE", "ZPOPMIN", "ZPOPMAX"))
_POPPED_MAX: Final = 64  # queue elements to peek at after a pop
_BLOCKS_AHEAD_MAX: Final = 64
_NEAR: Final = 10  # blocks to scan for each missing block to prefetch


class CopiedState:
    """The worker's cached databases, and the blocks of their values."""

    def __init__(self, moment: Moment, ask: Ask, level: int) -> None:
        """``level`` is the cluster level."""
        self.databases = _CopiedDatabases(self._new_database)
        self.read_ahead = ReadAhead()
        self.libraries = b""  # function libraries: see ``kvstore/state/function_libraries.py``
        self._moment = moment
        self._ask = ask
        self._level = level
        self._blocks = CopiedBlocks(ask)

    def _new_database(self, number: int) -> CopiedKeyspace:
        keys = CopiedKeyspace(
            *(self._moment, number, self.databases, self._blocks, self._ask, self.read_ahead)
        )
        if self._level >= BLOCKS_LEVEL:
            keys.keep_in_blocks()
        return keys

    @property
    def last_id(self) -> bytes:
        """The last id given to a value or block: see ``Blocks``."""
        return self._blocks.last_id

    def note_reply(self, number: int, name: str, argv: Argv, reply: Reply) -> None:
        """Show the prefetcher a reply that a script got. It may name the keys needed next."""
        if name in _POPS and reply is not None:
            self.read_ahead.note_popped(reply, self.databases[number].next_popped(name, argv))
        elif type(reply) is not bytes:  # most replies are bytes
            self.read_ahead.note(reply)

    def forget_changes(self, rows: Sequence[Argv]) -> None:
        """Discard the scripts' changes. ``rows`` are about to be loaded."""
        self.databases.forget_changes()
        self._blocks.forget_changes({row[1] for row in rows if row[0] == b"BLOCK"})

    def take(self, rows: Sequence[Argv]) -> None:
        """Load rows received from the server."""
        for table, *row in rows:
            if table.isdigit():
                self.databases[int(table)].learn(*row)
            elif table == b"LIBRARIES":
                (self.libraries,) = row
            elif table == b"DATABASES":
                self.databases.count, *self.databases.numbers = map(int, row)
            else:
                self._blocks.take(table, *row)
        self._blocks.learn_again()


class _CopiedDatabases(Databases["CopiedKeyspace"]):
    """The server's databases, plus any that scripts have selected."""

    numbers: Sequence[int] = ()  # the databases that the server has

    def __iter__(self) -> Iterator[CopiedKeyspace]:
        return (self[number] for number in sorted({*self.numbers, *self._made}))

    def forget_changes(self) -> None:
        """Discard the scripts' changes."""
        kept = {number: keys for number, keys in self._made.items() if keys.forget_changes()}
        self._made = kept


class CopiedBlocks(Blocks):
    """The worker's cache of value blocks, filled on demand."""

    def __init__(self, ask: Ask) -> None:
        super().__init__(BLOCK_ROWS)
        self._ask = ask
        # The indexes of the blocks fetched last. A command that continues from there gets a larger
        # fetch. Never empty.
        self._asked = range(-1, 0)
        # The number of single-block fetches, by collection id.
        self._questions: Counter[int] = Counter()
        self._made: set[int] = set()  # collections that scripts have created
        # Blocks whose changes were discarded. They are refetched to repair their collections'
        # directories.
        self._again: list[bytes] = []

    @property
    def last_id(self) -> bytes:
        return super().get(b"") or b"0"

    # ---- Between batches ----

    def forget_changes(self, news: set[bytes]) -> None:
        """Discard the scripts' changes, except in the blocks that the server is about to resend."""
        flush = self.begin_flush()
        self.changes.end_flush(flush, saved=True)
        made, self._made = self._made, set()
        for key in flush.keys.keys() - news:
            number = id_of(key)
            if len(key) != _BLOCK_KEY_BYTES:
                if rows := self._rows.get(number):
                    rows.blocks.pop(key, None)
                    if not rows.blocks:  # the store may have given the id to another value
                        del self._rows[number]
            elif number in made:
                self._rows.pop(
                    number, None
                )  # the store may have given the id to another collection
            elif number in self._rows:
                self._again.append(key)

    def learn_again(self) -> None:
        """Refetch the blocks that scripts changed in an entry that never reached the log."""
        keys, self._again = self._again, []
        if not keys:
            return
        try:
            rows = self._ask([[b"BLOCKS", *keys]])
        except BaseException:
            for key in keys:
                self._rows.pop(id_of(key), None)
            raise
        for row in rows:
            self.take(*row)

    def take(self, kind: bytes, *words: bytes) -> None:
        """Load a BLOCK or DIRECTORY row received from the server."""
        if kind == b"BLOCK":
            self._learn(*words)
        else:
            self._learn_directory(*words)

    def _learn(self, key: bytes, block: bytes | None = None) -> None:
        number = id_of(key)
        rows = self._rows.get(number)
        if rows is None:
            if len(key) == _BLOCK_KEY_BYTES:
                return  # no cached directory refers to the block
            rows = self._rows[number] = Rows(number)
        if block is not None and block == rows.blocks.get(key):
            return
        if isinstance(rows, Directory):
            rows.learn(key, None if block is None else place_of(key, block))
            if not rows.keys:
                del self._rows[number]
        if block is None:
            rows.blocks.pop(key, None)
        else:
            rows.blocks[key] = block

    def _learn_directory(self, pointer: bytes, keys: bytes, counts: bytes, *firsts: bytes) -> None:
        number = int.from_bytes(pointer[1:])
        each = [keys[at : at + _BLOCK_KEY_BYTES] for at in range(0, len(keys), _BLOCK_KEY_BYTES)]
        sizes = struct.unpack(f">{len(each)}I", counts)
        self._rows[number] = Directory(number, [*zip(firsts, each, sizes, strict=True)])

    # ---- The interface for commands ----

    def get(self, key: bytes) -> bytes | None:
        if super().get(key) is None:
            self._need((key,))
        return super().get(key)

    def read(self, directory: Directory, at: int) -> bytes:
        key = directory.keys[at]
        if key not in directory.blocks:
            self._need(self._ahead(directory, at))
        return directory.blocks[key]

    def _need(self, keys: Iterable[bytes]) -> None:
        lacking = [key for key in keys if super(CopiedBlocks, self).get(key) is None]
        if lacking:
            for _, key, *block in self._ask([[b"BLOCKS", *lacking]]):
                if block:
                    self._rows.setdefault(id_of(key), Rows(id_of(key))).blocks[key] = block[0]

    def _ahead(self, directory: Directory, at: int) -> Iterable[bytes]:
        """Return the key of a block, and the keys of blocks to prefetch with it.

        A sequential scan prefetches the next blocks. Random access prefetches more with each miss:
        such scripts end up needing every block, and a fetch costs as much as a short script.
        """
        keys, asked = directory.keys, self._asked
        ahead = 2 * len(asked)
        if at == asked.stop:
            self._asked = range(at, min(at + ahead, len(keys)))
        elif at == asked.start - 1:
            self._asked = range(max(at + 1 - ahead, 0), at + 1)
        else:
            self._asked = range(at, at + 1)
            self._questions[directory.id] += 1
            count = min(self._questions[directory.id], _BLOCKS_AHEAD_MAX)
            near = keys[at : at + _NEAR * count]
            return islice((each for each in near if each not in directory.blocks), count)
        return keys[self._asked.start : self._asked.stop]

    def write(self, rows: Rows, key: bytes, block: bytes) -> None:
        self.changes.touch(key)
        rows.blocks[key] = block

    def put(self, key: bytes, block: bytes) -> None:
        self.write(self._rows.setdefault(id_of(key), Rows(id_of(key))), key, block)

    def remove(self, directory: Directory, start: int, stop: int) -> None:
        for key in directory.keys[start:stop]:
            self.changes.touch(key)
            directory.blocks.pop(key, None)
        directory.delete(start, stop)

    def new_collection(self) -> tuple[bytes, Directory]:
        pointer, directory = super().new_collection()
        self._made.add(directory.id)
        return pointer, directory

    def drop(self, part: bytes) -> None:
        if id_of(part[1:]) in self._rows:
            super().drop(part)

    def directory(self, pointer: bytes) -> Directory:
        if id_of(pointer[1:]) not in self._rows:
            for row in self._ask([[b"DIRECTORY", pointer]]):
                self.take(*row)
        return super().directory(pointer)

    def copy(self, part: bytes) -> bytes:
        self._need(self._keys(part))
        copy = super().copy(part)
        if is_collection(copy):
            self._made.add(id_of(copy[1:]))
        return copy

    def size_bytes(self, part: bytes) -> int:
        keys = [*self._keys(part)]
        self._need(keys)
        sizes = [len(self.get(key) or b"") for key in keys]
        return sum(sizes) + len(sizes) * BLOCK_OVERHEAD_BYTES

    def pieces(self, pointer: bytes) -> Iterator[bytes]:
        self._need(self.piece_keys(pointer))
        return super().pieces(pointer)

    def _keys(self, part: bytes) -> Iterable[bytes]:
        """Return the keys of all blocks that a stored value part refers to."""
        if is_collection(part):
            return self.directory(part).keys
        return self.piece_keys(part) if is_pointer(part) else ()


class AskedUses(KeyUses):
    """Key access data (LRU/LFU) queried from the server. Only OBJECT uses it."""

    def __init__(self, ask: Ask) -> None:
        super().__init__()
        self._ask = ask

    def idle_s(self, database: int, key: bytes, version: int, now_ms: int) -> int:
        return self._answer(b"IDLETIME", database, key, version, now_ms)

    def frequency(self, database: int, key: bytes) -> int:
        return self._answer(b"FREQ", database, key)

    def _answer(self, what: bytes, database: int, key: bytes, *numbers: int) -> int:
        words = (b"USES", what, b"%d" % database, key, *(b"%d" % each for each in numbers))
        ((_, *answer),) = self._ask([words])
        if len(answer) > 1:
            raise BadRequestError(answer[1].decode())
        return int(answer[0])


class CopiedKeyspace(Keyspace):
    """The worker's cache of one database's keys, filled on demand."""

    def __init__(
        self,
        moment: Moment,
        number: int,
        databases: Databases[Keyspace],
        blocks: CopiedBlocks,
        ask: Ask,
        read_ahead: ReadAhead,
    ) -> None:
        super().__init__(moment, number, databases, blocks)
        self._copied_blocks = blocks
        self._ask = ask
        self._read_ahead = read_ahead
        self._origin = number  # its number on the server, which differs after SWAPDB
        self._known: set[bytes] = set()  # keys whose value, or absence, is cached
        # Whether all key names are cached. Keys outside ``_known`` then hold a placeholder.
        self._has_names = False
        # Prefetched rows that no script has used yet, each with the pattern that predicted it.
        self._ahead: dict[bytes, tuple[Walk, Argv]] = {}
        self._record_hash = _no_hash  # the worker needs no state hash

    # ---- Between batches ----

    def forget_changes(self) -> bool:
        """Discard the scripts' changes. Returns False if the whole keyspace must be replaced."""
        flush = self.begin_flush()
        self.changes.end_flush(flush, saved=True)
        for key in flush.keys:
            self.learn(key)
            self._known.discard(key)
        return not (flush.clear or self._has_names)

    def learn(self, key: bytes, *row: bytes) -> None:
        """Load a key's row from the server. An empty row means that the key does not exist."""
        self._known.add(key)
        self._ahead.pop(key, None)
        if row:
            version, deadline, value, *is_text = row
            held = value.decode("latin-1") if is_text else value
            self._add(key, int(version), int(deadline), held)
        elif key in self._values:
            for each in (self._values, self._versions, self._deadlines, self._expiring_hashes):
                each.pop(key, None)

    def _add(self, key: bytes, version: int, deadline: int, value: Value) -> None:
        """Like ``load``, but skips what no command sees: the state hash and the expiry order."""
        self._values[key], self._versions[key] = value, version
        if deadline:
            self._deadlines[key] = Deadline(deadline)
        else:
            self._deadlines.pop(key, None)
        if next_deadlines(value):
            self._expiring_hashes[key] = None
        else:
            self._expiring_hashes.pop(key, None)

    # ---- Fetching ----

    def _need(self, keys: Iterable[bytes]) -> None:
        lacking, known, ahead = [], self._known, self._ahead
        for key in keys:
            if key in known or (self._has_names and key not in self._values):
                continue
            if key not in ahead:
                lacking.append(key)
                continue
            walk, row = ahead.pop(key)
            walk.used += 1
            if row:
                self.learn(key, *row)
            else:
                known.add(key)
        if lacking:
            self._fetch(lacking)

    def _fetch(self, lacking: Sequence[bytes]) -> None:
        """Fetch the rows of these keys, and prefetch those that scripts will probably need next."""
        known, came = self._known, self._ahead
        names = self._values if self._has_names else None
        ahead: dict[bytes, Walk] = {}

        def is_new(key: bytes) -> bool:
            if key in known or key in came or key in ahead or key in lacking:
                return False
            return names is None or key in names

        if len(lacking) <= _TOGETHER_MAX:
            for key in lacking:
                ahead |= self._read_ahead.next_keys(key, is_new)
        numbers = self._origin, len(lacking)
        question = (b"ROWS", *(b"%d" % number for number in numbers), *lacking, *ahead)
        for table, *row in self._ask([question]):
            if table == b"MISSING":
                for key in row:
                    self._take(key, (), ahead)
            elif table.isdigit():
                self._take(row[0], row[1:], ahead)
            else:
                self._copied_blocks.take(table, *row)

    def _take(self, key: bytes, row: Argv, ahead: Mapping[bytes, Walk]) -> None:
        """Load a fetched row, or set it aside if it was only prefetched."""
        if key in ahead:
            ahead[key].ahead += 1
            self._ahead[key] = ahead[key], row
        else:
            self.learn(key, *row)

    def next_popped(self, name: str, argv: Argv) -> Iterator[Reply]:
        """Yield what further pops would return, without affecting the hit and miss counters."""
        key, moment = argv[1], self.moment
        if key not in self._known or not self.is_alive(key):
            return
        looked = moment.hits, moment.misses
        with suppress(WrongTypeError):
            is_first = name in ("LPOP", "ZPOPMIN") or (
                name == "LMOVE" and argv[3].upper() == b"LEFT"
            )
            bounds = (b"0", b"%d" % _POPPED_MAX) if is_first else (b"-%d" % _POPPED_MAX, b"-1")
            name = "ZRANGE" if name.startswith("Z") else "LRANGE"
            found = FUNCTIONS[name](self, [name.encode(), key, *bounds])
            assert isinstance(found, list)
            yield found if is_first else found[::-1]
        moment.hits, moment.misses = looked

    def _need_names(self) -> None:
        if self._has_names:
            return
        ((_, *words),) = self._ask([[b"NAMES", b"%d" % self._origin]])
        pairs = zip(words[::2], words[1::2], strict=True)
        for key, deadline in pairs:
            if key not in self._known:
                self._add(key, 1, int(deadline), b"")
        self._has_names = True

    # ---- The interface for commands ----

    def __len__(self) -> int:
        self._need_names()
        return super().__len__()

    def __iter__(self) -> Iterator[bytes]:
        self._need_names()
        return super().__iter__()

    def get(self, key: bytes) -> Value | None:
        if key not in self._known:
            self._need((key,))
        return super().get(key)

    def order(self) -> KeyOrder:
        self._need_names()
        return super().order()

    def report_expired(self, keys: Iterable[bytes]) -> None:
        """Fetch all keys of a multi-key read in one query.

        Expired keys are deleted immediately, because not every command would ``get`` them and so
        report them.
        """
        keys = list(keys)
        self._need(keys)
        if self._deadlines or self._expiring_hashes:
            for key in keys:
                super().get(key)

    def put(
        self,
        key: bytes,
        value: Value,
        deadline: Deadline | None = None,
        event: str = "set",
        *,
        keeps_blocks: bool = False,
        keeps_version: bool = False,
    ) -> None:
        if key not in self._known:
            if deadline is not None:  # an expiry in the past changes only an existing key
                self._need((key,))
            self._known.add(key)
            self._ahead.pop(key, None)
        super().put(
            *(key, value, deadline, event), keeps_blocks=keeps_blocks, keeps_version=keeps_version
        )

    def clear(self) -> None:
        super().clear()
        self._has_names = True

    def swap(self, other: Keyspace) -> None:
        assert isinstance(other, CopiedKeyspace)
        super().swap(other)
        self._known, other._known = other._known, self._known
        self._ahead, other._ahead = other._ahead, self._ahead
        self._has_names, other._has_names = other._has_names, self._has_names
        self._origin, other._origin = other._origin, self._origin


def _no_hash(key: bytes, value: Value, version: int, deadline: int) -> int:
    return 0
