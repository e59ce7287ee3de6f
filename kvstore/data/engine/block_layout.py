"""The numbers that decide how values are cut into blocks. They are part of the protocol between nodes.

They look like tuning, and are not: nodes compare the hashes of their blocks, and one that cuts
differently stops serving. During an upgrade, nodes of two versions compare theirs.

Rule: none of them changes, except with a new level (``kvstore/version.py``). Then the former number
stays for clusters that have not reached it. ``tests/offered`` has a recorded log, and knows the hash.
"""

from __future__ import annotations

from typing import Final

# ---- Strings

STRING_BYTES_MAX: Final = 64 * 1024  # of a string that is kept whole
PIECE_BYTES: Final = 16 * 1024  # of a longer one

# ---- Collections

# A collection is kept whole up to this size. Then the elements stay in the order in which they came.
WHOLE_BYTES_MAX: Final = 4096
BLOCK_BYTES_MAX: Final = 1024
MERGED_BYTES_MAX: Final = 512  # of two neighbours that become one
# A block whose elements have long names in common may have so many bytes. Each boundary is such a name,
# and stands in memory twice. So it has to serve BYTES_SERVED times as many bytes.
LONG_BLOCK_BYTES_MAX: Final = 16 * 1024
BYTES_SERVED: Final = 8

# The share of a block that is filled when elements come in order.
FILL_FACTOR: Final = 1.0
MAP_FILL_FACTOR: Final = 0.75  # names that come later, and belong between others, find room

# Up to so many are changed one after the other, and more of them block by block. A block that gets too
# long is then divided in another way.
NAMES_ALONE_MAX: Final = 4
SCORES_ALONE_MAX: Final = 20

# ---- Lists: the numbers in the boundaries of their blocks

DIGITS: Final = 16
DIGITS_MAX: Final = 64
ROOM: Final = 2**32  # between the numbers of two blocks, when all get new ones

# ---- Streams: the field names that many entries share are written with each new entry

LAYOUTS_MAX: Final = 16
LAYOUTS_BYTES_MAX: Final = 512
