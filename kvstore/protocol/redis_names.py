"""Names of Redis 7.0's commands, for the rules of users.

A user's rules may speak of commands that this server does not have, as those of a Redis file do. They
are kept, so that they count as soon as a command comes to exist; its row then leaves REDIS_ALONE.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from kvstore import manual

# The commands that only Redis has, by their categories.
_BY_CATEGORIES: Final = {
    "admin slow dangerous": "DEBUG REPLICAOF SHUTDOWN SLAVEOF",
    "keyspace write slow dangerous": "MIGRATE",
    "read fast": "LOLWUT",
}
REDIS_ALONE: Final[Mapping[str, frozenset[str]]] = {
    name: frozenset(categories.split())
    for categories, names in _BY_CATEGORIES.items()
    for name in names.split()
}

# The modules that come with Redis 8, by the prefix of their commands.
_MODULES: Final = {
    b"JSON": "JSON",
    b"FT": "search",
    b"TS": "time series",
    b"BF": "Bloom filters",
    b"CF": "cuckoo filters",
    b"CMS": "count-min sketches",
    b"TOPK": "top-k sketches",
    b"TDIGEST": "t-digests",
}


def module_hint(name: bytes) -> str:
    """The text to append to the error for an unknown command; "" unless a Redis module has it."""
    prefix, dot, _ = name.partition(b".")
    module = _MODULES.get(prefix.upper()) if dot else None
    if module is None:
        return ""
    return f"- this server does not have the Redis module for {module}: see {manual.MISSING}"
