"""The Python client library: ``from kvstore.client import KVStoreClient``."""

from kvstore.client.client import DEFAULT_NODES, UNSUITABLE_COMMANDS, KVStoreClient, Versioned
from kvstore.client.node_connection import JSONValue
from kvstore.client.stored import StoredHash, StoredList, StoredSet
from kvstore.client.watch import Change, Changes
from kvstore.settings.address import Address

__all__ = [
    "DEFAULT_NODES",
    "UNSUITABLE_COMMANDS",
    "Address",
    "Change",
    "Changes",
    "JSONValue",
    "KVStoreClient",
    "StoredHash",
    "StoredList",
    "StoredSet",
    "Versioned",
]
