"""The versions of a read's keys, by which a resumed batch knows that it may read again.

Pure. Callers hold the store lock.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Final

from kvstore.commands.registry import SPECS_BY_NAME, keys_of
from kvstore.data.engine.execution_context import ExecutionContext
from kvstore.data.engine.keyspace import Keyspace
from kvstore.protocol.replies import Argv

# They read keys that they do not name, or a consumer group, whose changes are no new version.
_BEYOND_VERSIONS: Final = frozenset(("SORT", "SORT_RO", "XINFO", "XPENDING"))


def versions_digest(context: ExecutionContext, keys: Keyspace, argv: Argv) -> bytes | None:
    """A digest of the versions of a read's keys; None if its reply may depend on anything else."""
    spec = SPECS_BY_NAME.get(argv[0].upper())
    if spec is None or "read" not in spec.flags or spec.name in _BEYOND_VERSIONS:
        return None
    # Only this node may be asking, so it must not delete an expired key.
    if_expired, context.if_expired = context.if_expired, "hide"
    try:
        versions = [keys.get(key) is not None and keys.version(key) for key in keys_of(spec, argv)]
    finally:
        context.if_expired = if_expired
    # The keys of one transaction have one version, whichever database they are swapped into.
    text = repr((versions, context.swap_count))
    return blake2b(text.encode(), digest_size=16).digest() if versions else None
