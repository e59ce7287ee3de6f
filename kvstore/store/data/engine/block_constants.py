"""The constants that decide how large values are split into blocks. All nodes must agree on them.

They are not tuning parameters. Nodes compare the hashes of their blocks, and a node that splits
values differently stops serving. During an upgrade, that comparison is between nodes of different
releases.

Rule: a constant may change only with a new cluster level, the feature version that a cluster moves
to once all its members support it (``kvstore/version.py``). The old value must stay in use in
clusters below that level. ``tests/compatibility/releases`` checks this by replaying a recorded log and comparing
the resulting hash.
"""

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
# Each block of a large map, such as a hash or set, has a *boundary*: the shortest prefix that
# separates its fields from those of the previous block. A boundary is stored both in the block and
# in the index of blocks.
#
# If fields share a long prefix, boundaries are long, and small blocks would waste memory. So an
# oversized block is split only if its size is at least BOUNDARY_RATIO_MIN times that of the new
# boundary, or is above LONG_BLOCK_BYTES_MAX.
LONG_BLOCK_BYTES_MAX: Final = 16 * 1024
BOUNDARY_RATIO_MIN: Final = 8

# When elements are appended in order, a block is filled to this fraction of BLOCK_BYTES_MAX before
# the next block begins.
FILL_FACTOR: Final = 1.0
# Hashes, sets and other maps use this lower fill factor instead of FILL_FACTOR. That leaves room in
# each block for later inserts.
MAP_FILL_FACTOR: Final = 0.75

# A command that changes at most FEW_NAMES_MAX fields or members, or FEW_SCORES_MAX scores, changes
# them one by one. A larger command rewrites each affected block once.
#
# These limits must be the same on all nodes. The two methods split blocks at different positions,
# and all nodes must have identical blocks.
FEW_NAMES_MAX: Final = 4
FEW_SCORES_MAX: Final = 20

# ---- Lists: the numbers in the boundaries of their blocks

BOUNDARY_DIGITS: Final = 16
BOUNDARY_DIGITS_MAX: Final = 64
# Each block of a list starts with a number, and these numbers define the order of the blocks. When
# all blocks are renumbered, their numbers are this far apart, so that blocks can be inserted
# between them.
BOUNDARY_GAP: Final = 2**32

# ---- Streams: limits on the lists of field names that a stream's entries share

LAYOUTS_MAX: Final = 16
LAYOUTS_BYTES_MAX: Final = 512
