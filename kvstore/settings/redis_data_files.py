"""Locates Redis' data files, and the node's own data, for a node that is configured like a Redis.

Several Redis servers may share a ``dir`` if their ``dbfilename`` differs. So each ``dbfilename``
gets its own *store*, which is a node's data directory:

    DIR/                      the store for dump.rdb, or whichever store was there first
    DIR/kv-stores/NAME.d/     the store for any other name. If it exists, it is always used

A file called ``dbfilename`` in each store records the name that the store belongs to. Stores of
0.9.0 and earlier lack that file, and belong to the first configuration that starts on them.

To give a store to another name, stop its node, delete the store's file ``dbfilename``, and start
the node with the new name. A store in ``kv-stores`` also needs its directory renamed.
"""

from __future__ import annotations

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
    save_dir: Path  # where SAVE writes: ``dir``, unless several nodes may share it
    # The data directory as configured. The node's data is either there or in ``separate_store``.
    data_dir: Path
    dbfilename: str = DUMP_NAME
    appendonly: bool = False
    appenddirname: str = "appendonlydir"
    appendfilename: str = "appendonly.aof"
    aof_load_truncated: bool = True
    has_save_directive: bool = False  # true even for ``save ""``

    @property
    def saved_dump(self) -> Path:
        return self.save_dir / self.dbfilename

    @property
    def separate_store(self) -> Path:
        return self.data_dir / _STORES / f"{self.dbfilename}.d"

    def stores_of_other_names(self) -> list[Path]:
        """Return the data directories under ``data_dir`` that belong to another ``dbfilename``."""
        stores = self.data_dir, *sorted((self.data_dir / _STORES).glob("*.d"))
        return [each for each in stores if _owner(each) not in (None, self.dbfilename)]

    def choose_store(self, *, may_be_shared: bool) -> Path:
        """Return the node's data directory: ``data_dir``, or a separate one for ``dbfilename``.

        The separate one is used if it exists, or if ``may_be_shared`` is set and ``data_dir``
        belongs to another ``dbfilename``.
        """
        if os.path.isdir(self.separate_store):
            return self.separate_store
        is_in_use = os.path.exists(self.data_dir / IDENTITY_NAME)
        owner = _owner(self.data_dir) or (self.dbfilename if is_in_use else DUMP_NAME)
        is_foreign = may_be_shared and owner != self.dbfilename
        return self.separate_store if is_foreign else self.data_dir


def saves_in_data_dir(store: Path) -> bool:
    """Return whether SAVE writes into this data directory even if no ``dir`` is set.

    That holds for directories created by 0.9.0 or earlier.
    """
    is_unclaimed = os.path.exists(store / IDENTITY_NAME) and _owner(store) is None
    return is_unclaimed or os.path.exists(store / KEEPS_DUMP_FILE)


def _owner(store: Path) -> str | None:
    """Return the ``dbfilename`` that a data directory belongs to, or None if it records none."""
    try:
        return os.fsdecode((store / OWNER_FILE).read_bytes())
    except OSError:
        return None
