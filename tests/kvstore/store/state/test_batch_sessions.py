"""Batch sessions in the replicated state: their expiry, their limits and their cached replies."""

import struct
from contextlib import nullcontext
from pathlib import Path
from random import Random
from zlib import crc32

import pytest

from benchmarks.blocks import new_store
from kvstore.errors import KVError
from kvstore.protocol.batch_tag import BatchTag
from kvstore.protocol.fast_path import CRLF, parse_fast_path_sets
from kvstore.protocol.resp import encode_request
from kvstore.store.state import batch_sessions, memory_budget
from kvstore.store.state.batch_sessions import BATCH_SESSION_TTL_MS
from kvstore.store.state.entry_payload import (
    NO_ENVELOPE,
    Envelope,
    decode_payload,
    encode_batch,
    encode_set_commands,
    inline_envelope,
    split_envelope,
)
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.transactions import ReadVersion, encode_exec
from tests.kvstore.store.commands.test_undo_blocking_pop import BEFORE, TAKES, contents
from tests.support.states import flush, load, open_db, read_one
from tests.support.stored_rows import StoredRows

NOW = 1_700_000_000_000
FIRST = NOW * 10**6


class Node:
    def __init__(self) -> None:
        self.store, self.now_ms = new_store(), NOW

    def apply(self, payload: bytes) -> list:
        results = self.store.apply(self.store.applied_index + 1, payload)
        assert self.store.state_hash == self.store.recompute_state_hash()
        return [r.resp_code if isinstance(r, KVError) else r for r, _ in results]

    def write(self, argv, envelope=NO_ENVELOPE):
        return self.apply(encode_batch(self.now_ms, [(envelope, argv)]))[0]

    def do(self, line: str, session=1, batch=0, attempt=0, position=0):
        tag = BatchTag(session, FIRST + batch, attempt, position, 0)
        return self.write(line.encode().split(), Envelope(batch_tag=tag))

    def fence(self, session=1, batch=0, attempt=1):
        return self.write([b"FENCE", *numbers(session, FIRST + batch, attempt)])

    def get(self, key: bytes):
        return read_one(self.store, [b"GET", key], self.now_ms)

    def replies(self, session=1):
        return self.store.sessions.batches.get(session).replies


def numbers(*values: int) -> list[bytes]:
    return [b"%d" % value for value in values]


def test_duplicate_or_out_of_order_write_from_a_client_is_rejected():
    node = Node()
    assert node.do("INCR n", batch=1, position=3) == 1

    assert node.do("INCR n", batch=1, position=3) == "RESUME"
    assert node.do("INCR n", batch=1, position=2) == "RESUME"
    assert node.do("INCR n", batch=0, position=9) == "RESUME"
    assert node.do("INCR n", batch=1, position=4) == 2


def test_late_write_from_an_earlier_attempt_is_rejected_after_the_client_retries():
    node = Node()
    node.do("INCR n")
    assert node.fence(attempt=2) == "OK"

    assert node.do("INCR n", position=1) == "RESUME"
    assert node.fence(attempt=1) == "RESUME"
    assert node.do("INCR n", attempt=2, position=0) == "RESUME"
    assert node.replies() == {0: (b":1\r\n",)}


def test_retry_of_a_write_is_rejected_after_the_client_session_expires():
    node = Node()
    node.do("INCR n")
    node.now_ms += BATCH_SESSION_TTL_MS

    assert node.do("INCR n") == node.fence() == "EXPIRED"
    assert node.do("INCR n", batch=1) == 2


def test_least_recently_used_session_is_dropped_at_the_limit(monkeypatch):
    monkeypatch.setattr(batch_sessions, "BATCH_SESSIONS_MAX", 2)
    node = Node()
    for session, batch in ((1, 1), (2, 2), (1, 3), (3, 4)):
        node.do("INCR n", session, batch)

    assert (node.fence(2, 2), node.fence(1, 3), node.fence(3, 4)) == ("EXPIRED", "OK", "OK")


def test_request_with_a_timestamp_far_in_the_future_is_rejected():
    node = Node()

    assert node.do("INCR n", batch=2 * BATCH_SESSION_TTL_MS * 10**6) == "RESUME"
    assert len(node.store.sessions.batches) == 0
    assert node.do("INCR n") == 1, "an ordinary batch is still accepted"


def test_cached_session_replies_do_not_affect_the_state_hash(monkeypatch):
    """Cached replies may differ between nodes, as those of RANDOMKEY or OBJECT IDLETIME do."""
    monkeypatch.setattr(batch_sessions, "ALL_REPLIES_BYTES_MAX", 5000)
    small, large = Node(), Node()
    for session in range(1, 6):
        small.do("KEEP x", session)
        large.do("KEEP " + "x" * 2000, session)

    assert small.store.state_hash == large.store.state_hash
    assert small.replies(1) and large.replies(1) is None
    assert large.do("INCR n") == small.do("INCR n") == "RESUME"
    assert large.store.sessions.batches.memory_bytes < 10_000


def test_restart_preserves_which_sessions_are_live_and_which_have_expired(
    tmp_path: Path, monkeypatch
):
    monkeypatch.setattr(batch_sessions, "BATCH_SESSIONS_MAX", 2)
    node = Node()
    for session, batch in ((1, 1), (2, 2), (3, 3), (2, 4)):
        node.do("INCR n", session, batch)
    with open_db(tmp_path) as db:
        flush(node.store, db)
    again = Node()
    again.store = load(tmp_path)

    assert again.replies(2) == {0: [b":4\r\n"]}
    assert again.fence(1, 1) == node.fence(1, 1) == "EXPIRED"
    # Opening session 4 makes both nodes evict session 3.
    assert again.do("INCR n", 4, 5) == node.do("INCR n", 4, 5) == 5
    assert again.store.state_hash == node.store.state_hash


def test_replies_kept_for_retries_use_under_five_percent_of_maxmemory():
    node = Node()
    batches = node.store.sessions.batches
    node.store.local.kept_replies_bytes_max = memory_budget.kept_replies_bytes_max(128 << 20)
    for session in range(1, 21):
        node.do("KEEP " + "x" * 900_000, session)

    assert batches.memory_bytes < (128 << 20) // 20


@pytest.mark.parametrize("has_resumed", [False, True])
def test_unconfirmed_pop_is_undone_unless_the_client_has_reconnected(has_resumed):
    node = Node()
    node.write(b"RPUSH q a".split())
    node.do(f"DELIVER 0:1:{FIRST} BLPOP q 0")
    assert node.do(f"ONCE ACK 1 {FIRST}", batch=1) == 1
    if has_resumed:
        node.fence(batch=1)

    for _ in range(2):
        node.write([b"UNACK", *numbers(1, FIRST + 1, 0, FIRST), b"LPUSH", b"q", b"a"])
    assert read_one(node.store, [b"LLEN", b"q"], NOW) == (0 if has_resumed else 1)
    assert node.replies()[0] == (b":%d\r\n" % has_resumed,)


def test_popped_element_is_put_back_if_the_client_never_received_it():
    node = Node()
    node.write(b"RPUSH q a b".split())
    name = f"0:1:{FIRST}"
    node.do(f"DELIVER {name} BLPOP q 0")

    node.write([b"UNACK", *numbers(1, FIRST + 1, 0, FIRST), b"LPUSH", b"q", b"a"])

    assert node.replies()[0] == (b":0\r\n",)
    assert read_one(node.store, b"LRANGE q 0 -1".split(), NOW) == [b"a", b"b"]
    assert node.write([b"REQUEUE", name.encode()]) == 0


def test_restoring_a_backup_expires_client_sessions():
    node = Node()
    node.do("INCR n")
    node.write([b"RENEW", b"1000"])

    assert node.fence() == "EXPIRED"


def test_script_writes_nothing_if_the_client_has_already_retried_it():
    node = Node()
    node.fence()
    keep = Envelope(batch_tag=BatchTag(1, FIRST, 0, 0, 0)), [b"KEEP", b":1\r\n"]
    version = ReadVersion(node.store.revision, NOW)

    assert node.write(encode_exec([keep, (NO_ENVELOPE, [b"INCR", b"n"])], None, version)) is None
    assert node.get(b"n") is None


@pytest.mark.parametrize("is_fenced", [False, True])
def test_rejecting_a_write_of_one_client_does_not_affect_other_clients(is_fenced):
    node = Node()
    if is_fenced:
        node.fence()
    data = b"".join(encode_request([b"SET", key, b"1"]) for key in (b"a", b"b", b"c"))
    runs = [(BatchTag(1, FIRST, 0, 0, 0), 1), (BatchTag(2, FIRST, 0, 0, 0), 2)]
    replies = node.apply(
        encode_set_commands(NOW, parse_fast_path_sets(data, data.split(CRLF)), runs)
    )

    assert replies == ["RESUME" if is_fenced else "OK", "OK", "OK"]
    assert node.get(b"a") == (None if is_fenced else b"1")
    assert node.replies(2) == dict.fromkeys((0, 1), (b"+OK\r\n",))


def test_write_keeps_its_database_and_session_when_encoded_in_the_raft_log():
    tag = BatchTag(2**62 - 1, 2**63 - 1, 999, 999, 7)
    envelopes = [Envelope(3, (1, 2, 1), tag), NO_ENVELOPE, Envelope(batch_tag=tag)]
    writes = [(envelope, [b"INCR", b"n"]) for envelope in envelopes]

    assert decode_payload(encode_batch(NOW, writes)) == (NOW, writes)
    assert [split_envelope(inline_envelope(write)) for write in writes] == writes


# ---- ONCE NACK ----


def pop_and_ack(node: Node, session: int = 1, pop: str = "BLPOP q 0") -> None:
    node.do(f"DELIVER {session}:{session}:{FIRST} {pop}", session)
    assert node.do(f"ONCE ACK {session} {FIRST}", session, batch=1) == 1


def nack(node: Node, session: int = 1) -> int:
    return node.write([b"ONCE", b"NACK", *numbers(session, FIRST)])


@pytest.mark.parametrize("is_acked", [False, True])
@pytest.mark.parametrize("pop", TAKES)
def test_returning_a_popped_element_twice_puts_back_only_one_copy(pop, is_acked):
    node = Node()
    for line in BEFORE:
        node.write(line.encode().split())
    before = contents(node.store)
    node.do(f"DELIVER 0:1:{FIRST} {pop}")
    if is_acked:
        assert node.do(f"ONCE ACK 1 {FIRST}", batch=1) == 1

    assert [nack(node), nack(node)] == [1, 0]
    assert node.write([b"REQUEUE", b"0:1:%d" % FIRST]) == 0
    assert node.do(f"ONCE ACK 1 {FIRST}", batch=2) == 0
    assert contents(node.store) == before


@pytest.mark.parametrize("nack_is_first", [False, True])
def test_popped_element_is_not_duplicated_if_client_and_server_both_put_it_back(nack_is_first):
    node = Node()
    node.write(b"RPUSH q a".split())
    pop_and_ack(node)

    assert not nack_is_first or nack(node) == 1
    node.write([b"UNACK", *numbers(1, FIRST + 1, 0, FIRST), b"LPUSH", b"q", b"a"])
    assert nack(node) == 0
    assert read_one(node.store, [b"LLEN", b"q"], NOW) == 1


@pytest.mark.parametrize("event", ["resumed ACK", "next batch", "expiry"])
def test_client_cannot_put_back_a_popped_element_after_its_next_request(event):
    node = Node()
    node.write([b"RPUSH", b"q", b"x" * 100_000])
    pop_and_ack(node)

    if event == "expiry":
        node.now_ms += BATCH_SESSION_TTL_MS
    else:
        node.fence(batch=1 if event == "resumed ACK" else 2)
    assert nack(node) == (event == "resumed ACK")
    assert node.store.sessions.batches.memory_bytes < 10_000


def test_client_can_still_put_back_a_popped_element_after_the_node_restarts(
    tmp_path: Path, monkeypatch
):
    monkeypatch.setattr(batch_sessions, "UNDO_RECORDS_BYTES_MAX", 3500)
    node, again = Node(), Node()
    node.store.local.kept_replies_bytes_max = 0
    node.write([b"RPUSH", b"q", *[b"x" * 1000] * 4])
    for session in (1, 2, 3):
        pop_and_ack(node, session)
    node.fence(1, batch=1)
    with open_db(tmp_path) as db:
        flush(node.store, db)
    again.store = load(tmp_path)

    for each in (node, again):
        pop_and_ack(each, 4)
        assert [nack(each, session) for session in (1, 2, 3, 4)] == [1, 0, 1, 1]
    assert again.store.state_hash == node.store.state_hash


def test_memory_for_popped_elements_that_may_be_put_back_is_limited():
    node, limit = Node(), 32 << 20
    node.store.local.kept_replies_bytes_max = 0
    for session, size_bytes in enumerate([900_000] * 4 + [3_000_000], 1):
        node.write([b"RPUSH", b"q", b"x" * size_bytes])
        node.do(f"DELIVER {session}:{session}:{FIRST} BLPOP q 0", session)
        ack = NO_ENVELOPE, [b"ONCE", b"ACK", *numbers(session, FIRST)]
        node.apply(encode_batch(NOW, [ack], memory_limit=limit))

    assert [nack(node, session) for session in range(1, 6)] == [0, 0, 1, 1, 0]


def test_confirmed_pop_gives_the_same_data_checksum_as_in_version_0_7():
    node = Node()
    node.store = KeyValueStore()
    node.write(b"LEVEL 8 0.7.0".split())
    node.write(b"RPUSH q a".split())
    pop_and_ack(node)

    head = struct.pack(">QQHHQ", 1, FIRST + 1, 0, 1, FIRST)
    assert node.store.sessions.batches.hash == crc32(head)


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.slow
def test_sessions_are_saved_consistently_despite_concurrent_writes(seed, monkeypatch):
    """A running save must learn of each session change beforehand, or it writes a corrupt state."""
    monkeypatch.setattr(batch_sessions, "UNDO_RECORDS_BYTES_MAX", 200)
    node, stored, random = Node(), StoredRows(), Random(seed)
    node.write([b"RPUSH", b"q", *[b"x" * 50] * 60])
    batches, pops = dict.fromkeys((1, 2, 3), 0), dict.fromkeys((1, 2, 3), FIRST)

    def step():
        session = random.choice([*batches])
        batch = batches[session] = batches[session] + 1
        pop = pops[session]
        match random.choice(["pop", "pop", "ack", "ack", "nack", "unack", "fence", "expire"]):
            case "pop":
                pop = pops[session] = FIRST + batch
                node.do(f"DELIVER {session}{batch}:{session}:{pop} BLPOP q 0", session, batch)
            case "ack":
                node.do(f"ONCE ACK {session} {pop}", session, batch)
            case "nack":
                node.write([b"ONCE", b"NACK", *numbers(session, pop)])
            case "unack":
                node.write(
                    [b"UNACK", *numbers(session, FIRST + batch, 0, pop), b"LPUSH", b"q", b"x"]
                )
            case "fence":
                node.fence(session, batch)
            case _:
                node.now_ms += BATCH_SESSION_TTL_MS // 3

    for _ in range(30):
        begun = node.store.begin_flush()
        for _ in range(random.randint(1, 3)):
            step()
        stored = stored.with_slices(begun, begun.slices(nullcontext(), rows_max=1))
        node.store.end_flush(saved=True)

        assert stored.load(1).state_hash == stored.state_hash
