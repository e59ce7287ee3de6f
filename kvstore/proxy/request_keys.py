"""Finds the keys that a request names, without the node's command table. No I/O.

The result may include arguments that are no keys. ``arrival_order.py`` then only keeps more order
than it has to. A channel counts as a key, and the database is ignored.
"""

from typing import Final

from kvstore.failover.commands import (
    KEYLESS,
    STREAM_READS,
    SUBSCRIBING,
    UP_TO_FIRST_ARGUMENT,
    Request,
    parse_names,
    parse_request,
)

# Later arguments are ignored, so that a huge request does not hold up the event loop.
ARGUMENTS_MAX: Final = 1000
_SCRIPTS: Final = parse_names("EVAL EVALSHA EVAL_RO EVALSHA_RO FCALL FCALL_RO")
_SLICES_BY_NAMES: Final = {
    "BLMOVE BRPOPLPUSH COPY GEOSEARCHSTORE LCS LMOVE RENAME RENAMENX RPOPLPUSH": slice(1, 3),
    "SMOVE ZRANGESTORE": slice(1, 3),
    "BLPOP BRPOP BZPOPMAX BZPOPMIN": slice(1, -1),
    "DEL DELETE EXISTS MGET PFCOUNT PFMERGE TOUCH UNLINK VERSIONS WATCH": slice(1, None),
    "SDIFF SDIFFSTORE SINTER SINTERSTORE SUNION SUNIONSTORE": slice(1, None),
    "MSET MSETNX": slice(1, None, 2),
    "MEMORY OBJECT PFDEBUG XGROUP XINFO": slice(2, 3),
    # In the remaining commands, options are mixed with the keys.
    "GEORADIUS GEORADIUSBYMEMBER MRESTORE SORT ZDIFFSTORE ZINTERSTORE ZUNIONSTORE": slice(1, None),
    "BITOP LMPOP MSETEX PUBSUB SINTERCARD ZDIFF ZINTER ZINTERCARD ZMPOP ZUNION": slice(2, None),
    "BLMPOP BZMPOP": slice(3, None),
}
# The arguments that may be keys, for the commands that have more than the first.
_SLICES: Final = dict.fromkeys(SUBSCRIBING, slice(1, None)) | {
    name: where for names, where in _SLICES_BY_NAMES.items() for name in parse_names(names)
}
_NOT_FIRST_ONLY: Final = KEYLESS | STREAM_READS | _SCRIPTS | _SLICES.keys()


def find_keys(request: Request) -> list[bytes]:
    name, data = request
    if name not in _NOT_FIRST_ONLY:
        return _find_first_argument(data)
    if name in KEYLESS and name not in _SLICES:
        return []
    arguments = parse_request(data, 0, ARGUMENTS_MAX)[0]
    if name in _SCRIPTS:
        has_count = len(arguments) > 2 and len(arguments[2]) < 10 and arguments[2].isdigit()
        return arguments[3 : 3 + int(arguments[2])] if has_count else []
    if name in STREAM_READS:
        words = [each.upper() for each in arguments]
        # The options end at STREAMS. The ids follow the keys, and are as many.
        start = 4 if name == b"XREADGROUP" else 1
        rest = (
            arguments[words.index(b"STREAMS", start) + 1 :] if b"STREAMS" in words[start:] else []
        )
        return rest[: len(rest) // 2]
    return arguments[_SLICES[name]]


def _find_first_argument(data: bytes) -> list[bytes]:
    found = UP_TO_FIRST_ARGUMENT.match(data)
    return [data[found.end() : found.end() + int(found[1])]] if found else []
