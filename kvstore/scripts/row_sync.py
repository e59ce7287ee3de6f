"""Which rows of the state the process for scripts has.

In the store every value is rows: one for its key, and one for each of its blocks. The process keeps
those that scripts have needed, so that a hot queue does not travel again in every turn.

Rule 1: the process believes only what this side has sent. What its scripts have changed, it forgets
when the next turn begins, unless the changed rows come back with that turn. So it never matters
whether their entry was applied, or whether it did here what it did there. Turns that overlap are like one
long turn: their changes are forgotten after the last one.
Rule 2: a row that was sent is noted here, under the store lock. If it changes after that, the next turn
begins with the row as it is now. All changes of rows are reported in one place (``kvstore/data/engine/dirty_rows.py``),
on which the disk relies too.

It follows that when scripts begin, each row in the process is that of their basis
(``transactions.Basis``). If anything has changed since, their entry does nothing. And if a script asks
for a row after such a change, the turn ends at once, and runs again.

The process may forget rows on its own, and ask for them again. What is noted here is then too much,
which does no harm. The other end is ``kvstore/scripts/worker_state.py``.

What the process for scripts has got from this node: scripts, and rows of the state.

It keeps them for later turns. A new process has nothing. Thread ``script-turns``.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from kvstore.data.engine.blocks import Blocks, is_collection
from kvstore.data.engine.dirty_rows import Copied
from kvstore.data.engine.value_types import unpack
from kvstore.errors import BadRequestError
from kvstore.protocol.replies import Argv
from kvstore.scripts.script_batch import Turn
from kvstore.scripts.script_cache import SCRIPTS_BYTES_MAX, SCRIPTS_MAX, ScriptCache
from kvstore.state.state_machine import StoreMachine
from kvstore.state.store import LIBRARIES, KeyValueStore

# The database and the name of a key.
Key = tuple[int, bytes]


class Supply:
    """Gives the process what a turn needs, and it has not got yet."""

    def __init__(self, machine: StoreMachine, cache: ScriptCache) -> None:
        self._machine = machine
        self._cache = cache
        self._codes: dict[bytes, int] = {}  # the sizes of the scripts that it has
        self._flushes_count = 0  # that it knows of
        self._rows: SentRows | None = None  # None: it has none

    def begin_anew(self) -> None:
        """Another process has been started."""
        self._codes.clear()
        self._rows = None

    def codes(self, scripts: Mapping[bytes, bytes | None]) -> tuple[bool, Mapping[bytes, bytes]]:
        """Whether the process has to forget all scripts, and which of these it then lacks.

        Called when all is applied that others have loaded or deleted. If this node does not lead, the
        process hears of nothing.
        """
        flushes_count = self._cache.flushes_count
        is_full = len(self._codes) > SCRIPTS_MAX or sum(self._codes.values()) > SCRIPTS_BYTES_MAX
        if forgets := is_full or self._flushes_count != flushes_count:
            self._codes, self._flushes_count = {}, flushes_count
        lacking: dict[bytes, bytes] = {}
        for sha, code in scripts.items():
            if sha in self._codes:
                continue
            known = self._cache.get(sha) if code is None else code
            if known is not None:
                lacking[sha] = known
                self._codes[sha] = len(known)
        return forgets, lacking

    def has_all(self, named: Iterable[Key]) -> bool:
        """Whether the process can go on with what it has, and has these keys."""
        with self._machine.lock:
            sent = self._rows
            return (
                sent is not None and sent.is_good_for(self._machine.store) and sent.has_all(named)
            )

    # ---- The caller holds the store lock ----

    def rows(self, named: Iterable[Key]) -> tuple[bytes, Sequence[Argv]]:
        """Which rows the process has to forget, and those that it gets: what has changed, and these keys."""
        store, sent = self._machine.store, self._rows
        if sent is not None and sent.is_good_for(store):
            return b"CHANGED", [*sent.news(), *sent.lacking(named)]
        if sent is not None:
            sent.close()
        self._rows = sent = SentRows(store)
        return b"ALL", [*sent.news(), *sent.lacking(named)]

    def is_on_basis(self, turn: Turn) -> bool:
        """Whether the store has the state on which the scripts of a turn run."""
        store, sent, before = self._machine.store, self._rows, turn.before
        assert sent is not None
        if store is not sent.store or store.revision != turn.basis.revision:
            return False
        return before is None or (
            before.is_as_left and before.left[1] == sent.last_id() and sent.is_good_for(store)
        )

    def answer(self, question: Argv) -> Sequence[Argv]:
        """More rows. Raises LookupError or ValueError for what no honest process asks."""
        assert self._rows is not None
        return self._rows.answer(question)


# What the process keeps. Beyond it, it forgets all rows, and has to ask for those in use: a queue of
# 100,000 jobs takes a quarter of this.
ROWS_BYTES_MAX: Final = 256 * 1024 * 1024
_ROW_OVERHEAD_BYTES: Final = 300
# The same for rows that it asks for ahead: rows may be long, and nobody may need them.
AHEAD_BYTES_MAX: Final = 1024 * 1024

_ID_BYTES: Final = 8  # that a block's key begins with, and that follow the first byte of a pointer


class _CopiedBlocks(Copied):
    """The process hears of all blocks of a value that it knows: it has to know where they are."""

    def __init__(self) -> None:
        super().__init__()
        self.ids: set[bytes] = set()

    def touch(self, key: bytes) -> None:
        if key[:_ID_BYTES] in self.ids:
            self.note(key)

    def touch_all(self, keys: Sequence[bytes]) -> None:
        if keys and keys[0][:_ID_BYTES] in self.ids:  # all have the same id
            super().touch_all(keys)

    def end(self) -> None:
        super().end()
        self.ids = set()


class SentRows:
    """The rows of one store that the process has. The caller holds the store lock."""

    def __init__(self, store: KeyValueStore) -> None:
        self.store = store
        self.level = store.agreement.level  # on which it depends how values are kept
        self._size_bytes = 0
        self._keys: dict[int, Copied] = {}  # by database
        self._databases: Sequence[int] = ()  # what the process was told of them
        self._blocks = _CopiedBlocks()
        self._store_blocks: Blocks = store.keys.blocks
        self._libraries_version = 0
        self._store_blocks.changes.copied = self._blocks

    def close(self) -> None:
        """The process is gone, or has to forget all."""
        for number in self._keys:
            self.store.databases[number].changes.copied = None
        self._store_blocks.changes.copied = None

    def is_good_for(self, store: KeyValueStore) -> bool:
        """Whether the process may go on with what it has."""
        copies = (*self._keys.values(), self._blocks)
        return (
            store is self.store
            and store.agreement.level == self.level
            and self._size_bytes <= ROWS_BYTES_MAX
            and not any(copied.is_void for copied in copies)
        )

    def last_id(self) -> bytes:
        """The last number that a value or block got: see ``Blocks``."""
        return self._store_blocks.get(b"") or b"0"

    # ---- Rows, as ``kvstore/scripts/worker_protocol.py`` has them ----

    def news(self) -> Iterator[Argv]:
        """The rows that have changed since they were sent."""
        for number, copied in self._keys.items():
            changed, copied.changed = copied.changed, {}
            for key in changed:
                yield self._key_row(number, key)
        changed, self._blocks.changed = self._blocks.changed, {}
        for key in changed:
            yield self._block_row(key)
        yield self._block_row(b"")  # which counts the ids
        version = self.store.system_version(LIBRARIES)
        if version != self._libraries_version:
            self._libraries_version = version
            yield (b"LIBRARIES", self.store.system_text(LIBRARIES) or b"")
        databases = self.store.databases.count, *(keys.number for keys in self.store.databases)
        if databases != self._databases:
            self._databases = databases
            yield (b"DATABASES", *(b"%d" % number for number in databases))

    def _copied(self, number: int) -> Copied:
        """What the process has of a database."""
        if number not in self._keys:
            self._keys[number] = self.store.databases[number].changes.copied = Copied()
        return self._keys[number]

    def has_all(self, named: Iterable[tuple[int, bytes]]) -> bool:
        """Whether the rows of those keys were sent."""
        return all(key in self._copied(number).sizes for number, key in named)

    def lacking(self, named: Iterable[tuple[int, bytes]]) -> Iterator[Argv]:
        """The rows of those keys that were not sent yet."""
        for number, key in named:
            if key not in self._copied(number).sizes:
                yield from self._rows(number, (key,))

    def answer(self, question: Argv) -> Sequence[Argv]:
        """Raises LookupError or ValueError for what no honest process asks."""
        match question:
            case [b"ROWS", number, count, *keys]:
                return [*self._asked_rows(int(number), keys[: int(count)], keys[int(count) :])]
            case [b"DIRECTORY", pointer]:
                return [*self._directory(pointer)]
            case [b"BLOCKS", *keys]:
                return [*self._block_rows(keys)]
            case [b"NAMES", number]:
                names = [b"NAMES"]
                database = self.store.databases[int(number)]
                for key in database:
                    names += (key, b"%d" % (database.deadline(key) or 0))
                return [names]
            case [b"USES", what, number, key, *numbers]:
                return [self._uses(what, int(number), key, *map(int, numbers))]
        raise ValueError

    def _uses(self, what: bytes, number: int, key: bytes, *numbers: int) -> Argv:
        """What OBJECT says about the uses of a key: a number, or an error after it."""
        uses = self.store.moment.uses
        try:
            if what == b"FREQ":
                return (b"USES", b"%d" % uses.frequency(number, key))
            version, now_ms = numbers
            return (b"USES", b"%d" % uses.idle_s(number, key, version, now_ms))
        except BadRequestError as error:
            return (b"USES", b"0", str(error).encode())

    def _asked_rows(self, number: int, keys: Argv, ahead: Argv) -> Iterator[Argv]:
        """The rows of keys, and of those that may be needed soon as long as they are short."""
        held, copied = self.store.databases[number], self._copied(number)
        missing = [key for key in (*keys, *ahead) if key not in held]
        for key in missing:
            self._note(copied, key, 0)
        yield (b"MISSING", *missing)
        yield from self._rows(number, filter(held.__contains__, keys))
        size_bytes_max = self._size_bytes + AHEAD_BYTES_MAX
        for key in filter(held.__contains__, ahead):
            if self._size_bytes < size_bytes_max:
                yield from self._rows(number, (key,))

    def _rows(self, number: int, keys: Iterable[bytes]) -> Iterator[Argv]:
        """The rows of keys, and where their blocks are."""
        held = self.store.databases[number]
        for key in keys:
            yield self._key_row(number, key)
            if key in held and isinstance(value := held.held(key), str):
                for part in unpack(value):
                    if is_collection(part) and part[1:] not in self._blocks.ids:
                        yield from self._directory(part)

    def _key_row(self, number: int, key: bytes) -> Argv:
        row = self.store.databases[number].row(key)
        copied = self._copied(number)
        if row is None:
            self._note(copied, key, 0)
            return (b"%d" % number, key)
        _, version, deadline, value = row
        self._note(copied, key, len(value))
        words = (b"%d" % number, key, b"%d" % version, b"%d" % deadline)
        return (
            (*words, value) if isinstance(value, bytes) else (*words, value.encode("latin-1"), b"")
        )

    def _block_rows(self, keys: Iterable[bytes]) -> Iterator[Argv]:
        keys = list(keys)
        self._blocks.ids.update(key[:_ID_BYTES] for key in keys)
        return map(self._block_row, keys)

    def _block_row(self, key: bytes) -> Argv:
        block = self._store_blocks.get(key)
        if block is None:
            return (b"BLOCK", key)
        self._note(self._blocks, key, len(block))
        return (b"BLOCK", key, block)

    def _directory(self, pointer: bytes) -> Iterator[Argv]:
        """Where the blocks of a collection are, and those at both ends."""
        directory = self._store_blocks.directory(pointer)
        self._blocks.ids.add(pointer[1:])
        counts = struct.pack(f">{len(directory.counts)}I", *directory.counts)
        yield (b"DIRECTORY", pointer, b"".join(directory.keys), counts, *directory.firsts)
        yield from self._block_rows({directory.keys[0]: None, directory.keys[-1]: None})

    def _note(self, copied: Copied, key: bytes, size_bytes: int) -> None:
        before = copied.sizes.get(key)
        copied.sizes[key] = size_bytes
        if before is None:
            size_bytes += _ROW_OVERHEAD_BYTES + len(key)
        self._size_bytes += size_bytes - (before or 0)
