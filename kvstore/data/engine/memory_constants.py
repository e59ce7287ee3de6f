"""The constants by which memory is counted, calibrated against the resident memory.

Rule: none of them changes, except with a new level (``kvstore/version.py``). From level 9 on they
decide whether a logged command is refused (``kvstore/data/engine/memory_guard.py``), so nodes with
different ones would diverge.
"""

from __future__ import annotations

from typing import Final, NamedTuple


class KeyOverheads(NamedTuple):
    """What a key takes beside the bytes of its name and value."""

    key_bytes: int
    text_bytes: int  # more for a value that is a ``str``
    expiry_bytes: int  # more for an expiry, and again for a hash with field expiries


# Two bytes objects, the record's header, and its share of a dict: see ``kvstore/data/table/``.
KEY_OVERHEADS: Final = KeyOverheads(key_bytes=140, text_bytes=0, expiry_bytes=30)
# Below COMPACT_KEYS_LEVEL a member may have three dicts and a heap, and the data must fit there too.
LEGACY_KEY_OVERHEADS: Final = KeyOverheads(key_bytes=240, text_bytes=40, expiry_bytes=165)
BLOCK_OVERHEAD_BYTES: Final = 220  # beside its bytes

# While a command works on elements, each is an object in lists and dicts, and while it builds a
# collection their bytes are there several times. A member of a sorted set counts as two elements.
READ_ELEMENT_BYTES: Final = 150
BUILD_ELEMENT_BYTES: Final = 180
BUILD_COPIES: Final = 3
# A command that needs no more than this is never refused, like a SET of that size.
SMALL_KEPT_BYTES_MAX: Final = 1024
SMALL_TEMPORARY_BYTES_MAX: Final = 1 << 20
