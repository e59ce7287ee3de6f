"""Keyspace statistics: ``keyspace_hits`` and ``keyspace_misses`` of INFO, and key accesses.

As in Redis, each key that a command reads counts as a hit or a miss. This module wraps the command
functions of ``kvstore/store/data/`` to do that counting. Only the most frequent commands, GET, MGET and
SET, count in their own functions.

The keys that requests access are recorded in ``kvstore/store/data/engine/lru_lfu_tracking.py``.
"""

from collections.abc import Callable, Sequence
from typing import Final

from kvstore.protocol.command import Command
from kvstore.protocol.command_spec import ALL_KEYS, CommandSpec
from kvstore.protocol.fast_path import SET_ARGC, SET_NAMES, FastPathGets, FastPathSets
from kvstore.protocol.replies import Argv, Reply
from kvstore.store.commands.registry import keys_of, lookup, only_reads, unwrap_session
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.lru_lfu_tracking import KeyAccessTracker

# These commands do not update a key's LRU or LFU data. Otherwise a tool that inspects all keys
# would protect them all from eviction.
NO_TOUCH_COMMANDS: Final = frozenset(
    ("EXISTS", "TYPE", "TTL", "PTTL", "EXPIRETIME", "PEXPIRETIME", "OBJECT", "MEMORY")
)


def accessed_keys(spec: CommandSpec, argv: Argv) -> Sequence[bytes]:
    """The keys that a validated request accesses, for LRU and LFU."""
    return () if spec.name in NO_TOUCH_COMMANDS else keys_of(spec, argv)


def _all_accessed_keys(commands: Sequence[Argv], *, with_sets: bool) -> list[bytes]:
    """Return the keys that the commands access, for LRU and LFU.

    ``with_sets`` says whether to include ``SET key value``. LFU needs those keys, but LRU already
    knows when each key was last written.
    """
    keys: list[bytes] = []
    for sent in commands:
        argv = sent if type(sent) is Command and sent.keys else unwrap_session(sent)
        if not with_sets and len(argv) == SET_ARGC and argv[0] in SET_NAMES:
            continue
        if type(argv) is not Command:
            keys += accessed_keys(lookup(argv), argv)
        elif argv.spec.name not in NO_TOUCH_COMMANDS:
            keys += argv.keys
    return keys


def record_key_access(tracker: KeyAccessTracker, database: int, commands: Sequence[Argv]) -> None:
    """Record the key accesses of validated requests that this node has just executed."""
    # A plain ``SET key value`` is recorded only under LFU. LRU does not need it: each key stores
    # the revision of its last write, and ``RevisionTimes`` maps revisions to times. Skipping it
    # also lets LRU evict a write-only key before a key that was read in the same second.
    if type(commands) is FastPathGets or (type(commands) is FastPathSets and tracker.is_lfu):
        tracker.record(database, commands.keys)
    elif type(commands) is not FastPathSets:
        tracker.record(database, _all_accessed_keys(commands, with_sets=tracker.is_lfu))


# ``with_hit_counting`` adds no counting to these commands. GET and MGET count their own hits and
# misses, and MEMORY USAGE does not count as a read of the key.
_NOT_WRAPPED: Final = frozenset({"GET", "MGET", "MEMORY"})
# These writes also read the key, so they count as a hit, or as a miss if they reply nil. Unlike
# reads, they show up in every node's statistics, because every node applies them.
_RETURN_OLD_VALUE: Final = frozenset({"GETSET", "GETDEL", "GETEX"})


def with_hit_counting(
    spec: CommandSpec, function: Callable[[Keyspace, Argv], Reply]
) -> Callable[[Keyspace, Argv], Reply]:
    """Wrap a command function so that it counts keyspace hits and misses, if it reads keys.

    The wrapper counts only after the function has returned. The function may raise in order to be
    run again, for example when it meets an expired key, and that read must not be counted twice.
    """
    if spec.name in _RETURN_OLD_VALUE:

        def read_and_write(keys: Keyspace, argv: Argv) -> Reply:
            reply = function(keys, argv)
            if reply is None:
                keys.context.local.misses += 1
            else:
                keys.context.local.hits += 1
            return reply

        return read_and_write
    if spec.only_reads:

        def read_or_write(keys: Keyspace, argv: Argv) -> Reply:
            reply = function(keys, argv)
            if only_reads(spec, argv):
                keys.count_lookups(*keys_of(spec, argv))
            return reply

        return read_or_write
    names_keys = spec.first_key or spec.more_keys
    if spec.name in _NOT_WRAPPED or "read" not in spec.flags or not names_keys:
        return function
    if spec.has_single_key:

        def read_one(keys: Keyspace, argv: Argv) -> Reply:
            reply = function(keys, argv)
            if type(reply) is bytes and reply:  # a non-empty string proves that the key exists
                keys.context.local.hits += 1
            else:
                keys.count_lookups(argv[1])
            return reply

        return read_one

    positions = spec.first_key, spec.last_key, spec.key_step
    names_all = positions == ALL_KEYS and not spec.more_keys

    def read_several(keys: Keyspace, argv: Argv) -> Reply:
        reply = function(keys, argv)
        keys.count_lookups(*(argv[1:] if names_all else keys_of(spec, argv)))
        return reply

    return read_several
