"""Helpers that write to a store, extract its state, and save it to or load it from disk."""

import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, nullcontext
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

from kvstore.node.persistence.snapshots import SnapshotReader
from kvstore.node.persistence.state_db import StateDb
from kvstore.node.persistence.state_schema import StateHeader
from kvstore.protocol.replies import LazyReply, Reply
from kvstore.store.data.engine import (
    block_list,
    block_map,
    block_strings,
    blocks,
    collection,
    keyspace,
)
from kvstore.store.data.engine.dirty_rows import KeyRow, RowSlice, SessionRow, Table
from kvstore.store.data.stream import entries
from kvstore.store.state.entry_payload import encode_payload
from kvstore.store.state.store import KeyValueStore, Result

NOW = 1_700_000_000_000
MEMBERSHIP = b'[{"node_id": "node1"}]'
TERM = 7

_SMALL: Final = {
    "INLINE_BYTES_MAX": 40,
    "STRING_BYTES_MAX": 40,
    "BLOCK_BYTES_MAX": 24,
    "LONG_BLOCK_BYTES_MAX": 48,
    "MERGED_BYTES_MAX": 12,
    "STRING_CHUNK_BYTES": 16,
}
_SIZED: Final = (
    *(block_list, block_map, blocks, collection, keyspace, block_strings),
    entries,
)

# The applied index, last timestamp, state hash, key rows and session rows.
State = tuple[int, int, int, dict[tuple[int, bytes], KeyRow], dict[int, SessionRow]]


@contextmanager
def small_blocks() -> Iterator[None]:
    """Shrink the size limits, so that even small values are split into many blocks."""
    with ExitStack() as stack:
        for module in _SIZED:
            for name, size_bytes in _SMALL.items():
                if hasattr(module, name):
                    stack.enter_context(patch.object(module, name, size_bytes))
        yield


def apply_one(store: KeyValueStore, payload: bytes) -> Reply:
    """Apply a one-command payload as the next log entry, and return the reply."""
    ((reply, _),) = store.apply(store.applied_index + 1, payload)
    return reply


def write(store: KeyValueStore, *argv: bytes, stamp_ms: int = NOW) -> Reply:
    """Apply a command as the next log entry, and return the reply."""
    return apply_one(store, encode_payload(stamp_ms, argv))


def read_one(
    store: KeyValueStore, argv: Sequence[bytes], now_ms: int, *, stale: bool = False
) -> Reply:
    """Run a read command at the time ``now_ms``, and return the reply."""
    results: list[Result] = []
    store.read_commands([argv], now_ms, results, stale=stale)
    return results[0][0]


def read_made(store: KeyValueStore, argv: Sequence[bytes], now_ms: int) -> Reply:
    """Like ``read_one``, but evaluate a lazy reply."""
    reply = read_one(store, argv, now_ms)
    return reply.make() if isinstance(reply, LazyReply) else reply


def write_lines(store: KeyValueStore, *lines: str) -> None:
    """Apply each line, split at spaces, as a command."""
    for line in lines:
        write(store, *line.encode().split())


def write_numbered(store: KeyValueStore, count: int) -> None:
    """Apply ``count`` more entries of a fixed history in which the index determines the command.

    The values are large: 300 kB or more.
    """
    for _ in range(count):
        index = store.applied_index + 1
        key = b"%d" % (index % 23)
        if index % 50 == 0:
            write(store, b"FLUSHALL")
        elif index % 7 == 0:
            write(store, b"DEL", key)
        else:
            write(store, b"SET", key, b"%d," % index * 150_000)


def state(store: KeyValueStore) -> State:
    """Return everything that must survive saving and loading the store."""
    rows = {
        (keys.number, key): row
        for keys in store.databases
        for key in keys
        if (row := keys.row(key))
    }
    sessions = {row[0]: row for row in map(store.sessions.row, store.sessions) if row}
    assert store.state_hash == store.recompute_state_hash()
    return store.applied_index, store.last_stamp_ms, store.state_hash, rows, sessions


def header_of(store: KeyValueStore) -> StateHeader:
    index, stamp_ms, state_hash, rows, _ = state(store)
    agreed = store.cluster_level, store.revision if store.cluster_level.level > 1 else 0
    return StateHeader(
        index, TERM, MEMBERSHIP, index // 2, state_hash, stamp_ms, len(rows), *agreed
    )


def flush(store: KeyValueStore, db: StateDb) -> None:
    """Save all changes of the store to ``db``, one row per slice."""
    header, begun = header_of(store), store.begin_flush()
    assert StateHeader.of(begun, TERM, MEMBERSHIP, header.membership_index) == header
    db.save(
        header,
        begun.slices(nullcontext(), rows_max=1),
        begun.chunks,
        cleared=begun.cleared,
        data_bytes=begun.data_bytes,
    )
    store.end_flush(saved=True)


@contextmanager
def open_db(directory: Path) -> Iterator[StateDb]:
    with closing(StateDb(directory, fsync=False)) as db:
        yield db


def load(directory: Path) -> KeyValueStore:
    """Load the store from ``directory``, as a restart does."""
    with open_db(directory) as db:
        header, store = db.load()
        # A new directory has the default header.
        assert header in (header_of(store), StateHeader())
        return store


def copy_directory(directory: Path, to: Path) -> Path:
    """Copy a directory in use, to get the files that killing its process now would leave."""
    shutil.rmtree(to, ignore_errors=True)
    shutil.copytree(directory, to)
    return to


def read_all(reader: SnapshotReader, bytes_max: int = 1 << 20) -> bytes:
    data = b""
    while more := reader.read(len(data), bytes_max):
        data += more
    return data


def snapshot(db: StateDb) -> bytes:
    """Return the saved state as the bytes of a snapshot."""
    with closing(db.open_snapshot()) as reader:
        return read_all(reader)


def write_slice(part: RowSlice, table: dict[Any, Any]) -> None:
    """Apply a slice to a dict of key rows by (database, key), or of session rows by id."""

    def place(key: object) -> object:
        return (part.database, key) if part.table == Table.KEY else key

    if part.clear:
        for key in [key for key in table if part.table != Table.KEY or key[0] == part.database]:
            del table[key]
    table.update((place(row[0]), row) for row in part.rows)
    for key in part.deleted:
        table.pop(place(key), None)


def by_database(rows: Mapping[tuple[int, bytes], KeyRow]) -> dict[int, list[KeyRow]]:
    """Group key rows by database, as ``KeyValueStore.load`` expects them."""
    found: dict[int, list[KeyRow]] = {}
    for (database, _), row in rows.items():
        found.setdefault(database, []).append(row)
    return found


class Rows:
    """An in-memory stand-in for the key and session tables that a flush writes to."""

    def __init__(self) -> None:
        self.keys: dict[tuple[int, bytes], KeyRow] = {}
        self.sessions: dict[int, SessionRow] = {}

    def write(self, part: RowSlice) -> None:
        is_key = part.table == Table.KEY
        for row in part.rows:
            assert len(row) == (4 if is_key else 2)
        for key in part.deleted:
            assert isinstance(key, bytes if is_key else int)
        write_slice(part, self.keys if is_key else self.sessions)

    def copy(self) -> Rows:
        other = Rows()
        other.keys, other.sessions = dict(self.keys), dict(self.sessions)
        return other

    def load(self, applied_index: int, last_stamp_ms: int) -> KeyValueStore:
        rows = by_database(self.keys), self.sessions.values()
        return KeyValueStore.load(applied_index, last_stamp_ms, *rows)


def creation_log_bytes(store: KeyValueStore) -> int:
    """Return the size of the fingerprints in a store's creation log."""
    fingerprints = store.creations._fingerprints
    return fingerprints.itemsize * len(fingerprints)
