"""The constants for estimating the data's memory. They are calibrated against real memory use.

Rule: a constant may change only with a new cluster level, the feature version that a cluster moves
to once all its members support it (``kvstore/version.py``). From level 9 on, the estimate decides
whether a logged command is refused for lack of memory (``kvstore/data/engine/memory_guard.py``). So
nodes with different constants would diverge.
"""

from __future__ import annotations

from typing import Final, NamedTuple


class KeyOverheads(NamedTuple):
    """The memory that a key takes in addition to the bytes of its name and value."""

    key_bytes: int
    # Extra overhead if the value is a collection, or a string that is split into blocks.
    text_bytes: int
    # Extra overhead for a key with an expiry. It is also added for a hash with expiring fields.
    expiry_bytes: int


# A key's overhead consists of two ``bytes`` objects, its stored version, and a dict slot: see
# ``kvstore/data/table/``.
KEY_OVERHEADS: Final = KeyOverheads(key_bytes=140, text_bytes=0, expiry_bytes=30)
# Older releases need more memory per key, and the data must fit into every member. So these higher
# overheads apply until all members run a newer release (COMPACT_KEYS_LEVEL).
LEGACY_KEY_OVERHEADS: Final = KeyOverheads(key_bytes=240, text_bytes=40, expiry_bytes=165)
BLOCK_OVERHEAD_BYTES: Final = 220  # the memory of a block in addition to its content

# A command that reads or builds a collection holds its elements as Python objects for a while. The
# first two constants are the memory per element for that. A member of a sorted set counts as two
# elements.
#
# Building also makes BUILD_COPIES temporary copies of the elements' bytes.
READ_ELEMENT_BYTES: Final = 150
BUILD_ELEMENT_BYTES: Final = 180
BUILD_COPIES: Final = 3
# A command skips the --max-memory check if it is small: it stores at most SMALL_KEPT_BYTES_MAX, and
# its temporary memory is at most SMALL_TEMPORARY_BYTES_MAX. That matches SET, which is not checked
# when its log entry is applied.
SMALL_KEPT_BYTES_MAX: Final = 1024
SMALL_TEMPORARY_BYTES_MAX: Final = 1 << 20
