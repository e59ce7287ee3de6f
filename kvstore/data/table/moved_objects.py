"""Copies of objects at new addresses, for ``kvstore/memory/defragmenter.py``.

A step of defragmentation replaces objects by such copies, and returns the originals that are in
Python's own arenas.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

# The longest ``bytes`` that Python keeps in its arenas. Longer ones are in the C library's heap.
ARENA_BYTES_MAX: Final = 479
# From this size on, the hole of a deleted neighbor is mostly whole pages, which a trim frees.
_UNMOVED_BYTES_MIN: Final = 16 * 1024

Originals = tuple[object, ...]


def move_bytes(data: bytes) -> bytes:
    """An equal object in new memory."""
    return b"".join((data, b"")) if len(data) < _UNMOVED_BYTES_MIN else data


def move_int(number: int) -> int:
    """An equal object in new memory, unless Python shares it."""
    return number + 0


def in_arenas(values: Iterable[bytes]) -> list[bytes]:
    return [each for each in values if len(each) <= ARENA_BYTES_MAX]
