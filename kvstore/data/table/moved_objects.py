"""Copies of objects at new addresses, for ``kvstore/memory/defragmenter.py``.

To *move* an object is to replace it with such a copy. Each step of defragmentation moves some
objects, and returns the *originals* that are in Python's own arenas. The defragmenter decides when
to free those.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

# The longest ``bytes`` that Python keeps in its arenas. Longer ones are in the C library's heap.
ARENA_BYTES_MAX: Final = 479
# Objects of this size or more are not moved. Deleting one frees mostly whole pages, which the C
# library can return to the system without defragmentation.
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
