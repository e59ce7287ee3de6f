"""A request touches only the keys that it names: ACLs, caches and scripts rely on that.

The keys, groups and members here are named like options, to catch a parser that confuses them.
"""

import re
import shutil
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import Any, Final

import pytest

from benchmarks.blocks import new_store
from kvstore.errors import KVError
from kvstore.node.access.users import User, default_user
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.replies import Argv
from kvstore.protocol.resp import encode_reply, encode_request
from kvstore.store.commands import registry
from kvstore.store.commands.dispatch import validate
from kvstore.store.data.table.key_table import SHARDS
from kvstore.store.state.entry_payload import encode_payload
from kvstore.store.state.store import KeyValueStore
from tests.compatibility.redis_replies.histories import HistoryGenerator
from tests.compatibility.redis_replies.servers import Connection, redis_server
from tests.support.states import NOW, read_one

# Replaces the keys, members and groups of ``HistoryGenerator`` with names of options.
_RENAMED: Final = dict(
    zip(
        b"list {list} set {set} hash zset {zset} places {places} stream {stream} pf {pf} a b g x y".split(),
        b"store by get limit desc storedist count streams Store block group keys noack "
        b"set asc streams streams block".split(),
        strict=True,
    )
)
# These commands act on whole databases, and name no keys.
_ABOUT_ALL: Final = {"KEYS", "SCAN", "RANDOMKEY", "DBSIZE", "FLUSHALL", "FLUSHDB", "SWAPDB"}
# These commands change a key's bookkeeping (a group's deliveries, a cached count, an encoding), but
# need only read permission, as in Redis.
_KEEPS_NOTES: Final = {"XREADGROUP", "PFCOUNT", "PFDEBUG"}


class RecordingDict(dict[bytes, bytes]):
    """A database's key dict that records which keys are read and which are changed."""

    def __init__(self) -> None:
        self.seen: set[bytes] = set()
        self.changed: set[bytes] = set()

    def get(self, key: bytes, default: Any = None) -> Any:
        self.seen.add(key)
        return super().get(key, default)

    def __getitem__(self, key: bytes) -> bytes:
        self.seen.add(key)
        return super().__getitem__(key)

    def __setitem__(self, key: bytes, value: bytes) -> None:
        self.changed.add(key)
        super().__setitem__(key, value)

    def pop(self, key: bytes, *default: Any) -> Any:
        self.changed.add(key)
        return super().pop(key, *default)


def _recording_store() -> tuple[KeyValueStore, list[RecordingDict]]:
    store, notes = new_store(), []
    for keys in store.databases:
        notes.append(RecordingDict())
        keys._table.shards = [notes[-1]]
        keys._table.shard_at = [notes[-1]] * SHARDS
    return store, notes


def _user(names: Iterable[bytes], read_only: bytes | None = None) -> User:
    """Return a user who may read and write only ``names``, and may only read ``read_only``."""
    patterns = (
        ("R" if name == read_only else "RW", re.sub(rb"([][*?\\])", rb"\\\1", name))
        for name in names
    )
    return replace(default_user(), keys=tuple(patterns))


def _requests(seed: int) -> Iterator[tuple[CommandSpec, Argv]]:
    """Yield random valid requests for the commands that act on keys."""
    writer = HistoryGenerator(seed, for_redis=False)
    while True:
        argv = [_RENAMED.get(arg, arg) for arg in writer.random_args()]
        with suppress(KVError):
            spec = validate(argv)
            if spec.name not in _ABOUT_ALL:
                yield spec, argv


def _touched(
    store: KeyValueStore, notes: list[RecordingDict], spec: CommandSpec, argv: Argv
) -> set[bytes]:
    """Execute a request, and return the keys that it accessed."""
    for each in notes:
        each.seen.clear()
        each.changed.clear()
    if "write" in spec.flags and not registry.only_reads(spec, argv):
        store.apply(store.applied_index + 1, encode_payload(NOW, argv))
    else:
        with suppress(KVError):
            read_one(store, argv, NOW)
    return set().union(*(each.seen for each in notes))


@pytest.mark.parametrize(
    ("seed", "count"),
    [(0, 50), (1, 50), *(pytest.param(seed, 400, marks=pytest.mark.proof) for seed in range(20))],
)
def test_every_command_accesses_only_the_keys_in_its_key_spec(seed: int, count: int) -> None:
    store, notes = _recording_store()
    for spec, argv in islice(_requests(seed), count):
        names = registry.keys_of(spec, argv)
        if _user(names).denial(spec, argv) is not None:
            # their BY and GET patterns read other keys
            assert spec.name in {"SORT", "SORT_RO"}, argv
            continue
        seen = _touched(store, notes, spec, argv)
        changed = set().union(*(each.changed for each in notes))
        assert seen | changed <= {*names}, argv
        assert not changed or ("write" in spec.flags and not registry.only_reads(spec, argv)), argv
        if spec.name not in _KEEPS_NOTES:
            for name in changed:
                assert _user(names, read_only=name).denial(spec, argv) is not None, (argv, name)


@pytest.mark.cluster
@pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed")
def test_server_finds_the_same_keys_in_a_command_as_redis_does(
    tmp_path: Path,
) -> None:
    requests = [
        [b"COMMAND", b"GETKEYS", *argv]
        for spec, argv in islice(_requests(7), 5000)
        if argv != [b"PFMERGE", argv[1]]  # Redis runs this, but reports no key for it
        and argv[-1].upper() != b"WITHSCORE"  # Redis 7.0 lacks this option
    ]
    with redis_server(tmp_path) as address, Connection(address, 2) as redis:
        theirs = redis.ask(b"".join(map(encode_request, requests)), len(requests))
    for argv, answer in zip(requests, theirs, strict=True):
        if not answer.startswith(b"-ERR Invalid command"):
            assert encode_reply(registry.keys_of(registry.lookup(argv[2:]), argv[2:])) == answer
