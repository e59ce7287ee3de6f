"""The constants that decide how values are split into blocks. They are part of the peer protocol.

They are not tuning parameters. Nodes compare the hashes of their blocks, and a node that splits
values differently stops serving. During an upgrade, that comparison is between nodes of different
versions.

Rule: a constant may change only with a new cluster level (``kvstore/version.py``), and the old
value must stay in use in clusters below that level. ``tests/offered`` checks this by replaying a
recorded log and comparing the resulting hash.
"""

from __future__ import annotations

from typing import Final

# ---- Strings

STRING_BYTES_MAX: Final = 64 * 1024  # a longer string is split into blocks
STRING_CHUNK_BYTES: Final = 16 * 1024  # the size of each block of such a string

# ---- Collections

# Up to this size a collection is stored inline, in its key's value, and its elements stay in
# insertion order. A larger one is split into blocks.
INLINE_BYTES_MAX: Final = 4096
BLOCK_BYTES_MAX: Final = 1024
MERGED_BYTES_MAX: Final = 512  # two neighbouring blocks are merged if together they fit into this
# If the names in a block share a long prefix, the boundary of a new block would be as long, and
# each boundary is in memory twice. So a block is split only if it is BOUNDARY_RATIO_MIN times as
# long as the new boundary, or exceeds LONG_BLOCK_BYTES_MAX.
LONG_BLOCK_BYTES_MAX: Final = 16 * 1024
BOUNDARY_RATIO_MIN: Final = 8

# How full a block is made when elements arrive in order.
FILL_FACTOR: Final = 1.0
MAP_FILL_FACTOR: Final = 0.75  # leaves space for names that are inserted later

# Up to this many names or scores are changed one by one, and more are changed block by block. The
# two methods split an oversized block at different positions.
FEW_NAMES_MAX: Final = 4
FEW_SCORES_MAX: Final = 20

# ---- Lists: the numbers in the boundaries of their blocks

BOUNDARY_DIGITS: Final = 16
BOUNDARY_DIGITS_MAX: Final = 64
BOUNDARY_GAP: Final = 2**32  # the distance between neighbouring boundaries after renumbering

# ---- Streams: the field names that many entries share are written with each new entry

LAYOUTS_MAX: Final = 16
LAYOUTS_BYTES_MAX: Final = 512
