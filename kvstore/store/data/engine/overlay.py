"""``Overlay``: a copy-on-write view of a store's databases, on which writes can be tried out.

The overlay counts memory exactly as the store would, so a trial run shows whether a transaction
fits under the memory limit. A key is copied when a command first uses it. For a large value only
the index of its blocks is copied, because the blocks are immutable and can be shared.

Iterating over an overlay yields only the keys that it has copied, so commands such as KEYS can't
run on it. The caller holds the store lock for as long as the overlay is in use.
"""

from copy import copy

from kvstore.store.data.engine.blocks import Blocks
from kvstore.store.data.engine.databases import Databases
from kvstore.store.data.engine.execution_context import ExecutionContext, ExpiryTime
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.local_key_state import LocalKeyState
from kvstore.store.data.engine.value_types import Value, unpack


class Overlay:
    """A scratch copy of a store's databases, for a dry run of writes. ``close`` frees it."""

    def __init__(self, base: Keyspace) -> None:
        """Overlay all databases of the store that ``base`` belongs to."""
        self._base = base.databases
        self.context = copy(base.context)
        self.context.events, self.context.local = None, LocalKeyState()
        self.blocks = base.blocks.overlay()
        self.databases: Databases[Keyspace] = Databases(self._new_database)
        self.databases.count = base.databases.count
        # The overlay creates its databases on first use, but FLUSHALL and ``data_bytes`` visit only
        # existing ones. So create a counterpart of each of the store's databases now.
        for keys in base.databases:
            self.databases[keys.number]

    def _new_database(self, number: int) -> Keyspace:
        return _OverlayKeyspace(self._base[number], self.context, self.databases, self.blocks)

    def close(self) -> None:
        self.databases.clear()


class _OverlayKeyspace(Keyspace):
    """A scratch copy of one database. It copies each key from the real database on first use."""

    def __init__(
        self,
        base: Keyspace,
        context: ExecutionContext,
        databases: Databases[Keyspace],
        blocks: Blocks,
    ) -> None:
        super().__init__(context, base.number, databases, blocks)
        self.overheads, self.memory_bytes = base.overheads, base.memory_bytes
        self._inline_bytes_max, self._record_hash = base._inline_bytes_max, base._record_hash
        # The store's database, from which this overlay copies keys on first use. FLUSHDB on the
        # overlay sets this to None, so that the flushed keys are not copied again.
        self._base: Keyspace | None = base
        # The keys that were already looked up in the real database, whether or not they existed.
        self._copied: set[bytes] = set()

    def _copy_on_first_use(self, key: bytes) -> None:
        if self._base is None or key in self._copied:
            return
        self._copied.add(key)
        if (row := self._base.row(key)) is not None:
            self._store_row(*row)
            if isinstance(value := row[3], str):
                self.blocks.add_copies(self._base.blocks, unpack(value))

    def get(self, key: bytes) -> Value | None:
        self._copy_on_first_use(key)
        return super().get(key)

    def put(
        self,
        key: bytes,
        value: Value,
        expires_at: ExpiryTime | None = None,
        event: str = "set",
        keeps_blocks: bool = False,
        keeps_version: bool = False,
    ) -> None:
        self._copy_on_first_use(key)
        super().put(key, value, expires_at, event, keeps_blocks, keeps_version)

    def clear(self) -> None:
        if (base := self._base) is not None:
            for key in base._table.keys_with_blocks.keys() - self._copied:
                parts = unpack(str(base.peek(key)))
                self.blocks.memory_bytes -= sum(map(base.blocks.size_bytes, parts))
        self._base = None
        super().clear()

    def swap(self, other: Keyspace) -> None:
        assert isinstance(other, _OverlayKeyspace)
        super().swap(other)
        self._base, other._base = other._base, self._base
        self._copied, other._copied = other._copied, self._copied
