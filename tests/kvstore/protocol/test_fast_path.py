"""Batched fast-path SETs and GETs have the same effect as executing them one by one."""

import random
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import nullcontext, suppress
from itertools import islice
from types import SimpleNamespace
from typing import cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.blocks import new_store
from kvstore.errors import KVError
from kvstore.node.client_state.client import Client
from kvstore.node.execution import reads
from kvstore.node.execution.request import Request
from kvstore.protocol.fast_path import FastPathGets, FastPathSets
from kvstore.protocol.parser import ParsedRequest
from kvstore.protocol.replies import Reply
from kvstore.protocol.resp import (
    encode_request,
    encode_short_replies,
    encode_strings,
    scan_complete_requests,
)
from kvstore.store.commands.request_parser import RequestParser
from kvstore.store.data.engine.dirty_rows import RowSlice, ScriptWorkerRowTracker
from kvstore.store.data.engine.execution_context import ExpiredKeysError
from kvstore.store.data.engine.local_key_state import WatchedKeys
from kvstore.store.state.entry_payload import (
    NO_ENVELOPE,
    decode_payload,
    encode_payload,
    encode_set_commands,
    merge_fast_path_sets,
)
from kvstore.store.state.store import KeyValueStore, Result
from raft.core.limits import SHARED_ENTRY_BYTES_MAX
from tests.support.states import NOW, small_blocks, state

NAMES = st.sampled_from([b"SET", b"set", b"SET", b"SeT", b"GET"])
ARGS = (
    st.sampled_from([b"", b"*3", b"$3", b"SET", b"\r\n", b"$3\r\nSET", b"*3\r\n$3"]) | st.binary()
)
REQUESTS = st.lists(st.lists(ARGS, max_size=3).map(lambda rest: [b"SET", *rest]), min_size=1)


def parsed(data: bytes) -> Sequence[ParsedRequest]:
    parser = RequestParser(1_000_000)
    parser.feed(data)
    return [item for item in parser.take() if not isinstance(item, KVError)]


@pytest.mark.slow
@given(
    st.lists(st.tuples(NAMES, ARGS, ARGS) | st.tuples(NAMES, ARGS), min_size=1, max_size=5),
    st.integers(0, 30),
    st.binary(max_size=3),
)
def test_optimized_parser_splits_requests_the_same_way_as_the_normal_parser(
    requests: list[tuple[bytes, ...]], cut: int, more: bytes
) -> None:
    """The optimized parser may also return nothing, which leaves the input to the normal parser."""
    data = b"".join(map(encode_request, requests))
    holds_line_end = any(b"\r\n" in arg for args in requests for arg in args)
    assert (len(scan_complete_requests(data)) == len(requests)) != holds_line_end

    for received in (data, data[: len(data) - cut], data[:-cut] + more + data[-cut:]):
        assert [*scan_complete_requests(received)] in ([], parsed(received))


def test_value_that_looks_like_resp_cannot_inject_a_command() -> None:
    inner = encode_request([b"SET", b"admin", b"me"])
    data = encode_request([b"SET", b"k", b"v\r\n" + inner.removesuffix(b"\r\n")])

    assert data.count(b"\r\n") == 2 * inner.count(b"\r\n")
    assert not scan_complete_requests(data)


def sets_of(pairs: Sequence[tuple[bytes, bytes]]) -> FastPathSets:
    sets = scan_complete_requests(b"".join(encode_request([b"SET", *pair]) for pair in pairs))
    assert isinstance(sets, FastPathSets)
    return sets


def test_pipelined_set_commands_are_merged_into_log_entries_of_limited_size() -> None:
    """Several clients' commands may share an entry, but one client's commands are never split."""
    runs = [sets_of([(b"%d" % n, b"x" * 1000)] * n) for n in (1, 10, 30, 30, 60, 1)]

    payloads = [encode_set_commands(NOW, group) for group in merge_fast_path_sets(runs)]

    assert [len(decode_payload(payload)[1]) for payload in payloads] == [41, 30, 60, 1]
    assert max(map(len, payloads[:2])) <= SHARED_ENTRY_BYTES_MAX
    assert [w for data in payloads for w in decode_payload(data)[1]] == [
        (NO_ENVELOPE, argv) for run in runs for argv in run
    ]


def test_truncated_or_extended_log_entry_payload_is_refused() -> None:
    payload = encode_set_commands(NOW, sets_of([(b"a", b"1"), (b"b", b"2")]))

    for data in (*(payload[:end] for end in range(len(payload))), payload + b"x", payload * 2):
        with pytest.raises(ValueError, match="payload"):
            decode_payload(data)


# ---- Batched and one by one ----------------------------------------------------------------------

KEYS = [b"%d" % number for number in range(30)]
# Other commands that the tests run on the same keys, between the batched SETs and GETs.
OTHERS = (
    *("SET {key} 1 PX 5", "SET {key} 1 EX 100", "PEXPIRE {key} 3", "EXPIREAT {key} 4102444800"),
    *(
        "DEL {key}",
        "APPEND {key} x",
        "RENAME {key} 3",
        "HSET {key} a 1 b 2",
        "HPEXPIRE {key} 4 FIELDS 1 a",
    ),
    *("RPUSH {key} 1 2 3", "SETRANGE {key} 50 long", "IN 1 SET {key} 2", "SWAPDB 0 1", "FLUSHDB"),
)


class Node:
    """A store together with everything that observes its changes, such as watches and saves."""

    def __init__(self, *, has_events: bool, is_copied: bool) -> None:
        self.store = new_store()
        self.store.context.events = [] if has_events else None
        self.copied = self.store.keys.dirty.cached_rows = (
            ScriptWorkerRowTracker() if is_copied else None
        )
        self.watch = WatchedKeys()
        self.saved: list[RowSlice] = []
        self.flush: Iterator[RowSlice] = iter(())

    def apply(self, data: bytes, *, together: bool) -> list[Reply]:
        index = self.store.applied_index + 1
        results = self.store.apply_fast_path_sets(index, data) if together else ()
        return [reply for reply, _ in results or self.store.apply_steps(index, data)]

    def simulate_activity(self, keys: Sequence[bytes], *, saves: bool, is_saved: bool) -> None:
        """Watch these keys, track them as the script worker does, and optionally begin a save."""
        self.store.keys.watches = {key: {self.watch} for key in keys}
        self.watch.is_touched = False
        if self.copied is not None:
            self.copied.sizes, self.copied.changed = dict.fromkeys(keys, 1), {}
        if saves:
            self.saved += self.flush
            with suppress(AssertionError):  # no save was in progress
                self.store.end_flush(saved=is_saved)
            self.flush = self.store.begin_flush().slices(nullcontext(), 3)
        self.saved += islice(self.flush, 2)

    def seen(self) -> object:
        """Return all the state that must be the same with and without the fast path."""
        store = self.store
        return (
            state(store),
            *(store.revision, store.memory_bytes, store.hash_at(store.applied_index)),
            *(
                store.context.events,
                store.expired_keys(NOW * 2, 1000),
                store.keys.scan_page(0, 1000),
            ),
            *(self.watch.is_touched, self.copied and [*self.copied.changed], self.saved),
        )


def gets_of(names: Sequence[bytes], database: int = 0) -> Request:
    run = scan_complete_requests(b"".join(encode_request([b"get", name]) for name in names))
    assert type(run) is FastPathGets
    return Request(
        cast(Client, SimpleNamespace(database=database, session_mode=None, acl_revision=0)),
        run,
        "read",
    )


def counts(store: KeyValueStore) -> Counter[str]:
    return Counter(hits=store.context.local.hits, misses=store.context.local.misses)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(16))
def test_batched_gets_return_the_same_replies_as_single_gets(seed: int) -> None:
    rng, store = random.Random(seed), new_store()
    with small_blocks():
        for now_ms in range(NOW, NOW + 150):
            line = rng.choice((*OTHERS, f"PEXPIREAT {{key}} {now_ms + 3}"))
            argv = line.format(key=rng.randrange(30)).encode().split()
            store.apply(store.applied_index + 1, encode_payload(now_ms, argv))
            sizes = rng.choices((1, 1, 2, 5), k=6)
            requests = [gets_of(rng.choices(KEYS, k=n), rng.randrange(2)) for n in sizes]

            before = counts(store)
            left = reads._read_fast_path_gets(store, requests, now_ms + 2, lambda: False)
            together, alone = counts(store) - before, Counter[str]()

            assert left == [request for request in requests if not request.is_fast_path]
            for request in requests:
                results: list[Result] = []
                before = counts(store)
                with suppress(ExpiredKeysError):
                    store.read_commands(
                        [*request.argvs], now_ms + 2, results, database=request.database
                    )
                replies = [reply for reply, _ in results]
                if request.is_fast_path:
                    alone += counts(store) - before
                    assert encode_strings(request.strings, 3) == encode_short_replies(results, 3)
                else:
                    keys = store.databases[request.database]
                    names = [name for _, name in request.argvs if name in keys]
                    assert any(not keys.is_alive(n) or type(keys.peek(n)) is str for n in names), (
                        replies
                    )
            assert together == alone


def test_batch_of_get_commands_stops_early_when_its_time_is_up() -> None:
    requests = [gets_of([b"k"] * 1000) for _ in range(9)]

    reads._read_fast_path_gets(new_store(), requests, NOW, is_late=lambda: True)

    assert [request.is_fast_path for request in requests] == [True] * 5 + [False] * 4


def test_encoder_for_short_strings_declines_large_replies() -> None:
    assert encode_strings([bytes(70_000)], 2) == encode_strings([bytes(40_000)] * 2, 2) == b""


def test_set_commands_give_the_same_state_with_or_without_the_decoding_cache() -> None:
    runs = [sets_of([(b"a", b"1")]), sets_of([(b"b", b"2"), (b"a", b"3")])]
    (sets,), stores = merge_fast_path_sets(runs), (new_store(), new_store())
    data = encode_set_commands(NOW, sets)

    stores[0].cache_decoded_sets(sets)
    results = [store.apply(store.applied_index + 1, data) for store in stores]

    assert (results[0], stores[0].state_hash) == (results[1], stores[1].state_hash)
    assert [*sets] == [*runs[0], *runs[1]]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(16))
def test_set_commands_have_the_same_effect_batched_or_one_by_one(seed: int) -> None:
    rng = random.Random(seed)
    nodes = [Node(has_events=seed % 4 == 0, is_copied=seed % 4 == 1) for _ in range(2)]
    now_ms = NOW
    with small_blocks():
        for _ in range(150):
            now_ms += rng.choice((0, 1, 5))
            keys = rng.sample(KEYS, rng.randrange(6))
            saves, is_saved = rng.random() < 0.1, rng.random() < 0.7
            line = rng.choice(OTHERS).format(key=rng.randrange(30)).encode()
            other = encode_payload(now_ms, line.split())
            names = rng.choices(KEYS, k=rng.choice((1, 3, 5, 20, 100)))
            runs = [sets_of([(name, b"%d" % rng.randrange(10**6)) for name in names])]
            sets = encode_set_commands(now_ms, FastPathSets.concat(runs))

            seen = []
            for node, together in zip(nodes, (True, False), strict=True):
                node.simulate_activity(keys, saves=saves, is_saved=is_saved)
                node.apply(other, together=False)
                replies = node.apply(sets, together=together)
                seen.append((replies, node.seen()))

            assert seen[0] == seen[1]
