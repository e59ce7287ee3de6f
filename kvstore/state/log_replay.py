"""Brings a backup forward by the entries of a log that follow on it.

A rescue is the last resort of a lone survivor: without a majority a node applies nothing more, because
it can't know which of its last entries are committed. But each of them may have been answered OK, so a
rescue applies them all. A restore to a moment (``kvstore/state/point_in_time.py``) ends earlier.

The manager does this on its own machine, to a file. The nodes stay as they are.
``kvstore/state/state_file.py`` reads and writes the file.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, nullcontext
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from kvstore.state.entry_payload import restamped
from kvstore.state.state_file import StateDb
from kvstore.state.state_schema import StateHeader
from kvstore.state.store import KeyValueStore
from raft.core.entries import Entry, EntryKind, decode_entries
from raft.storage.disk import create, sync

# Changes a state. Returns the header for the one that comes of it.
StateChange = Callable[[StateHeader, KeyValueStore], StateHeader]


def apply_log(backup: Path, batches: Iterable[bytes]) -> None:
    """Replace the state in ``backup`` by the one after these entries, which follow on it.

    Takes as much memory as the state, and three times its size on the disk. Raises ValueError if
    the entries don't fit, NewerProgramNeededError, StateDbError or OSError.
    """

    def apply_all(header: StateHeader, store: KeyValueStore) -> StateHeader:
        for batch in batches:
            for entry in decode_entries(batch):
                header = apply_entry(header, store, entry)
        return header

    write_changed(backup, backup, apply_all)


def write_changed(backup: Path | None, to: Path, change: StateChange) -> None:
    """Write to ``to`` what ``change`` makes of a backup, or of the state before the first entry."""
    with (
        TemporaryDirectory(dir=to.parent, prefix=f"{to.name}.") as directory,
        closing(StateDb(Path(directory), fsync=False)) as state,
    ):
        header, store = state.take_over(backup) if backup else state.load()
        header = change(header, store)
        flush = store.begin_flush()
        header = StateHeader.of(
            flush, header.applied_term, header.membership, header.membership_index
        )
        state.save(header, flush.slices(nullcontext()), flush.parts)
        store.end_flush(saved=True)
        with closing(state.open_snapshot()) as reader, create(to) as file:
            file.writelines(reader.chunks())
            file.flush()
            sync(file.fileno())


def apply_entry(header: StateHeader, store: KeyValueStore, entry: Entry) -> StateHeader:
    """The header for ``store`` after this entry, which is applied here."""
    if entry.index != store.applied_index + 1 or entry.term < header.applied_term:
        raise ValueError(f"the log has changed at entry {entry.index} while it was read")
    store.parts.apply([entry], partial(_apply, store), restamped)
    header = header._replace(applied_term=entry.term)
    if entry.kind is EntryKind.MEMBERSHIP:
        header = header._replace(membership=entry.data, membership_index=entry.index)
    return header


def _apply(store: KeyValueStore, entries: Sequence[Entry]) -> list[None]:
    ((index, _, kind, data),) = entries
    if kind is EntryKind.COMMAND:
        store.apply(index, data)
    else:
        store.skip(index)
    return [None]
