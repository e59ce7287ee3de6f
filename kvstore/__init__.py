"""KV Store on top of Raft: data types, commands, protocols, server and client library.

from kvstore import KVStoreClient
"""

from __future__ import annotations

from kvstore.startup import check_python

check_python()

TYPE_CHECKING = False
if TYPE_CHECKING:
    from kvstore.client import KVStoreClient

__all__ = ["KVStoreClient"]


def __getattr__(name: str) -> object:
    """Import the client library lazily, so that ``kvstore.errors`` alone stays cheap."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from kvstore.client import KVStoreClient

    return KVStoreClient
