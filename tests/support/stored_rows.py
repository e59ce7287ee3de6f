"""A store's rows on a simulated disk."""

import ast
from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import NamedTuple

from kvstore.store.data.engine.dirty_rows import KeyRow, RowSlice, SessionRow, Table
from kvstore.store.state.store import LEVEL_1, ClusterLevel, Flush, KeyValueStore
from tests.raft.support.raft_servers import SimState
from tests.support.states import by_database, write_slice


class StoredRows(NamedTuple):
    """The rows that a store has flushed to a simulated disk, with its state hash and metadata."""

    last_stamp_ms: int = 0
    state_hash: int = 0
    keys: Mapping[tuple[int, bytes], KeyRow] = MappingProxyType({})
    sessions: Mapping[int, SessionRow] = MappingProxyType({})
    agreement: ClusterLevel = LEVEL_1
    revision: int = 0
    parts: Sequence[bytes] = ()

    def with_slices(self, flush: Flush, slices: Iterable[RowSlice]) -> StoredRows:
        """Return a copy of these rows with the slices of ``flush`` applied."""
        keys, sessions = dict(self.keys), dict(self.sessions)
        for part in slices:
            write_slice(part, keys if part.table == Table.KEY else sessions)
        agreed = flush.cluster_level, flush.revision
        return StoredRows(
            flush.last_stamp_ms, flush.state_hash, keys, sessions, *agreed, flush.chunks
        )

    def load(
        self, applied_index: int, program: type[KeyValueStore] = KeyValueStore
    ) -> KeyValueStore:
        """Build a store of the class ``program`` from these rows."""
        return program.load(
            applied_index,
            self.last_stamp_ms,
            by_database(self.keys),
            self.sessions.values(),
            cluster_level=self.agreement,
            revision=self.revision,
            parts=self.parts,
        )

    def encode(self) -> bytes:
        keys, sessions = dict(self.keys), [*self.sessions.values()]
        rest = tuple(self.agreement), self.revision, [*self.parts]
        return repr((self.last_stamp_ms, self.state_hash, keys, sessions, *rest)).encode()

    @classmethod
    def decode(cls, data: bytes) -> StoredRows:
        (last_stamp_ms, state_hash, keys, sessions, agreement, revision, parts) = ast.literal_eval(
            data.decode()
        )
        by_id = {row[0]: row for row in sessions}
        agreed = ClusterLevel(*agreement), revision
        return cls(last_stamp_ms, state_hash, keys, by_id, *agreed, parts)


def rows_of(state: SimState) -> StoredRows:
    """Return the rows of a simulated node's saved state, which are empty before the first save."""
    if state.content is None:
        return StoredRows()
    assert isinstance(state.content, StoredRows)
    return state.content
