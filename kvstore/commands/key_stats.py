"""Keyspace statistics: ``keyspace_hits`` and ``keyspace_misses`` of INFO, and key access.

As in Redis, a key counts each time that a command names it to read it. The functions of
``kvstore/data/`` know
nothing of this, but for the most frequent ones: GET, MGET and SET count for themselves.

The keys that requests access are recorded in ``kvstore/data/engine/key_access.py``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from kvstore.commands.registry import REQUESTS, acting, keys_of, lookup, only_reads
from kvstore.data.engine.key_access import KeyUses
from kvstore.data.engine.keyspace import Keyspace
from kvstore.protocol.command_spec import ALL, Command
from kvstore.protocol.fast_path import SET_NAMES, SET_WORDS, PlainGets, PlainSets
from kvstore.protocol.replies import Argv, Reply

# These do not count as an access, so that browsing all keys does not save them from eviction.
_PEEKING: Final = frozenset(
    ("EXISTS", "TYPE", "TTL", "PTTL", "EXPIRETIME", "PEXPIRETIME", "OBJECT", "MEMORY")
)


def used_keys(command: Command, argv: Argv) -> Sequence[bytes]:
    """The keys that a validated request accesses, for LRU and LFU."""
    return () if command.name in _PEEKING else keys_of(command, argv)


# The names of commands that access only the key in their first argument, as most do.
_WITH_ONE_KEY: Final = frozenset(
    word
    for word, row in REQUESTS.items()
    if row.names_one_key
    and row.name not in _PEEKING
    and "script" not in row.flags
    and row.group != "pubsub"
)
_WITH_ANOTHER_KEY: Final = _WITH_ONE_KEY - {*SET_NAMES}


def _keys_of_run(run: Sequence[Argv], *, with_sets: bool) -> list[bytes]:
    """The keys that the commands access; those of ``SET key value`` only if ``with_sets``."""
    quick = _WITH_ONE_KEY if with_sets else _WITH_ANOTHER_KEY
    keys = [argv[1] for argv in run if argv[0] in quick]
    if len(keys) < len(run):
        for argv in [acting(argv) for argv in run if argv[0] not in quick]:
            if with_sets or len(argv) != SET_WORDS or argv[0] not in SET_NAMES:
                keys += used_keys(lookup(argv), argv)
    return keys


def note_run(uses: KeyUses, database: int, run: Sequence[Argv]) -> None:
    """Record the key accesses of validated requests that this node has just executed."""
    # A key's version already gives the time of a fast-path SET. In a cache with high churn, keys
    # that were read should rank higher.
    if type(run) is PlainGets or (type(run) is PlainSets and uses.counts):
        uses.note(database, run.keys)
    elif type(run) is not PlainSets:
        uses.note(database, _keys_of_run(run, with_sets=uses.counts))


# MEMORY USAGE is about the key, and not about what it holds.
_AS_THEY_ARE: Final = frozenset({"GET", "MGET", "MEMORY"})
# Writes that return the old value, or None on a miss. Every node applies and counts them.
_ANSWER_THE_VALUE: Final = frozenset({"GETSET", "GETDEL", "GETEX"})


def counting(
    command: Command, function: Callable[[Keyspace, Argv], Reply]
) -> Callable[[Keyspace, Argv], Reply]:
    """Wrap a command function so that it counts hits and misses, if it reads keys.

    Counting happens after the reply is built, because a read that meets an expired key, or takes
    long, is retried.
    """
    if command.name in _ANSWER_THE_VALUE:

        def read_and_write(keys: Keyspace, argv: Argv) -> Reply:
            reply = function(keys, argv)
            if reply is None:
                keys.moment.misses += 1
            else:
                keys.moment.hits += 1
            return reply

        return read_and_write
    if command.only_reads:

        def read_or_write(keys: Keyspace, argv: Argv) -> Reply:
            reply = function(keys, argv)
            if only_reads(command, argv):
                keys.note_look_up(*keys_of(command, argv))
            return reply

        return read_or_write
    names_keys = command.first_key or command.more_keys
    if command.name in _AS_THEY_ARE or "read" not in command.flags or not names_keys:
        return function
    if command.names_one_key:

        def read_one(keys: Keyspace, argv: Argv) -> Reply:
            reply = function(keys, argv)
            if type(reply) is bytes and reply:  # only an existing key gives such a reply
                keys.moment.hits += 1
            else:
                keys.note_look_up(argv[1])
            return reply

        return read_one

    places = command.first_key, command.last_key, command.key_step
    names_all = places == ALL and not command.more_keys

    def read_several(keys: Keyspace, argv: Argv) -> Reply:
        reply = function(keys, argv)
        keys.note_look_up(*(argv[1:] if names_all else keys_of(command, argv)))
        return reply

    return read_several
