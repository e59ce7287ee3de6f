"""Rolls a backup forward by replaying the log entries that follow it.

This has two uses. Point-in-time recovery (``kvstore/node/backups/point_in_time.py``) replays the log up
to a chosen time. The other use is the last resort after a cluster has lost its majority: a backup
from one surviving node. That node applies no more entries, because it can't know which of its last
entries are committed. But any of them may have been acknowledged to a client, so all of them are
replayed into the backup.

The cluster manager does the replay on its own machine, into a file. The nodes are not changed.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, nullcontext
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from kvstore.node.persistence.compaction import Erase
from kvstore.node.persistence.state_db import StateDb
from kvstore.node.persistence.state_schema import StateHeader
from kvstore.store.state.entry_payload import with_timestamp
from kvstore.store.state.store import KeyValueStore
from raft.core.entries import Entry, EntryKind, decode_entries
from raft.storage.disk import create_owner_only_file, sync

# A function that takes a state file's header and its store, modifies the store, and returns the new
# header.
StateChange = Callable[[StateHeader, KeyValueStore], StateHeader]


def apply_log(backup: Path, batches: Iterable[bytes]) -> None:
    """Apply log entries to the state in the file ``backup``, and overwrite it with the result.

    ``batches`` are the encoded entries that directly follow the backup's last one. This takes as
    much memory as the state, and three times its size on the disk. Raises ValueError if the entries
    do not continue the backup. Also raises NewerProgramNeededError, StateDbError or OSError.
    """

    def apply_all(header: StateHeader, store: KeyValueStore) -> StateHeader:
        for batch in batches:
            for entry in decode_entries(batch):
                header = apply_entry(header, store, entry)
        return header

    transform_backup(backup, backup, apply_all)


def transform_backup(backup: Path | None, to: Path, change: StateChange) -> None:
    """Load ``backup``, call ``change`` on its state, and write the result as a backup to ``to``.

    If ``backup`` is None, start from the empty state.
    """
    with (
        TemporaryDirectory(dir=to.parent, prefix=f"{to.name}.") as directory,
        closing(StateDb(Path(directory), fsync=False)) as state,
    ):
        header, store = state.install_backup(backup) if backup else state.load()
        header = change(header, store)
        flush = store.begin_flush()
        header = StateHeader.of(
            flush, header.applied_term, header.membership, header.membership_index
        )
        state.save(header, flush.slices(nullcontext()), flush.chunks)
        store.end_flush(saved=True)
        with (
            closing(state.open_snapshot(erase=Erase.ROWS_AND_BACKLOG)) as reader,
            create_owner_only_file(to) as file,
        ):
            file.writelines(reader.chunks())
            file.flush()
            sync(file.fileno())


def apply_entry(header: StateHeader, store: KeyValueStore, entry: Entry) -> StateHeader:
    """Apply ``entry`` to ``store``, and return the updated header."""
    if entry.index != store.applied_index + 1 or entry.term < header.applied_term:
        raise ValueError(f"the log has changed at entry {entry.index} while it was read")
    store.parts.apply([entry], partial(_apply, store), with_timestamp)
    header = header._replace(applied_term=entry.term)
    if entry.kind is EntryKind.MEMBERSHIP:
        header = header._replace(membership=entry.data, membership_index=entry.index)
    return header


def _apply(store: KeyValueStore, entries: Sequence[Entry]) -> list[None]:
    ((index, _, kind, data),) = entries
    if kind is EntryKind.COMMAND:
        store.apply(index, data)
        store.local.take_changes()  # Nobody subscribes here, so don't collect the messages.
    else:
        store.skip(index)
    return [None]
