"""A real Redis that loads a snapshot and replays the replication stream has the store's data."""

import random
import shutil
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import pytest

from benchmarks.blocks import new_store
from kvstore.errors import KVError
from kvstore.node.persistence import rdb_writer
from kvstore.protocol.replies import Argv
from kvstore.protocol.resp import encode_request
from kvstore.store.commands.dispatch import validate
from kvstore.store.data.dump import decode_dump
from kvstore.store.data.rdb.serialization import (
    NO_CONSUMER,
    RdbValue,
    StreamValue,
    canonical_form,
    strip_field_expiries,
)
from kvstore.store.data.rdb_value_conversion import export_value
from kvstore.store.state.entry_payload import IN_DATABASE, NO_ENVELOPE, Write, encode_batch
from kvstore.store.state.internal_entries import purge_request
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.transactions import encode_exec
from tests.compatibility.redis_replies import newer
from tests.compatibility.redis_replies.histories import random_writes
from tests.compatibility.redis_replies.servers import Connection, redis_server
from tests.support.effects import RecordedEffects
from tests.support.states import flush, open_db, snapshot, write, write_lines

pytestmark = pytest.mark.skipif(
    not shutil.which("redis-server"), reason="redis-server is not installed"
)

# The store's clock starts just before the expiry times in the random requests. That is in the year
# 2100, so Redis never expires a key by itself, just as a replica would not.
NOW: Final = 4_102_444_800_000 - 60_000


def _without_times(content: RdbValue) -> RdbValue:
    """Zero the consumers' and pending entries' times, which Redis takes from its own clock."""
    if not isinstance(content, StreamValue):
        return canonical_form(content)
    groups = [
        group._replace(
            # A replica keeps the nameless owner of the entries that XNACK has released.
            consumers=dict.fromkeys(sorted(group.consumers.keys() - {NO_CONSUMER}), 0),
            active_times={},
            pending=[each._replace(delivered_ms=0) for each in group.pending],
        )
        for group in content.groups
    ]
    return content._replace(groups=groups)


def _execute(redis: Connection, commands: Sequence[Argv]) -> None:
    """Send the commands to Redis, and assert that none gets an error."""
    replies = redis.ask(b"".join(map(encode_request, commands)), len(commands))
    refused = [(c, r) for c, r in zip(commands, replies, strict=True) if r[:1] == b"-"]
    assert not refused


def _compare(store: KeyValueStore, redis: Connection, slack_ms: int) -> None:
    for keys in map(store.databases.__getitem__, range(3)):
        _execute(redis, [[b"SELECT", b"%d" % keys.number]])
        for key in keys:
            dump, expiry = redis.ask(
                encode_request([b"DUMP", key]) + encode_request([b"PEXPIRETIME", key]), 2
            )
            assert dump != b"$-1\r\n", key
            theirs = decode_dump(dump[dump.index(b"\r\n") + 2 : -2])
            ours = strip_field_expiries(export_value(keys, keys.peek(key)))
            assert _without_times(theirs) == _without_times(ours), key
            deadline_ms = keys.expiry_ms(key)
            unix_ms = -1 if deadline_ms is None else deadline_ms + keys.context.clock_offset_ms
            assert abs(int(expiry[1:]) - unix_ms) <= slack_ms, key
        assert redis.ask(encode_request([b"DBSIZE"])) == [b":%d\r\n" % len(keys)]


class _History:
    """A store to which random writes are applied."""

    def __init__(self, seed: int) -> None:
        self.store = new_store()
        # Odd seeds also correct the clock, which shifts Unix expiry times here but not in Redis.
        self.shift_ms = 3000 * (seed % 2)
        self._rng = random.Random(seed)
        self._requests = random_writes(self._rng, seed)
        self._now_ms = NOW

    def advance(self, entries: int) -> None:
        """Apply this many random log entries, and then delete the expired keys."""
        rng = self._rng
        for _ in range(entries):
            self._now_ms += rng.choice((0, 0, 0, 1, 20, 2000))
            writes = [next(self._requests) for _ in range(rng.choice((1, 1, 1, 3)))]
            if rng.random() < 0.2:
                writes = [(NO_ENVELOPE, encode_exec(writes))]
            if self.shift_ms and rng.random() < 0.01:
                offset_ms = rng.randrange(-self.shift_ms, self.shift_ms)
                writes = [(NO_ENVELOPE, [b"CLOCK", b"%d" % offset_ms])]
            self._apply(writes)
        for envelope in IN_DATABASE[:2]:
            while due := self.store.expired_keys(self._now_ms, 10, envelope.database):
                self._apply([(envelope, purge_request(due))])

    def _apply(self, writes: Sequence[Write]) -> None:
        index = self.store.applied_index + 1
        self.store.apply(index, encode_batch(self._now_ms, writes))


@pytest.mark.parametrize(
    "seed",
    [
        *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(4)),
        *(pytest.param(seed, marks=pytest.mark.proof) for seed in range(4, 14)),
    ],
)
def test_real_redis_has_the_same_data_after_replaying_the_replication_stream(
    tmp_path: Path, seed: int
) -> None:
    history = _History(seed)
    store, slack_ms = history.store, 2 * history.shift_ms
    history.advance(200)
    with open_db(tmp_path) as db:
        flush(store, db)
        (tmp_path / "state").write_bytes(snapshot(db))
    with (tmp_path / "dump.rdb").open("wb") as file, pytest.MonkeyPatch.context() as patch:
        # Redis 7.0 refuses a dump in which hash fields have an expiry.
        patch.setattr(
            rdb_writer, "export_value", lambda *what: strip_field_expiries(export_value(*what))
        )
        rdb_writer.write_rdb(tmp_path / "state", file)
    effects = RecordedEffects(store)

    with redis_server(tmp_path) as address, Connection(address, 2) as redis:
        _compare(store, redis, 0)
        selected = b"0"
        for _ in range(60):
            history.advance(20)
            _execute(redis, [[b"SELECT", selected], *(commands := effects.take())])
            selected = next((c[1] for c in reversed(commands) if c[0] == b"SELECT"), selected)
            _compare(store, redis, slack_ms)


@pytest.mark.slow
def test_real_redis_removes_the_same_members_by_name_if_their_scores_differ(tmp_path: Path) -> None:
    rng, store = random.Random(1), new_store()
    effects = RecordedEffects(store)
    for key in range(200):
        names = rng.sample("abcdef", rng.randint(2, 5))
        members = " ".join(f"{rng.randint(0, 1)} {name}" for name in names)
        write_lines(store, f"ZADD {key} {members}")
        for _ in range(2):
            low, high = sorted(rng.sample("abcdef", 2))
            write_lines(store, f"ZREMRANGEBYLEX {key} [{low} [{high}")

    with redis_server(tmp_path) as address, Connection(address, 2) as redis:
        _execute(redis, effects.take())

        _compare(store, redis, 0)


@pytest.mark.slow
def test_newer_stream_commands_are_rewritten_to_have_the_same_effect_in_redis_7(
    tmp_path: Path,
) -> None:
    with redis_server(tmp_path) as address, Connection(address, 2) as redis:
        for seed in range(1, 16):
            store = new_store()
            effects = RecordedEffects(store)
            _execute(redis, [[b"FLUSHALL"], [b"SELECT", b"0"]])
            for argv in newer.requests(seed):
                with suppress(KVError):
                    if "write" in validate(argv).flags:
                        write(store, *argv)
            _execute(redis, effects.take())
            (dump,) = redis.ask(encode_request([b"DUMP", b"s"]))

            theirs = decode_dump(dump[dump.index(b"\r\n") + 2 : -2])
            ours = export_value(store.keys, store.keys.peek(b"s"))
            assert _entries_and_pending(theirs) == _entries_and_pending(ours), seed


def _entries_and_pending(stream: RdbValue) -> object:
    """Return a stream's entries, and each pending entry's consumer and delivery count."""
    assert isinstance(stream, StreamValue)
    entries = dict(stream.entries)
    return entries, [
        [(each.id, each.consumer, each.deliveries) for each in group.pending if each.id in entries]
        for group in stream.groups
    ]
