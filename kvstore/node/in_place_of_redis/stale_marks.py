"""Stale marks: lines that keep Redis from starting with data that is older than a node's.

Redis 7 and later, and Valkey, read the manifest of the append-only files at every start, even with
``appendonly no``. If they can't parse a line, they print it and exit. A stale mark is such a line,
and its text tells the operator what to do. Nodes that share a directory each have their own line.

``kvstore/node/in_place_of_redis/handover.py`` sets and removes the marks.
"""

import json
from typing import Final

from kvstore.protocol.resp import encode_request

_PREFIX: Final = b"KV Store has newer data than "
# Redis 6 has no manifest. So this replaces its append-only file: an unknown command, whose name
# Redis prints before it exits.
REDIS_6_STUB: Final = encode_request(
    [b"KV Store has newer data. Stop it cleanly, and then start Redis 7 or later"]
)


def stale_mark(dbfilename: str) -> bytes:
    """Return the line with which the node that owns ``dbfilename`` marks a manifest."""
    return _beginning(dbfilename) + (
        b" and the append-only files. To go back to Redis, start KV Store here again, stop it with "
        b"SIGTERM, and let it finish (docker stop -t 600). If this line is still here then, KV "
        b"Store's log says why. A Redis with another dbfilename needs its own appenddirname.\n"
    )


def has_stale_mark(manifest: bytes, dbfilename: str) -> bool:
    return any(line.startswith(_beginning(dbfilename)) for line in manifest.splitlines())


def split_marks(manifest: bytes, *, without: str | None = None) -> tuple[bytes, bytes]:
    """Return a manifest's stale marks, and its other lines.

    The mark of the dbfilename ``without`` is in neither.
    """
    lines = manifest.splitlines(keepends=True)
    if without is not None:
        lines = [line for line in lines if not line.startswith(_beginning(without))]
    return (
        b"".join(line for line in lines if line.startswith(_PREFIX)),
        b"".join(line for line in lines if not line.startswith(_PREFIX)),
    )


def _beginning(dbfilename: str) -> bytes:
    return _PREFIX + json.dumps(dbfilename).encode()
