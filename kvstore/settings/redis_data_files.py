"""Where a Redis with the same directives has its data files, and where the node keeps its store.

Redis servers may share a ``dir`` if their ``dbfilename`` differs, so each name has its own store:

    DIR/                      the store for dump.rdb, or the one that was there first
    DIR/kv-stores/NAME.d/     the store for any other name. If it exists, it is used

The file ``dbfilename`` in a store says whose it is. Stores of 0.9.0 and earlier lack it, and belong
to the first configuration that starts on them.

To give a store to another name, stop its node, delete the store's file ``dbfilename``, and start the
node with the new name. A store in ``kv-stores`` also needs its directory renamed.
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

    dir: Path  # in which Redis would look for them
    save_dir: Path  # SAVE writes here. It is ``dir``, unless several nodes may share that
    data_dir: Path  # as configured: the store is there, or in ``separate_store``
    dbfilename: str = DUMP_NAME
    appendonly: bool = False
    appenddirname: str = "appendonlydir"
    appendfilename: str = "appendonly.aof"
    aof_load_truncated: bool = True
    has_save_directive: bool = False  # even an empty one

    @property
    def saved_dump(self) -> Path:
        return self.save_dir / self.dbfilename

    @property
    def separate_store(self) -> Path:
        return self.data_dir / _STORES / f"{self.dbfilename}.d"

    def stores_of_other_names(self) -> list[Path]:
        """The stores in this directory that belong to another ``dbfilename``."""
        stores = self.data_dir, *sorted((self.data_dir / _STORES).glob("*.d"))
        return [each for each in stores if _owner(each) not in (None, self.dbfilename)]

    def choose_store(self, *, may_be_shared: bool) -> Path:
        """The node's data directory. Only one that ``may_be_shared`` depends on ``dbfilename``."""
        if os.path.isdir(self.separate_store):
            return self.separate_store
        is_in_use = os.path.exists(self.data_dir / IDENTITY_NAME)
        owner = _owner(self.data_dir) or (self.dbfilename if is_in_use else DUMP_NAME)
        is_foreign = may_be_shared and owner != self.dbfilename
        return self.separate_store if is_foreign else self.data_dir


def saves_in_data_dir(store: Path) -> bool:
    """Whether a store is from 0.9.0 or earlier, which saved in it even without a ``dir``."""
    is_unclaimed = os.path.exists(store / IDENTITY_NAME) and _owner(store) is None
    return is_unclaimed or os.path.exists(store / KEEPS_DUMP_FILE)


def _owner(store: Path) -> str | None:
    """The ``dbfilename`` that a store is for, if it says so."""
    try:
        return os.fsdecode((store / OWNER_FILE).read_bytes())
    except OSError:
        return None
