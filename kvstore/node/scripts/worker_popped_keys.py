"""Tells the script worker which commands to log although they changed nothing in its copy.

A blocking pop may have emptied a key, and its element may still be put back. A script's DEL or
EXPIRE then finds no key, but must reach the store, where it concerns that element
(``kvstore/store/data/engine/popped_keys.py``). Other commands that change nothing stay out of the log.

The worker knows only the names of such keys, and not their databases. A command that is logged
needlessly does no harm, because it advances the revision neither here nor in the store.
"""

from collections.abc import Iterable

from kvstore.store.data.engine.execution_context import ExecutionContext, ExpiryTime
from kvstore.store.data.engine.expire_options import ExpireOptions
from kvstore.store.data.engine.popped_keys import PoppedKeys


class WorkerPoppedKeys(PoppedKeys):
    """A copy of the store's ``PoppedKeys.names``, which notes whether a command concerns them."""

    def __init__(self) -> None:
        super().__init__()
        self.is_affected = False  # set by a command that must be logged, and reset by the caller
        self._new_names: list[bytes] = []  # the names that this batch's scripts have added

    # ---- Between batches ----

    def discard_changes(self) -> None:
        self.is_affected = False
        while self._new_names:
            del self.names[self._new_names.pop()]

    def load_names(self, toggled: Iterable[bytes]) -> None:
        """Remove those of the names that are known, and add the others."""
        for key in toggled:
            if self.names.pop(key, None) is None:
                self.names[key] = {}

    # ---- What commands do to a key ----

    def discard(self, database: int, key: bytes) -> None:
        self.is_affected |= key in self.names

    def flush(self, database: int | None) -> None:
        self.is_affected |= bool(self.names)

    def set_expiry(
        self,
        context: ExecutionContext,
        database: int,
        key: bytes,
        expires_at: ExpiryTime | None,
        options: ExpireOptions | None = None,
    ) -> None:
        self.is_affected |= key in self.names

    def move(self, database: int, key: bytes, new_database: int, new_key: bytes) -> None:
        if key in self.names and new_key not in self.names:
            self.names[new_key] = {}
            self._new_names.append(new_key)

    def swap(self, one: int, other: int) -> None:
        self.is_affected |= bool(self.names)
