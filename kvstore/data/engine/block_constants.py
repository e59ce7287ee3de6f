"""The constants that decide how values are split into blocks. They are part of the peer protocol.

They look like tuning, and are not: nodes compare the hashes of their blocks, and one that splits
differently stops serving. During an upgrade, nodes of two versions compare theirs.

Rule: none of them changes, except with a new level (``kvstore/version.py``). Then the former number
stays for clusters that have not reached it. ``tests/compatibility/releases`` has a recorded log, and knows the
hash.
"""

from __future__ import annotations

from typing import Final

# ---- Strings

STRING_BYTES_MAX: Final = 64 * 1024  # of an inline string
STRING_CHUNK_BYTES: Final = 16 * 1024  # of a longer one

# ---- Collections

# A collection is inline up to this size. Its elements then stay in insertion order.
INLINE_BYTES_MAX: Final = 4096
BLOCK_BYTES_MAX: Final = 1024
MERGED_BYTES_MAX: Final = 512  # of two neighbours that become one
# A block whose names share long prefixes may grow to this size. Each boundary is such a prefix, and
# is in memory twice. So a block must be BOUNDARY_RATIO_MIN times as long as its boundary.
LONG_BLOCK_BYTES_MAX: Final = 16 * 1024
BOUNDARY_RATIO_MIN: Final = 8

# The share of a block that is filled when elements come in order.
FILL_FACTOR: Final = 1.0
MAP_FILL_FACTOR: Final = 0.75  # leaves space for names that are inserted later

# Up to this many are changed one by one, and more block by block, which splits an oversized block
# differently.
FEW_NAMES_MAX: Final = 4
FEW_SCORES_MAX: Final = 20

# ---- Lists: the numbers in the boundaries of their blocks

BOUNDARY_DIGITS: Final = 16
BOUNDARY_DIGITS_MAX: Final = 64
BOUNDARY_GAP: Final = 2**32  # between two boundaries after renumbering

# ---- Streams: the field names that many entries share are written with each new entry

LAYOUTS_MAX: Final = 16
LAYOUTS_BYTES_MAX: Final = 512
