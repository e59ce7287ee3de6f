"""The constants for estimating the data's memory. They are calibrated against real memory use.

Rule: all nodes must use the same constants, or they would diverge. Each node uses the estimate to
decide whether a command in the log fails for lack of memory
(``kvstore/store/data/engine/memory_guard.py``, from cluster level 9 on).

So a constant may change only with a new cluster level, the feature version that all members switch
to together (``kvstore/version.py``).
"""

from typing import Final, NamedTuple


class KeyOverheads(NamedTuple):
    """The memory that a key takes in addition to the bytes of its name and value."""

    key_bytes: int
    # Extra overhead for a value that is encoded as text (a ``str``): a collection or a very long
    # string.
    text_bytes: int
    # Extra overhead for a key with an expiry. It is also added for a hash with expiring fields.
    expiry_bytes: int


# Besides its data, each key needs two ``bytes`` objects, a version number and a dict slot. See
# ``kvstore/store/data/table/``.
KEY_OVERHEADS: Final = KeyOverheads(key_bytes=140, text_bytes=0, expiry_bytes=30)
# A store below level 9 (COMPACT_KEYS_LEVEL) counts with these higher overheads.
LEGACY_KEY_OVERHEADS: Final = KeyOverheads(key_bytes=240, text_bytes=40, expiry_bytes=165)
BLOCK_OVERHEAD_BYTES: Final = 220  # the memory of a block in addition to its content

# The temporary memory per element, while a command reads or builds a collection as Python objects.
# A member of a sorted set counts as two elements.
#
# Building also makes BUILD_COPIES temporary copies of the elements' bytes.
READ_ELEMENT_BYTES: Final = 150
BUILD_ELEMENT_BYTES: Final = 180
BUILD_COPIES: Final = 3
# A small command is not checked against --max-memory when its log entry is applied, just as SET is
# not. A command is small if it stores at most SMALL_KEPT_BYTES_MAX, and needs at most
# SMALL_TEMPORARY_BYTES_MAX of temporary memory.
SMALL_KEPT_BYTES_MAX: Final = 1024
SMALL_TEMPORARY_BYTES_MAX: Final = 1 << 20
