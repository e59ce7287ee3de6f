"""Helpers that reallocate objects, for ``kvstore/node/memory/defragmenter.py``.

Python allocates small objects from *arenas* of 1 MiB, and can release an arena only when it is
empty. To *move* an object is to replace it with an equal copy at a new address. The replaced object
is the *original*. Code that moves objects hands the originals that lie in arenas to the
defragmenter. The defragmenter decides when to free them, which influences where Python puts the
next copies.
"""

from collections.abc import Iterable
from typing import Final

# The longest ``bytes`` that Python's small-object allocator handles. Longer ones come from malloc.
ARENA_BYTES_MAX: Final = 479
# Defragmentation leaves objects of this size or more where they are. Deleting such an object frees
# mostly whole pages, which malloc can return to the system anyway.
_UNMOVED_BYTES_MIN: Final = 16 * 1024

Originals = tuple[object, ...]


def move_bytes(data: bytes) -> bytes:
    """Return a copy of ``data`` in newly allocated memory. Large data is returned as it is."""
    return b"".join((data, b"")) if len(data) < _UNMOVED_BYTES_MIN else data


def move_int(number: int) -> int:
    """Return a copy of ``number`` in newly allocated memory, unless it is a cached small int."""
    return number + 0


def in_arenas(values: Iterable[bytes]) -> list[bytes]:
    return [each for each in values if len(each) <= ARENA_BYTES_MAX]
