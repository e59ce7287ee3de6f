"""The *record* of a key: its version, expiry and value, packed into one ``bytes`` object.

    kind (1 byte) | expiry (8 bytes, only if the key has one) | version (8 bytes) | value

Storing version, expiry and value as separate objects, in three dicts, would take 150 bytes more per
key. Storing them as a tuple would make the garbage collector visit every key. Records exist only in
memory. On disk, a key is a row with separate fields.
"""

import struct
from typing import Final

# The first byte of a key's record gives the kind of value: STRING for a short string, SHARED for a
# long one, or TEXT for a collection or a very long string. The flag EXPIRES is added if the key has
# an expiry.
STRING: Final = 0
EXPIRES: Final = 1
# A collection or a very long string. Both are encoded as Python text (``str``): see
# ``kvstore/store/data/engine/value_types.py``.
TEXT: Final = 2
SHARED: Final = 4  # a long string, kept as a separate object so that reads need not copy it

# A string up to this size is stored together with its key's version and expiry, so each read has to
# copy it out. If long strings were copied too, a few kilobytes of pipelined GETs could allocate
# gigabytes. So a longer string is a separate object, which all reads share.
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
    """Return (low, high), with which a record can be tested for expiry without decoding it.

    ``low <= record < high`` holds exactly if the record is a short string with an expiry that has
    not passed. That works because a record begins with its kind and its big-endian expiry.

    An expiry is measured by one of two clocks:

    - An expiry on the cluster's own clock is stored as a positive number. Once it has passed, the
      record is below ``low``.
    - An expiry in Unix time is stored negated, so its bytes sort after all positive numbers. Once
      it has passed, the record is at or above ``high``.
    """
    kind = STRING | EXPIRES
    return pack_header(kind, now_ms + 1), pack_header(kind, -max(unix_ms, 1))
