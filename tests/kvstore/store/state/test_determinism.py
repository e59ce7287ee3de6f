"""Random commands have the same effect on a node that never restarts and on one that often does.

The layout of blocks, the members that SPOP takes and the point where a stream is trimmed may depend
only on the saved state.
"""

import random
import re
from collections.abc import Iterator, Sequence
from contextlib import nullcontext, suppress

import pytest

from benchmarks.blocks import new_store
from kvstore.errors import KVError
from kvstore.protocol.replies import Argv, LazyReply, Reply
from kvstore.protocol.resp import encode_reply
from kvstore.store.commands.dispatch import validate
from kvstore.store.data.engine.execution_context import ExpiredKeysError
from kvstore.store.state.entry_payload import IN_DATABASE, NO_ENVELOPE, Write, encode_batch
from kvstore.store.state.internal_entries import purge_request
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.transactions import ReadVersion, encode_exec
from tests.compatibility.redis_replies.histories import HistoryGenerator
from tests.support.effects import RecordedEffects
from tests.support.states import NOW, read_one, small_blocks
from tests.support.stored_rows import StoredRows


@pytest.fixture(autouse=True, scope="module")
def many_blocks() -> Iterator[None]:
    with small_blocks():
        yield


class Restarting:
    """A node that restarts from its saved state, and also serves reads."""

    def __init__(self) -> None:
        self.store = new_store()
        self._rows = StoredRows()
        self.effects = RecordedEffects(self.store)

    def restart(self) -> None:
        flush = self.store.begin_flush()
        self._rows = self._rows.with_slices(flush, flush.slices(nullcontext()))
        self.store.end_flush(saved=True)
        self.store = self._rows.load(self.store.applied_index)
        self.effects.follow(self.store)

    def read(self, argv: Argv, now_ms: int) -> Reply:
        with suppress(ExpiredKeysError):
            reply = read_one(self.store, argv, now_ms)
            if isinstance(reply, LazyReply):
                encode_reply(reply)
            return reply
        return None


def _run(
    rng: random.Random, writer: HistoryGenerator, dumps: Sequence[bytes]
) -> Iterator[tuple[Write, bool]]:
    """Yield valid random requests, each with whether it writes. RESTORE uses one of ``dumps``."""
    has_ids_of_time = rng.random() < 0.5
    while True:
        argv = writer.mutate(writer.random_args())
        if argv[0] == b"XADD" and has_ids_of_time:
            argv = [b"*" if re.fullmatch(rb"\d+-\d", arg) else arg for arg in argv]
        if argv[0] == b"RESTORE" and len(argv) > 3:
            argv[3] = rng.choice(dumps)
        with suppress(KVError):
            row = validate(argv)
            if not row.name.startswith("FLUSH") or rng.random() < 0.1:
                yield (IN_DATABASE[rng.choice((0, 0, 0, 1))], argv), "write" in row.flags


def _apply(store: KeyValueStore, now_ms: int, writes: Sequence[Write]) -> list[tuple[bytes, int]]:
    payload = encode_batch(now_ms, writes)
    results = store.apply(store.applied_index + 1, payload)
    return [(encode_reply(reply), revision) for reply, revision in results]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_frequent_restarts_change_neither_the_state_nor_the_replies(seed: int) -> None:
    rng = random.Random(seed)
    dumps = [b"none yet"]
    requests = _run(rng, HistoryGenerator(seed, for_redis=False), dumps)
    steady, restarting, now_ms = new_store(), Restarting(), NOW
    effects = RecordedEffects(steady)
    for _ in range(1500):
        now_ms += rng.choice((0, 0, 0, 1, 20, 2000))
        (envelope, argv), is_write = next(requests)
        if not is_write:
            reply = restarting.read(argv, now_ms)
            if argv[0] == b"DUMP" and isinstance(reply, bytes):
                dumps.append(reply)
            continue
        writes: list[Write] = [(envelope, argv)]
        while rng.random() < 0.3:
            write, is_write = next(requests)
            if is_write:
                writes.append(write)
        if rng.random() < 0.2:  # wrap the writes as the script runner does
            transaction = [(NO_ENVELOPE, encode_exec(writes))]
            writes = [
                (
                    NO_ENVELOPE,
                    encode_exec(transaction, read_version=ReadVersion(steady.revision, now_ms)),
                )
            ]
        due = steady.expired_keys(now_ms, 10)
        assert restarting.store.expired_keys(now_ms, 10) == due
        if due and rng.random() < 0.5:
            writes.append((NO_ENVELOPE, purge_request(due)))
        if rng.random() < 0.01:
            clock = [(NO_ENVELOPE, [b"CLOCK", b"%d" % rng.randrange(-3000, 3000)])]
            _apply(steady, now_ms, clock)
            _apply(restarting.store, now_ms, clock)

        before = steady.revision, steady.state_hash
        replies = _apply(steady, now_ms, writes)

        assert steady.revision > before[0] or steady.state_hash == before[1], writes
        assert _apply(restarting.store, now_ms, writes) == replies, writes
        assert restarting.store.state_hash == steady.state_hash, writes
        assert restarting.effects.take() == effects.take(), writes
        if rng.random() < 0.2:
            restarting.restart()
            assert restarting.store.state_hash == steady.state_hash, writes
            assert restarting.store.memory_bytes == steady.memory_bytes, writes
    assert steady.state_hash == steady.recompute_state_hash()
    _apply(steady, now_ms, [(NO_ENVELOPE, [b"FLUSHALL"])])
    assert {*steady.keys.blocks} <= {b""}, "blocks that nothing leads to"
