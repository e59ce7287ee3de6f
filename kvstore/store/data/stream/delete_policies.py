"""The policies for deleting stream entries that consumer groups still refer to.

A group *refers* to an entry if the entry is pending in that group, or if the group has not read it
yet. The policies are those of Redis:

- KEEPREF deletes the entry, but leaves its id in the groups' pending lists.
- DELREF deletes the entry, and removes its id from the pending lists too.
- ACKED deletes the entry only if no group refers to it.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Final

from kvstore.store.data.stream.consumer_groups import all_groups
from kvstore.store.data.stream.ids import ID_MAX
from kvstore.store.data.stream.stream_state import Stream

DELETE_POLICIES: Final = frozenset((b"KEEPREF", b"DELREF", b"ACKED"))
_LOOKUPS_MAX: Final = 1024  # the most entries that are looked up in one batch


class GroupReferences:
    """Finds and removes the references of a stream's consumer groups to its entries."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self._groups = all_groups(stream)
        # All groups have read the entries up to this id.
        self._read_id = min((group.last_id for group in self._groups), default=ID_MAX)

    def referenced_among(self, entry_ids: Sequence[int]) -> set[int]:
        """Return those of the ids that some group has not read or not acknowledged yet."""
        pending = {each.id for group in self._groups for each in group.find_all_pending(entry_ids)}
        return pending.union(entry_id for entry_id in entry_ids if entry_id > self._read_id)

    def acknowledged(self, last_id: int, limit: int | None) -> Iterator[int]:
        """Yield the ids up to ``last_id`` that all groups have read and acknowledged, oldest first.

        Only the first ``limit`` entries of the stream are examined.
        """
        entries = islice(self._stream.entries.between(0, min(last_id, self._read_id)), limit)
        size = 1
        while entry_ids := [entry_id for entry_id, _ in islice(entries, size)]:
            referenced = self.referenced_among(entry_ids)
            yield from (entry_id for entry_id in entry_ids if entry_id not in referenced)
            size = min(2 * size, _LOOKUPS_MAX)

    def remove(self, entry_ids: Iterable[int]) -> int:
        """Acknowledge these ids in all groups. Returns how many pending entries that removed."""
        entry_ids = [*entry_ids]
        return sum(group.acknowledge(entry_ids) for group in self._groups)
