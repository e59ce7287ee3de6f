"""XREADGROUP CLAIM, XNACK, XDELEX and XACKDEL: cases that a comparison with Redis can't cover."""

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from benchmarks.blocks import new_store
from kvstore.node.connections.listener import TCPServer
from kvstore.protocol.replies import NULL_ARRAY
from kvstore.store.commands.blocking_conditions import WaitCondition, ms_until_claimable
from kvstore.store.data.engine.value_types import STREAM
from kvstore.store.data.stream.stream_state import open_stream
from kvstore.store.state.store import KeyValueStore
from tests.raft.support.clock import SteppedClock
from tests.support.effects import RecordedEffects
from tests.support.in_process.prompt_node import PromptNode, RawClient, blocked, client_of
from tests.support.processes.cluster import Cluster, eventually
from tests.support.states import NOW, flush, load, open_db, read_one, write, write_lines


@pytest.fixture
def store() -> KeyValueStore:
    """Return a store whose stream has the entries 1 to 4, with 1 to 3 pending for consumer c."""
    store = new_store()
    write_lines(store, *(f"XADD s {number} f v" for number in range(1, 5)), "XGROUP CREATE s g 0")
    write_lines(store, "XREADGROUP GROUP g c COUNT 3 STREAMS s >")
    return store


def _do(store: KeyValueStore, line: str, after_ms: int = 0) -> Any:
    return write(store, *line.encode().split(), stamp_ms=NOW + after_ms)


def _claim(store: KeyValueStore, idle_ms: int, after_ms: int) -> list[tuple[bytes, int, int]]:
    """Claim entries as consumer d, and return the id, idle time and delivery count of each."""
    reply = _do(store, f"XREADGROUP GROUP g d CLAIM {idle_ms} STREAMS s >", after_ms)
    return [] if reply is NULL_ARRAY else [(each[0], *each[2:]) for each in reply[0][1]]


def test_xreadgroup_claim_takes_the_longest_idle_entries_first(store: KeyValueStore) -> None:
    _do(store, "XCLAIM s g c 0 1", after_ms=40)

    assert _claim(store, 100, after_ms=99) == [(b"4-0", 0, 0)]
    assert _claim(store, 60, after_ms=100) == [(b"2-0", 100, 1), (b"3-0", 100, 1), (b"1-0", 60, 2)]
    assert _claim(store, 60, after_ms=101) == []


def test_xreadgroup_claim_is_unaffected_by_clock_jumps(store: KeyValueStore) -> None:
    _claim(store, 100, after_ms=0)
    _do(store, "CLOCK 600000")

    assert _claim(store, 100, after_ms=99) == []
    assert len(_claim(store, 100, after_ms=100)) == 4


def test_order_of_claimed_stream_entries_is_unchanged_by_a_restart(
    store: KeyValueStore, tmp_path: Path
) -> None:
    _do(store, "XNACK s g FAIL IDS 2 3 1")
    with open_db(tmp_path) as db:
        flush(store, db)
    restarted = load(tmp_path)

    for each in (store, restarted):
        assert [entry[0] for entry in _claim(each, 50, after_ms=0)] == [b"3-0", b"1-0", b"4-0"]
    assert restarted.state_hash == store.state_hash


@pytest.mark.parametrize("end", ["XACK s g 1 2 3 4", "XDELEX s DELREF IDS 4 1 2 3 4"])
def test_acknowledged_stream_entry_leaves_no_metadata_behind(
    store: KeyValueStore, end: str
) -> None:
    _claim(store, 0, after_ms=1)
    write_lines(store, "XNACK s g SILENT IDS 1 2", "XCLAIM s g c 0 3", end)

    assert {name[:1] for name in open_stream(store.keys, b"s").groups.names()} == {b"g", b"c", b"n"}


def test_xnacked_entries_stay_unowned_after_dump_and_restore(store: KeyValueStore) -> None:
    _do(store, "XNACK s g FATAL IDS 1 2")
    dump = read_one(store, [b"DUMP", b"s"], NOW)
    assert isinstance(dump, bytes)
    write(store, b"RESTORE", b"copy", b"0", dump)

    pending = read_one(store, b"XPENDING copy g 2 2 1".split(), NOW)
    assert pending == [[b"2-0", b"", -1, 2**63 - 1]]


@pytest.mark.parametrize(
    ("line", "effects"),
    [
        ("XACKDEL s g IDS 2 1 4", ["XDEL s 1-0", "XACK s g 1-0 4-0"]),
        ("XDELEX s DELREF IDS 1 2", ["XDEL s 2-0", "XACK s g 2-0"]),
        ("XDELEX s ACKED IDS 2 1 3", ["XDEL s 3-0"]),
        ("XTRIM s MAXLEN 3 DELREF", ["XTRIM s MAXLEN = 3", "XACK s g 1-0"]),
        ("XTRIM s MAXLEN 0 ACKED", ["XDEL s 3-0", "XTRIM s MAXLEN = 3", "XACK s g 3-0"]),
        (
            "XNACK s g FAIL IDS 1 1",
            [
                "XCLAIM s g  0 1-0 TIME 0 RETRYCOUNT 1 FORCE JUSTID",
                "XGROUP SETID s g 3-0 ENTRIESREAD 3",
            ],
        ),
    ],
)
def test_newer_stream_commands_are_rewritten_for_redis_7_replicas(
    store: KeyValueStore, line: str, effects: list[str]
) -> None:
    _do(store, "XACK s g 3")
    heard = RecordedEffects(store)

    _do(store, line)

    assert [b" ".join(argv).decode() for argv in heard.take()] == effects


def test_xackdel_and_xdelex_emit_an_xdel_event_but_xnack_emits_none(store: KeyValueStore) -> None:
    store.context.events = []

    write_lines(store, "XNACK s g FAIL IDS 1 1", "XACKDEL s g IDS 1 2", "XDELEX s IDS 1 3")

    assert [event.name for event in store.context.events] == ["xdel", "xdel"]


def test_wait_until_a_stream_entry_can_be_claimed_shrinks_as_the_entry_ages(
    store: KeyValueStore,
) -> None:
    _claim(store, 100, after_ms=0)

    with store.viewed_at(NOW + 30):
        assert ms_until_claimable(store.keys, b"s", WaitCondition(STREAM, b"g", claim_ms=100)) == 70


@pytest.mark.slow
@pytest.mark.parametrize(
    ("idle_ms", "cause"),
    [
        (300, "PING"),
        (900_000, "XNACK s g FAIL IDS 1 1"),
        (900_000, "XCLAIM s g c 0 1 IDLE 899900"),
    ],
)
def test_blocked_consumer_claims_a_pending_entry_once_it_has_been_idle_long_enough(
    clock: SteppedClock, server: TCPServer, node: PromptNode, idle_ms: int, cause: str
) -> None:
    client, waiting = client_of(server), RawClient(server)
    client.xgroup_create("s", "g", 0, mkstream=True)
    waiting.send_lines(f"XREADGROUP GROUP g d BLOCK 0 CLAIM {idle_ms} STREAMS s >")
    eventually(lambda: blocked(server) == 1, "the client is blocked")

    with client.pipeline() as transaction:
        transaction.xadd("s", {"f": "v"}, 1)
        transaction.xreadgroup("g", "c", {"s": ">"})
        transaction.execute()
    client.execute_command(*cause.split())  # type: ignore[no-untyped-call]

    clock.advance_until(waiting.has_reply, "the entry is idle enough")
    waiting.expect("*1 *2 $1 s *1 *4 $3 1-0 *2 $1 f $1 v")
    assert len(node.entries) < 15  # Polling would have added many more entries.


@pytest.mark.cluster
@pytest.mark.proof
def test_consumer_blocked_at_a_secondary_can_claim_a_pending_entry(trio: Cluster) -> None:
    with closing(trio.resp(trio.secondaries()[0])) as client:
        for line in (
            "XGROUP CREATE s g 0 MKSTREAM",
            "XADD s 1 f v",
            "XREADGROUP GROUP g c STREAMS s >",
        ):
            client.ask(*line.split())

        reply: Any = client.ask(
            *["XREADGROUP", "GROUP", "g", "d", "BLOCK", "0", "CLAIM", "500", "STREAMS", "s", ">"]
        )

    ((entry_id, _, idle_ms, deliveries),) = reply[0][1]
    assert (entry_id, deliveries) == (b"1-0", 1)
    assert idle_ms >= 500
    trio.await_in_sync()


@pytest.mark.parametrize(
    ("line", "length"),
    [
        ("XTRIM s MAXLEN ~ 0 LIMIT 2 ACKED", 4),
        ("XTRIM s MINID ~ 9 LIMIT 2 ACKED", 4),
        ("XADD s ACKED MAXLEN ~ 0 5 f v", 5),
        ("XTRIM s MAXLEN ~ 0 LIMIT 3 ACKED", 3),
        ("XTRIM s MAXLEN ~ 0 LIMIT 0 ACKED", 3),
        ("XTRIM s MAXLEN 0 ACKED", 3),
    ],
)
def test_xtrim_counts_unacknowledged_entries_toward_its_limit(
    store: KeyValueStore, line: str, length: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.store.data.stream.stream_commands._TRIMMED_MAX", 2)
    _do(store, "XACK s g 3")

    _do(store, line)

    assert read_one(store, [b"XLEN", b"s"], NOW) == length


@pytest.mark.parametrize(("level", "entries_read"), [(8, 2), (9, 7)])
def test_consumer_group_lag_after_xtrim_counts_only_remaining_entries(
    level: int, entries_read: int
) -> None:
    """``entries-read`` is replicated state, so a log below level 9 keeps its way of counting."""
    store = KeyValueStore()
    write_lines(store, f"LEVEL {level} test", *(f"XADD s {number} f v" for number in range(1, 8)))
    write_lines(store, "XGROUP CREATE s g 0", "XREADGROUP GROUP g c COUNT 1 STREAMS s >")

    _do(store, "XTRIM s MAXLEN 1")
    assert read_one(store, b"XINFO GROUPS s".split(), NOW)[0][b"lag"] == 1
    _do(store, "XREADGROUP GROUP g c STREAMS s >")
    assert read_one(store, b"XINFO GROUPS s".split(), NOW)[0][b"entries-read"] == entries_read


def test_xinfo_stream_full_shows_nacked_count_only_if_entries_are_nacked(
    store: KeyValueStore,
) -> None:
    def count() -> object:
        return read_one(store, b"XINFO STREAM s FULL".split(), NOW)[b"groups"][0].get(
            b"nacked-count"
        )

    assert count() is None
    _do(store, "XNACK s g FAIL IDS 2 1 3")
    assert count() == 2
    _do(store, "XCLAIM s g d 0 1")
    assert count() == 1
