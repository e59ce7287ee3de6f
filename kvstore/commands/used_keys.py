"""Which keys requests use, for ``kvstore/data/engine/key_access.py``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from kvstore.commands.registry import REQUESTS, acting, keys_of, lookup
from kvstore.data.engine.key_access import KeyUses
from kvstore.protocol.command import Command
from kvstore.protocol.plain_runs import SET_NAMES, SET_WORDS, PlainGets, PlainSets
from kvstore.protocol.replies import Argv

# These look at a key from outside, which is no use of it: whoever browses all keys keeps none of them.
_PEEKING: Final = frozenset(
    ("EXISTS", "TYPE", "TTL", "PTTL", "EXPIRETIME", "PEXPIRETIME", "OBJECT", "MEMORY")
)


def used_keys(command: Command, argv: Argv) -> Sequence[bytes]:
    """The keys that a checked request uses."""
    return () if command.name in _PEEKING else keys_of(command, argv)


# How most requests begin. They use the key that comes next, and nothing else.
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
    """The keys that these use, but for those of ``SET key value`` unless ``with_sets``."""
    quick = _WITH_ONE_KEY if with_sets else _WITH_ANOTHER_KEY
    keys = [argv[1] for argv in run if argv[0] in quick]
    if len(keys) < len(run):
        for argv in [acting(argv) for argv in run if argv[0] not in quick]:
            if with_sets or len(argv) != SET_WORDS or argv[0] not in SET_NAMES:
                keys += used_keys(lookup(argv), argv)
    return keys


def note_run(uses: KeyUses, database: int, run: Sequence[Argv]) -> None:
    """These checked requests were done just now, at this node."""
    # Versions tell the time of plain SETs. In a cache that changes quickly, what is read is worth more.
    if type(run) is PlainGets or (type(run) is PlainSets and uses.counts):
        uses.note(database, run.keys)
    elif type(run) is not PlainSets:
        uses.note(database, _keys_of_run(run, with_sets=uses.counts))
