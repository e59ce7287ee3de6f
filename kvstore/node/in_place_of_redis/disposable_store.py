"""The store of a node that was told to keep nothing, by ``save ""`` with ``appendonly no``.

Such a node still writes its log and its state while it runs. It deletes them at its stop, or after
a crash at its next start. That start is then a first one, which loads a dump if there is one.

Rule 1: only a store that is marked as *disposable* is deleted. The mark names the member, so it
never applies to a store that was created without it. It also names the run, by the time of the
lock file, so it no longer applies once an older release has opened the store.

Rule 2: the mark is removed before another node joins.

Rule 3: the next store has the same cluster id, because clients never move to another cluster.

``kv_store_server.py`` calls this on the thread ``main``. The reasons are in docs/adr/0060.
"""

import fcntl
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvstore.settings.config import Settings
from raft.core.membership import Identity
from raft.storage.disk import sync_directory, write_atomically
from raft.storage.wal_format import IDENTITY_NAME, decode_identity

_MARK: Final = "disposable"  # The file has the cluster id, the member id and the run.
# The identity comes last, so that the next start finishes a deletion that was interrupted.
_STORE_FILES: Final = (
    *(f"state.db{suffix}" for suffix in ("", "-wal", "-shm", "-journal", ".quiet")),
    *(f"log-{'[0-9a-f]' * 8}-*", "erasure", "redis-files.json"),
    *("loaded-from-redis", "loaded-from-valkey"),
    IDENTITY_NAME,
)


def keeps_nothing(settings: Settings) -> bool:
    """Whether these are the settings of a single Redis that writes no file by itself."""
    files = settings.redis_files
    is_off = files.has_empty_save and not (settings.save_points or files.may_want_aof)
    wants_data = settings.backup_every_s or settings.restore_from is not None
    return settings.redis.is_single_node and is_off and not (settings.in_memory or wants_data)


def _read_mark(directory: Path) -> list[str]:
    with suppress(FileNotFoundError):
        return (directory / _MARK).read_text(encoding="ascii").split()
    return []


def _identify_run(directory: Path) -> str:
    return str((directory / "lock").stat().st_mtime_ns)


def is_disposable(settings: Settings) -> bool:
    """Whether the node's present store is deleted at its stop. Raises DataDirError or OSError."""
    path = settings.data_dir / IDENTITY_NAME
    if not (keeps_nothing(settings) and (mark := _read_mark(settings.data_dir)) and path.exists()):
        return False
    member_id = decode_identity(path, path.read_bytes()).member_id
    return mark[1:] == [member_id, _identify_run(settings.data_dir)]


def is_persistent(settings: Settings) -> bool:
    """Whether this node's writes survive its restart. Raises DataDirError or OSError."""
    return not (settings.in_memory or is_disposable(settings))


def find_last_cluster_id(settings: Settings) -> str:
    """Return the cluster id of the store that was last deleted here, or ""."""
    return next(iter(_read_mark(settings.data_dir)), "") if keeps_nothing(settings) else ""


def mark_disposable(settings: Settings, identity: Identity) -> None:
    text = f"{identity.cluster_id} {identity.member_id} {_identify_run(settings.data_dir)}\n"
    write_atomically(settings.data_dir / _MARK, text.encode())


def keep_store(directory: Path) -> None:
    """Remove the mark, if there is one. Raises OSError."""
    with suppress(FileNotFoundError):
        (directory / _MARK).unlink()
        sync_directory(directory)


def delete_if_disposable(settings: Settings) -> None:
    """Delete a disposable store, unless a node has it open. Raises DataDirError or OSError."""
    directory = settings.data_dir
    if not keeps_nothing(settings):
        return
    with suppress(FileNotFoundError, BlockingIOError), (directory / "lock").open("rb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if is_disposable(settings):
            for pattern in _STORE_FILES:
                for path in [*directory.glob(pattern)]:
                    path.unlink()
            sync_directory(directory)
