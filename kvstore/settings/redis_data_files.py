"""Locates Redis' data files, and the node's own data, for a node that is configured like a Redis.

Several Redis servers may share a ``dir`` if their ``dbfilename`` differs, but each node needs a
data directory of its own. The code calls that directory a *store*. It is chosen like this:

- A node whose ``dbfilename`` is dump.rdb uses ``DIR`` itself, unless a node with another
  ``dbfilename`` already has its data there. That other node then keeps ``DIR``.
- Any other node uses ``DIR/kv-stores/NAME.d/``. If this directory exists, it is always used.

Each data directory records its node's ``dbfilename`` setting, in a file that is also called
``dbfilename``. A directory without that file belongs to the first node that starts on it.

To change a node's ``dbfilename`` and keep its data, stop the node, delete that file, and start the
node with the new name. If the data directory is in ``kv-stores``, rename the directory too.
"""

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raft.storage.wal_format import IDENTITY_NAME

DUMP_NAME: Final = "dump.rdb"
OWNER_FILE: Final = "dbfilename"
KEEPS_DUMP_FILE: Final = "keeps-dump"
_STORES: Final = "kv-stores"


@dataclass(frozen=True, slots=True)
class RedisDataFiles:
    """The directives about Redis' data files, under Redis' names."""

    dir: Path  # the directory in which Redis would look for its files
    # Where SAVE writes its RDB file. Normally this is ``dir``. If ``dir`` is not set and several
    # nodes might share the working directory, it is the node's data directory.
    save_dir: Path
    # The configured data directory. Nodes with different ``dbfilename`` may share this setting. One
    # node then uses the directory itself, and the others each get a subdirectory
    # (``separate_store``).
    data_dir: Path
    dbfilename: str = DUMP_NAME
    appendonly: bool = False
    appenddirname: str = "appendonlydir"
    appendfilename: str = "appendonly.aof"
    aof_load_truncated: bool = True
    has_save_directive: bool = False  # whether any ``save`` line was given, even ``save ""``
    # A node deletes its store only for directives without a typo, so these two count invalid ones.
    has_empty_save: bool = False  # whether the last ``save`` line is ``save ""``
    may_want_aof: bool = False  # whether the last ``appendonly`` line says anything but "no"

    @property
    def saved_dump(self) -> Path:
        return self.save_dir / self.dbfilename

    @property
    def manifest(self) -> Path:
        """The file that lists the append-only files, from Redis 7 on."""
        return self.dir / self.appenddirname / f"{self.appendfilename}.manifest"

    @property
    def separate_store(self) -> Path:
        return self.data_dir / _STORES / f"{self.dbfilename}.d"

    def stores_of_other_names(self) -> list[Path]:
        """Return the data directories under ``data_dir`` that other nodes own.

        Those are nodes that share this ``dir``, but have a different ``dbfilename``.
        """
        stores = self.data_dir, *sorted((self.data_dir / _STORES).glob("*.d"))
        return [each for each in stores if _owner(each) not in (None, self.dbfilename)]

    def choose_store(self, *, may_be_shared: bool) -> Path:
        """Return the directory for this node's data: ``data_dir``, or a subdirectory of it.

        The subdirectory is used in two cases:

        - It exists already.
        - ``data_dir`` belongs to another ``dbfilename``, and ``may_be_shared`` is True. A
          ``data_dir`` that no node has used yet belongs to dump.rdb.
        """
        if os.path.isdir(self.separate_store):
            return self.separate_store
        is_in_use = os.path.exists(self.data_dir / IDENTITY_NAME)
        owner = _owner(self.data_dir) or (self.dbfilename if is_in_use else DUMP_NAME)
        is_foreign = may_be_shared and owner != self.dbfilename
        return self.separate_store if is_foreign else self.data_dir


def saves_in_data_dir(store: Path) -> bool:
    """Return whether SAVE writes into the data directory ``store`` when no ``dir`` is set.

    Normally SAVE then writes into the working directory, as Redis does. The exceptions are data
    directories that record no ``dbfilename``, and those created without a Redis configuration.
    """
    is_unclaimed = os.path.exists(store / IDENTITY_NAME) and _owner(store) is None
    return is_unclaimed or os.path.exists(store / KEEPS_DUMP_FILE)


def _owner(store: Path) -> str | None:
    """Return the ``dbfilename`` that a data directory belongs to, or None if it records none."""
    try:
        return os.fsdecode((store / OWNER_FILE).read_bytes())
    except OSError:
        return None
