"""KV Store on top of Raft: data types, commands, protocols, server and client library.

from kvstore import KVStoreClient
"""

from kvstore.startup import check_python

check_python()

# Importing ``kvstore.errors`` alone must stay cheap. This list stands in for the keyword ``lazy``,
# which would keep an old Python from reaching the check above.
__lazy_modules__ = ["kvstore.client"]

from kvstore.client import KVStoreClient  # noqa: E402

__all__ = ["KVStoreClient"]
