"""GETS and VERSIONS, which Redis lacks: they return the versions of keys of any type.

GETS also returns the whole value. The plain-text protocol shows that as JSON: a hash as an object, a
list and a set as arrays, a sorted set as an object of scores, and a stream as its entries in order.
"""

from collections.abc import Callable, Mapping
from typing import Final

from kvstore.protocol.replies import Argv, Reply
from kvstore.store.data.basic_types import hashes, lists, sets
from kvstore.store.data.engine.block_strings import string_reply
from kvstore.store.data.engine.command_declaration import CommandGroup
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.value_types import EXPIRING_HASH, HASH, LIST, SET, SORTED_SET, STREAM
from kvstore.store.data.stream import stream_commands
from kvstore.store.data.zset import sorted_set
from kvstore.version import IMPORT_COMMANDS_LEVEL

commands: Final = CommandGroup("string")


@commands.read("GETS key", "kv-0.1 fast")
def gets(keys: Keyspace, key: bytes) -> Reply:
    """Returns the value of a key, of any type, with its version; or null."""
    value = keys.get(key)
    read = _READERS.get(value[0]) if isinstance(value, str) else None
    reply = string_reply(keys, value) if read is None else read(keys, key)
    return None if reply is None else [reply, keys.version(key)]


@commands.read("VERSIONS key [key ...]", "kv-0.15 fast: RO", level=IMPORT_COMMANDS_LEVEL)
def read_versions(keys: Keyspace, names: Argv) -> list[Reply]:
    """Returns the version of each key, or 0 if it does not exist."""
    keys.report_expired(names)
    return [0 if keys.get(key) is None else keys.version(key) for key in names]


def _scores(keys: Keyspace, key: bytes) -> Reply:
    members = sorted_set.open_sorted_set(keys, key)
    return {member: keys.context.double(score) for member, score in members.slice(0, len(members))}


# Maps a collection's one-letter type tag to the function that reads the whole collection.
_READERS: Final[Mapping[str, Callable[[Keyspace, bytes], Reply]]] = {
    **dict.fromkeys((HASH.letter, EXPIRING_HASH.letter), hashes.hgetall),
    LIST.letter: lambda keys, key: lists.lrange(keys, key, (0, -1)),
    SET.letter: sets.smembers,
    SORTED_SET.letter: _scores,
    STREAM.letter: lambda keys, key: stream_commands.xrange(keys, (b"XRANGE", key, b"-", b"+")),
}
