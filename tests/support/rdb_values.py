"""Sample values in each RDB encoding that some version of Redis has used."""

import math
from typing import Final

from kvstore.store.data.rdb.serialization import (
    ExpiringHashValue,
    HashValue,
    ListValue,
    RdbConsumerGroup,
    RdbPendingEntry,
    RdbValue,
    SetValue,
    SortedSetValue,
    StreamValue,
)

_LIST: Final = ListValue([b"a", b"-1", b"300", b"70000", b"20000000", b"10000000000", 70 * b"x"])
_HASH: Final = HashValue([(b"a", b"5"), (b"b", b"x")])
_EXPIRING_HASH: Final = ExpiringHashValue([(b"a", b"a", 0), (b"b", b"b", 1000)])
_SORTED_SET: Final = SortedSetValue([(b"c", -math.inf), (b"a", 1.5), (b"b", 2.0)])


def _stream(
    seen_ms: int, deleted_id_max: int, entries_added: int, entries_read: int | None
) -> RdbValue:
    """Return the stream that these commands leave, after a group has read its first entry.

    XADD k 5-1 f v, XADD k 5-2 f w, XADD k 7-0 g 1 h 2, XDEL k 5-2
    """
    first, last = 5 << 64 | 1, 7 << 64
    pending = [RdbPendingEntry(first, seen_ms, 1, b"c")]
    group = RdbConsumerGroup(b"g", first, entries_read, {b"c": seen_ms}, pending)
    entries = [(first, [b"f", b"v"]), (last, [b"g", b"1", b"h", b"2"])]
    return StreamValue(entries, last, deleted_id_max, entries_added, [group])


def _with_nacked() -> RdbValue:
    """Return the stream of ``_stream`` after a second read and XNACK k g FATAL IDS 1 7-0."""
    first, last = 5 << 64 | 1, 7 << 64
    entries = [(first, [b"f", b"v"]), (last, [b"g", b"1", b"h", b"2"])]
    pending = [RdbPendingEntry(first, 1798063735920, 1, b"c"), RdbPendingEntry(last, 0, 2**62, b"")]
    group = RdbConsumerGroup(b"g", last, 3, {b"c": 1798063735922, b"": 0}, pending)
    return StreamValue(entries, last, 5 << 64 | 2, 3, [group])


# Maps serialized values in hex, whose first byte is the RDB type, to their decoded form. Most come
# from Redis 6.2, 7.0, 8.8 or Valkey 8.1. The oldest types and those of Redis 7.4 (18, 19) and 8.10
# (1d, 1f) were assembled from the format, and so was the producer id in Redis 8.6's stream (1a).
_WRITTEN: Final[dict[str, RdbValue]] = {
    "010201610162": ListValue([b"a", b"b"]),
    "0303016303312e350161ff0162fe": SortedSetValue(
        [(b"c", 1.5), (b"a", -math.inf), (b"b", math.inf)]
    ),
    "091802064d4b4431473601003205594e4e584b040046375449ff": HashValue(
        [(b"MKD1G6", b"2"), (b"YNNXK", b"F7TI")]
    ),
    "0a161600000012000000040000016103f6020162030178ff": ListValue([b"a", b"5", b"b", b"x"]),
    "0e0140737300000029000000070000016103feff03c02c0104f070110105d0002d310106e000e40b5402000000"
    "0a4046" + 70 * "78" + "ff": _LIST,
    "0d161600000012000000040000016103f6020162030178ff": _HASH,
    "02020161c007": SetValue([b"a", b"7"]),
    "0b0e0200000003000000feff01002c01": SetValue([b"-2", b"1", b"300"]),
    "0c21210000001e000000060000016303042d696e660601610303312e3505016203f3ff": _SORTED_SET,
    "0f0110000000000000000500000000000000013d3d0000001800020101010101816602000102010001000181760204"
    "01030100010101817702040100010201dfff020201816702010181680202010801ff02070001016705010100000000"
    "000000050000000000000001e3ec8e9da2010000010101"
    "63e3ec8e9da20100000100000000000000050000000000000001": _stream(1797939719395, 0, 2, 1),
    "120102406e6e0000000700816102dfff02c12c02f270110104f3002d310105f400e40b54020000000"
    "9e046" + 70 * "78" + "48ff": _LIST,
    "10121200000004008161020501816202817802ff": _HASH,
    "111d1d0000000600816302842d696e660581610283312e35048162020201ff": _SORTED_SET,
    "130110000000000000000500000000000000013d3d0000001800020101010101816602000102010001000181760204"
    "01030100010101817702040100010201dfff020201816702010181680202010801ff02070005010502030101670501"
    "81ffffffffffffffff0100000000000000050000000000000001e7ec8e9da201000001010163e7ec8e9da201000001"
    "00000000000000050000000000000001": _stream(1797939719399, 5 << 64 | 2, 3, None),
    "140c0c00000002008161020701ff": SetValue([b"a", b"7"]),
    "150110000000000000000500000000000000013d3d0000001800020101010101816602000102010001000181760204"
    "01030100010101817702040100010201dfff020201816702010181680202010801ff02070005010502030101670501"
    "81ffffffffffffffff0100000000000000050000000000000001e9ec8e9da201000001010163e9ec8e9da2010000e9"
    "ec8e9da20100000100000000000000050000000000000001": _stream(
        1797939719401, 5 << 64 | 2, 3, None
    ),
    "160201610161ffffffffffffffff01620162e803000000000000": _EXPIRING_HASH,
    "18e8030000000000000200016101610101620162": _EXPIRING_HASH,
    "19e803000000000000181800000006008161028161020001816202816202c3e802ff": _EXPIRING_HASH,
    "1a0110000000000000000500000000000000013d3d0000001800020101010101816602000102010001000181760204"
    "01030100010101817702040100010201dfff020201816702010181680202010801ff02070005010502030101670501"
    "81ffffffffffffffff01000000000000000500000000000000015e44f3a4a2010000010101635e44f3a4a20100005e"
    "44f3a4a201000001000000000000000500000000000000014064406401017001016905010100": _stream(
        1798063735902, 5 << 64 | 2, 3, None
    ),
    "1b0110000000000000000500000000000000013d3d0000001800020101010101816602000102010001000181760204"
    "01030100010101817702040100010201dfff020201816702010181680202010801ff02070005010502030101670700"
    "0302000000000000000500000000000000017044f3a4a2010000010000000000000007000000000000000000000000"
    "00000000817fffffffffffffff0101637244f3a4a20100007244f3a4a2010000010000000000000005000000000000"
    "0001010000000000000007000000000000000040644064000000": _with_nacked(),
    "1d000d0d0000000200816102816202ff0f0f00000003000701813502817802ff": _HASH,
    "1f010201610162c0050178": _HASH,
}


VALUES: Final = {bytes.fromhex(written): value for written, value in _WRITTEN.items()}
