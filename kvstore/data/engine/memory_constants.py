"""The constants by which memory is counted, calibrated against the resident memory.

Rule: a constant may change only with a new cluster level (``kvstore/version.py``). From level 9 on
they decide whether a logged command is refused (``kvstore/data/engine/memory_guard.py``), so nodes
with different constants would diverge.
"""

from __future__ import annotations

from typing import Final, NamedTuple


class KeyOverheads(NamedTuple):
    """The memory that a key takes in addition to the bytes of its name and value."""

    key_bytes: int
    text_bytes: int  # added for a packed value: a collection, or a string in blocks
    expiry_bytes: int  # added for an expiry, and once more for a hash with field expiries


# A key costs two bytes objects, a record header, and a dict slot: see ``kvstore/data/table/``.
KEY_OVERHEADS: Final = KeyOverheads(key_bytes=140, text_bytes=0, expiry_bytes=30)
# Below COMPACT_KEYS_LEVEL, an older member may keep each key in three dicts and a heap. The data
# must fit into that member's memory too.
LEGACY_KEY_OVERHEADS: Final = KeyOverheads(key_bytes=240, text_bytes=40, expiry_bytes=165)
BLOCK_OVERHEAD_BYTES: Final = 220  # the memory of a block in addition to its content

# The temporary memory per element while a command reads or builds a collection, when each element
# is a Python object in lists and dicts. Building also holds BUILD_COPIES copies of the elements'
# bytes. A member of a sorted set counts as two elements.
READ_ELEMENT_BYTES: Final = 150
BUILD_ELEMENT_BYTES: Final = 180
BUILD_COPIES: Final = 3
# A command that needs no more than this skips the memory check, as a SET of that size does.
SMALL_KEPT_BYTES_MAX: Final = 1024
SMALL_TEMPORARY_BYTES_MAX: Final = 1 << 20
