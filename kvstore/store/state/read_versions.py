"""A digest that shows whether the keys of a read have changed.

Suppose that a client retries the pipeline GET k, SET k v. Running the GET again would return the
new value, so its first reply is cached. If a reply is too large to cache, this digest is stored
instead. The retry may run the read again only if the digest is unchanged.

This module does no I/O. Callers hold the store lock.
"""

from hashlib import blake2b
from typing import Final

from kvstore.protocol.replies import Argv
from kvstore.store.commands.registry import SPECS_BY_NAME, keys_of
from kvstore.store.data.engine.execution_context import ExecutionContext
from kvstore.store.data.engine.keyspace import Keyspace

# The replies of these commands can change while the versions of the keys in their arguments stay
# the same. SORT can read other keys too. XINFO and XPENDING read consumer groups, which change
# without changing the stream's version.
_BEYOND_VERSIONS: Final = frozenset(("SORT", "SORT_RO", "XINFO", "XPENDING"))


def versions_digest(context: ExecutionContext, keys: Keyspace, argv: Argv) -> bytes | None:
    """Hash the versions of the keys that a read command names, to detect later changes.

    Returns None if the command's reply could change even though those versions stay the same.
    """
    spec = SPECS_BY_NAME.get(argv[0].upper())
    if spec is None or "read" not in spec.flags or spec.name in _BEYOND_VERSIONS:
        return None
    # Treat expired keys as missing, but don't delete them. This function does not run on every
    # node, so a deletion here would make the nodes' states differ.
    if_expired, context.if_expired = context.if_expired, "hide"
    try:
        versions = [*map(keys.watched_version, keys_of(spec, argv))]
    finally:
        context.if_expired = if_expired
    # Include the number of SWAPDBs so far, because versions alone can miss a swap. A key that a
    # transaction set in two databases below level 12 has the same version in both.
    text = repr((versions, context.swap_count))
    return blake2b(text.encode(), digest_size=16).digest() if versions else None
