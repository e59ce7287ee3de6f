"""The Python client library: ``from kvstore.client import KVStoreClient``."""

from kvstore.settings.address import Address
lazy from kvstore.client.client import DEFAULT_NODES, UNSUITABLE_COMMANDS, KVStoreClient, Versioned
lazy from kvstore.client.node_connection import JSONValue
lazy from kvstore.client.stored import StoredHash, StoredList, StoredSet
lazy from kvstore.client.watch import Change, Changes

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
