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
    text_bytes: int  # added if the value is a collection, or a string that is split into blocks
    expiry_bytes: int  # added if the key has an expiry, and also if it has expiring hash fields


# A key's overhead consists of two ``bytes`` objects, its stored version, and a dict slot: see
# ``kvstore/data/table/``.
KEY_OVERHEADS: Final = KeyOverheads(key_bytes=140, text_bytes=0, expiry_bytes=30)
# The overheads that apply until the cluster reaches COMPACT_KEYS_LEVEL. Until then, a member may
# run an older release that needs this much more per key, and the data must fit into its memory too.
LEGACY_KEY_OVERHEADS: Final = KeyOverheads(key_bytes=240, text_bytes=40, expiry_bytes=165)
BLOCK_OVERHEAD_BYTES: Final = 220  # the memory of a block in addition to its content

# The temporary memory per element while a command reads or builds a collection, and holds each
# element as a Python object. A member of a sorted set counts as two elements. Building also needs
# BUILD_COPIES times the elements' own size.
READ_ELEMENT_BYTES: Final = 150
BUILD_ELEMENT_BYTES: Final = 180
BUILD_COPIES: Final = 3
# A command skips the memory check if it stores, and temporarily needs, no more than these amounts.
# A SET of that size is not checked either when it is applied.
SMALL_KEPT_BYTES_MAX: Final = 1024
SMALL_TEMPORARY_BYTES_MAX: Final = 1 << 20
