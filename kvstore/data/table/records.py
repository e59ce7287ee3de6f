"""The *record* of a key: its version, expiry and value in one ``bytes`` object.

    kind (1 byte) | expiry (8, only if the kind has EXPIRES) | version (8) | value

Storing the three as separate objects, in three dicts, would take 150 bytes more per key. A tuple
would make the garbage collector visit every key. Records exist only in memory. On disk, a key is a
row with separate fields.
"""

from __future__ import annotations

import struct
from typing import Final

# The kinds of record: STRING, TEXT and SHARED. EXPIRES is a flag that can be added to each.
STRING: Final = 0
EXPIRES: Final = 1
TEXT: Final = 2  # a packed ``str``: see ``kvstore/data/engine/value_types.py``
SHARED: Final = 4  # a string that is stored outside its record, so that reads can share it

# A string up to this size is embedded in its record, and each read copies it out. A longer string
# is SHARED instead. Otherwise a few kilobytes of GET requests could allocate gigabytes of copies.
EMBEDDED_BYTES_MAX: Final = 1024

_HEADER: Final = struct.Struct(">Bq")
_EXPIRING_HEADER: Final = struct.Struct(">Bqq")
HEADER_BYTES: Final = _HEADER.size
EXPIRING_HEADER_BYTES: Final = _EXPIRING_HEADER.size
pack_header: Final = _HEADER.pack  # kind, version
pack_expiring_header: Final = _EXPIRING_HEADER.pack  # kind, expiry, version
unpack_header: Final = _HEADER.unpack_from
unpack_expiring_header: Final = _EXPIRING_HEADER.unpack_from


def live_string_bounds(now_ms: int, unix_ms: int) -> tuple[bytes, bytes]:
    """Return (low, high) for a quick test of whether a key is a live string with an expiry.

    ``low <= record < high`` holds exactly for the STRING records whose expiry has not passed. That
    includes expiries in Unix time: they are negative, so their bytes sort after those in cluster
    time, with the latest expiry first.
    """
    kind = STRING | EXPIRES
    return pack_header(kind, now_ms + 1), pack_header(kind, -max(unix_ms, 1))
