"""The *record* of a key: its version, expiry and value in one ``bytes`` object.

    kind (1 byte) | expiry (8, only if the kind has EXPIRES) | version (8) | value

As objects of their own, in a dict each, they would take 150 bytes more. A tuple would make the
garbage collector visit every key. Records exist only in memory: the disk has rows.
"""

from __future__ import annotations

import struct
from typing import Final

# The kinds. EXPIRES is added to any of them.
STRING: Final = 0
EXPIRES: Final = 1
TEXT: Final = 2  # a packed ``str``: see ``kvstore/data/engine/value_types.py``
SHARED: Final = 4  # a string that is stored beside its record

# Each read copies a value out of its record. A longer string is SHARED, or a few kilobytes of
# requests for it could take gigabytes.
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
    """The half-open range in which exactly the records of unexpired STRINGs with an expiry sort.

    Negative expiries, which are in Unix time, sort after the others, the latest first.
    """
    kind = STRING | EXPIRES
    return pack_header(kind, now_ms + 1), pack_header(kind, -max(unix_ms, 1))
