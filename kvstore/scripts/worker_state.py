"""The state as far as scripts have needed it, in the process that runs them.

Commands work on it as they do on the store. What they need and is not here is asked for. How the copy
stays true: see ``kvstore/scripts/row_sync.py``, the server's side.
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

# Asks the server, and returns its answer.
Ask = Callable[[Sequence[Argv]], Sequence[Argv]]

_BLOCK_KEY_BYTES: Final = 16  # the keys of a string's pieces have another length

_TOGETHER_MAX: Final = 10  # if a command lacks more keys, it is a long question anyway
_POPS: Final = frozenset(("LPOP", "RPOP", "RPOPLPUSH", "LMOVE", "ZPOPMIN", "ZPOPMAX"))
_POPPED_MAX: Final = 64  # elements of a queue that are looked at when one was taken
_BLOCKS_AHEAD_MAX: Final = 64
_NEAR: Final = 10  # it looks among so many blocks for one that is not here


class CopiedState:
    """The databases, and the blocks of their values."""

    def __init__(self, moment: Moment, ask: Ask, level: int) -> None:
        """``level`` is what the members have agreed on."""
        self.databases = _CopiedDatabases(self._new_database)
        self.read_ahead = ReadAhead()
        self.libraries = b""  # of functions: see ``kvstore/state/function_libraries.py``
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
        """The last number that a value or block got: see ``Blocks``."""
        return self._blocks.last_id

    def note_reply(self, number: int, name: str, argv: Argv, reply: Reply) -> None:
        """A script has got this reply in a database. What is in it may name the keys that it needs next."""
        if name in _POPS and reply is not None:
            self.read_ahead.note_popped(reply, self.databases[number].next_popped(name, argv))
        elif type(reply) is not bytes:  # as most are
            self.read_ahead.note(reply)

    def forget_changes(self, rows: Sequence[Argv]) -> None:
        """Forget what scripts have changed. These rows are about to come."""
        self.databases.forget_changes()
        self._blocks.forget_changes({row[1] for row in rows if row[0] == b"BLOCK"})

    def take(self, rows: Sequence[Argv]) -> None:
        """Take rows from the server."""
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
    """Those that the server has, and those that scripts have named."""

    numbers: Sequence[int] = ()  # of those that the server has

    def __iter__(self) -> Iterator[CopiedKeyspace]:
        return (self[number] for number in sorted({*self.numbers, *self._made}))

    def forget_changes(self) -> None:
        """Forget what scripts have changed."""
        kept = {number: keys for number, keys in self._made.items() if keys.forget_changes()}
        self._made = kept


class CopiedBlocks(Blocks):
    """The blocks that scripts have asked for."""

    def __init__(self, ask: Ask) -> None:
        super().__init__(BLOCK_ROWS)
        self._ask = ask
        # The places of the blocks that were asked for last. A command that goes on from there gets
        # more at once. Never empty.
        self._asked = range(-1, 0)
        # How often single blocks of each collection were asked for, by its id.
        self._questions: Counter[int] = Counter()
        self._made: set[int] = set()  # the ids of collections that scripts have made
        # Blocks whose changes were forgotten. The directories of their collections have to know them.
        self._again: list[bytes] = []

    @property
    def last_id(self) -> bytes:
        return super().get(b"") or b"0"

    # ---- Between turns ----

    def forget_changes(self, news: set[bytes]) -> None:
        """Forget what scripts have changed, except for these blocks, which come anew."""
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
                self._rows.pop(number, None)  # the store may have given the id to another one
            elif number in self._rows:
                self._again.append(key)

    def learn_again(self) -> None:
        """Ask for the blocks that scripts have changed in vain: their entry did not get into the log."""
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
        """Take a row from the server: a block, or where those of a collection are."""
        if kind == b"BLOCK":
            self._learn(*words)
        else:
            self._learn_directory(*words)

    def _learn(self, key: bytes, block: bytes | None = None) -> None:
        number = id_of(key)
        rows = self._rows.get(number)
        if rows is None:
            if len(key) == _BLOCK_KEY_BYTES:
                return  # nothing leads to the block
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

    # ---- What commands see and change ----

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
        """A block, and those that may be needed soon.

        They are the next ones if a command is going through the collection. Else they are more each
        time: scripts that name elements at random will need all blocks, and each question takes as
        long as a short script.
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
        """The keys of all blocks behind a part."""
        if is_collection(part):
            return self.directory(part).keys
        return self.piece_keys(part) if is_pointer(part) else ()


class AskedUses(KeyUses):
    """What the server knows of the uses of keys. All questions come from OBJECT."""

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
    """The keys of one database, as far as scripts have asked for them."""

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
        self._origin = number  # under which the server knows its keys: SWAPDB changes that
        self._known: set[bytes] = set()  # keys that are here as they are, or missing as they are
        # Whether all names are here. Those that are not known have no value yet.
        self._has_names = False
        # Rows that came before a script needed them, each with the walk for which it came.
        self._ahead: dict[bytes, tuple[Walk, Argv]] = {}
        self._record_hash = _no_hash  # nobody asks for it here

    # ---- Between turns ----

    def forget_changes(self) -> bool:
        """Forget what scripts have changed. False: that was too much, so make a new one."""
        flush = self.begin_flush()
        self.changes.end_flush(flush, saved=True)
        for key in flush.keys:
            self.learn(key)
            self._known.discard(key)
        return not (flush.clear or self._has_names)

    def learn(self, key: bytes, *row: bytes) -> None:
        """Take the row of a key from the server. A key alone is missing."""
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
        """Unlike ``load``, this leaves out what no command sees: a hash, and the order of deadlines."""
        self._values[key], self._versions[key] = value, version
        if deadline:
            self._deadlines[key] = Deadline(deadline)
        else:
            self._deadlines.pop(key, None)
        if next_deadlines(value):
            self._expiring_hashes[key] = None
        else:
            self._expiring_hashes.pop(key, None)

    # ---- What commands see and change ----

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
        """Ask for the rows of keys, and of those that scripts will probably need next."""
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
        """Take a row that was asked for."""
        if key in ahead:
            ahead[key].ahead += 1
            self._ahead[key] = ahead[key], row
        else:
            self.learn(key, *row)

    def next_popped(self, name: str, argv: Argv) -> Iterator[Reply]:
        """What more of these commands would get, without a trace of having looked."""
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

    # ---- What commands see and change ----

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
        """Commands that read many keys say here which: one question will do.

        Expired ones are deleted at once. Not every command would ``get`` them, and so be reported.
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
            if deadline is not None:  # if that has passed, only a key that is there changes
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
