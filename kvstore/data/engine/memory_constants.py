"""The constants by which memory is counted, calibrated against the resident memory.

Rule: none of them changes, except with a new level (``kvstore/version.py``). From level 9 on they
decide whether a logged command is refused (``kvstore/data/engine/memory_guard.py``), so nodes with
different ones would diverge.
"""

from __future__ import annotations

from typing import Final

# What a key takes beside the bytes of key and value: two bytes objects, an int, and its share of two
# dicts, which are between half and three quarters full.
RECORD_OVERHEAD_BYTES: Final = 240
TEXT_OVERHEAD_BYTES: Final = 40  # of a str over bytes of the same length
EXPIRY_OVERHEAD_BYTES: Final = 165  # an int, its share of a third dict, and a tuple in the heap
BLOCK_OVERHEAD_BYTES: Final = 220  # beside its bytes

# While a command works on elements, each is an object in lists and dicts, and while it builds a
# collection their bytes are there several times. A member of a sorted set counts as two elements.
READ_ELEMENT_BYTES: Final = 150
BUILD_ELEMENT_BYTES: Final = 180
BUILD_COPIES: Final = 3
# A command that needs no more than this is never refused, like a SET of that size.
SMALL_KEPT_BYTES_MAX: Final = 1024
SMALL_TEMPORARY_BYTES_MAX: Final = 1 << 20
