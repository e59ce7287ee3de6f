"""Counts the keys that reads have looked up: ``keyspace_hits`` and ``keyspace_misses`` of INFO.

As in Redis, a key counts each time that a command names it to read it. The functions of ``kvstore/data/`` know
nothing of this, but for the most frequent ones: GET, MGET and SET count for themselves.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvstore.commands.registry import keys_of, only_reads
from kvstore.data.engine.keyspace import Keyspace
from kvstore.protocol.command import ALL, Command
from kvstore.protocol.replies import Argv, Reply

# MEMORY USAGE is about the key, and not about what it holds.
_AS_THEY_ARE: Final = frozenset({"GET", "MGET", "MEMORY"})
# Writes that answer what the key held; None: there was no such key. They are done by all nodes, and count there.
_ANSWER_THE_VALUE: Final = frozenset({"GETSET", "GETDEL", "GETEX"})


def counting(
    command: Command, function: Callable[[Keyspace, Argv], Reply]
) -> Callable[[Keyspace, Argv], Reply]:
    """The function of a command, or one that also counts what the command has read.

    It counts when the reply is there: a read that meets an expired key, or takes long, begins anew.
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
            if type(reply) is bytes and reply:  # nobody reads that where there is no key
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
