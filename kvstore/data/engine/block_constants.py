"""The constants that decide how large values are split into blocks. All nodes must agree on them.

They are not tuning parameters. Nodes compare the hashes of their blocks, and a node that splits
values differently stops serving. During an upgrade, that comparison is between nodes of different
releases.

Rule: a constant may change only with a new cluster level, the feature version that a cluster moves
to once all its members support it (``kvstore/version.py``). The old value must stay in use in
clusters below that level. ``tests/compatibility/releases`` checks this by replaying a recorded log and comparing
the resulting hash.
"""

from __future__ import annotations

from typing import Final

# ---- Strings

STRING_BYTES_MAX: Final = 64 * 1024  # a longer string is split into blocks
STRING_CHUNK_BYTES: Final = 16 * 1024  # the size of the blocks into which a long string is split

# ---- Collections

# Up to this size a collection is stored inline, in its key's value, and its elements stay in
# insertion order. A larger one is split into blocks.
INLINE_BYTES_MAX: Final = 4096
BLOCK_BYTES_MAX: Final = 1024
# Two neighbouring blocks are merged if their combined size is at most this.
MERGED_BYTES_MAX: Final = 512
# Each block of a map has a *boundary*, the shortest prefix that separates its names from those of
# the previous block. If names share a long prefix, boundaries are long too, and each is in memory
# twice. So an oversized block is split only if it is BOUNDARY_RATIO_MIN times as long as the new
# boundary would be, or if it exceeds LONG_BLOCK_BYTES_MAX.
LONG_BLOCK_BYTES_MAX: Final = 16 * 1024
BOUNDARY_RATIO_MIN: Final = 8

# When elements are appended in order, a block is filled to this fraction of BLOCK_BYTES_MAX before
# the next block begins.
FILL_FACTOR: Final = 1.0
# The blocks of a map are filled less, to leave space for names that are inserted later.
MAP_FILL_FACTOR: Final = 0.75

# A command that changes at most this many names of a map, or scores of a sorted set, changes them
# one by one. A larger command rewrites each affected block once. The two methods split blocks at
# different positions, so all nodes must choose the same method.
FEW_NAMES_MAX: Final = 4
FEW_SCORES_MAX: Final = 20

# ---- Lists: the numbers in the boundaries of their blocks

BOUNDARY_DIGITS: Final = 16
BOUNDARY_DIGITS_MAX: Final = 64
# A list's blocks are ordered by a number at the start of each. When the blocks are renumbered,
# their numbers are this far apart, which leaves room for insertions.
BOUNDARY_GAP: Final = 2**32

# ---- Streams: limits on the lists of field names that a stream's entries share

LAYOUTS_MAX: Final = 16
LAYOUTS_BYTES_MAX: Final = 512
