"""Exactly once: a write with a serial number is executed once, and a retry gets the same reply.

The simulator adds random histories of sessions, with lost replies, failovers and snapshots.
Source: thesis 6.3.
"""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.blocks import new_store
from kvstore.errors import AnswerForgottenError, KVError
from kvstore.protocol.replies import OK, DeduplicatedReply, Reply
from kvstore.protocol.resp import encode_reply
from kvstore.store.state import sessions
from kvstore.store.state.entry_payload import NO_ENVELOPE, encode_payload, split_envelope
from kvstore.store.state.sessions import (
    ANSWERS_BYTES_MAX,
    SERIALS_MAX,
    SESSION_TTL_MS,
)
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.transactions import encode_exec
from kvstore.version import PROGRAM
from raft.core.errors import NewerProgramNeededError
from tests.support.program import ROOT
from tests.support.states import apply_one, flush, load, open_db, read_one, write, write_lines

NOW = 1_700_000_000_000


class Node:
    """A store, a clock that is frozen until it is set, and one session."""

    def __init__(self) -> None:
        self.store = KeyValueStore()
        self.now_ms = NOW
        self.session = self.open()

    def write(self, *argv: bytes) -> Reply:
        """Apply the command as the next entry, and return its reply. An error is ``CODE text``."""
        reply = apply_one(self.store, encode_payload(self.now_ms, argv))
        assert self.store.state_hash == self.store.recompute_state_hash()
        return comparable(reply)

    def open(self) -> int:
        session = self.write(b"SESSION", b"OPEN")
        assert isinstance(session, int)
        return session

    def do(self, serial: int, line: str, first: int = 1, session: int | None = None) -> Reply:
        """Run ``line`` in a session. A cached reply is returned as ``["again", reply]``."""
        numbers = (session or self.session, serial, first)
        return self.write(b"SESSION", b"DO", *(b"%d" % n for n in numbers), *to_argv(line))

    def get(self, key: bytes) -> Reply:
        return read_one(self.store, [b"GET", key], self.now_ms)


def to_argv(line: str) -> list[bytes]:
    return [arg.encode() for arg in line.split()]


def comparable(reply: Reply) -> Reply:
    if isinstance(reply, DeduplicatedReply):
        return ["again", comparable(reply.reply)]
    return f"{reply.code} {reply}" if isinstance(reply, KVError) else reply


@pytest.fixture
def node() -> Node:
    return Node()


# ---- Once ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("before", "line", "reply"),
    [
        ("SET k 1", "INCR k", 2),
        ("SET k 1", "APPEND k 23", 3),
        ("SET k 1", "GETSET k 2", b"1"),
        ("SET k 1", "GETDEL k", b"1"),
        ("SET k 1", "DEL k", 1),
        ("DEL k", "SET k 1 NX", OK),
        ("SET k 1", "SET k 2 NX", None),
        ("SET k 1", "SET k 2 IFEQ 1 GET", b"1"),
        ("SET k 1", "MSET k 2 l 3", OK),
        ("SET k 1", "FLUSHALL", OK),
        ("SET k 1", "PEXPIRE k 100 NX", 1),
        ("SET k x", "INCR k", "BAD_REQUEST value is not an integer or out of range"),
    ],
)
def test_retried_write_returns_the_original_reply_and_changes_nothing(
    node: Node, before: str, line: str, reply: Reply
) -> None:
    node.write(*to_argv(before))
    assert node.do(1, line) == reply
    done = (node.store.state_hash, node.store.memory_bytes, node.get(b"k"))

    assert node.do(1, line) == ["again", reply]
    assert node.do(1, line) == ["again", reply]
    assert (node.store.state_hash, node.store.memory_bytes, node.get(b"k")) == done


def test_retried_cas_returns_its_original_result(node: Node) -> None:
    """If the CAS ran again, it would see its own write and reply MISMATCH."""
    version = node.do(1, "CAS k 0 x")

    assert node.do(1, "CAS k 0 x") == ["again", version]
    refused = node.do(2, "CAS k 0 y")
    assert refused == f"MISMATCH the key is at version {version}, not at version 0"
    node.write(b"DEL", b"k")
    assert node.do(2, "CAS k 0 y") == ["again", refused]
    assert node.get(b"k") is None


def test_retry_of_a_failed_cas_command_gets_the_original_error(
    node: Node,
) -> None:
    """The cached error keeps its attributes, not just its text."""
    node.write(b"SET", b"k", b"1")
    argv = [b"SESSION", b"DO", b"%d" % node.session, b"1", b"1", b"CAS", b"k", b"99", b"x"]

    first = apply_one(node.store, encode_payload(NOW, argv))
    again = apply_one(node.store, encode_payload(NOW, argv))

    assert isinstance(again, DeduplicatedReply)
    assert vars(again.reply) == vars(first) == {"version": 2}
    assert again.revision == node.store.applied_index - 1


# ---- What is forgotten ---------------------------------------------------------------------------


def test_late_duplicate_of_an_acknowledged_write_is_rejected(
    node: Node,
) -> None:
    """``first`` acknowledges all lower serials, so the session drops their cached replies."""
    base = node.store.memory_bytes
    for serial in (1, 2, 3):
        node.do(serial, "INCR n")
    node.do(4, "INCR n", first=3)

    assert node.do(3, "INCR n") == ["again", 3]
    for serial in (1, 2):
        reply = str(node.do(serial, "INCR n"))
        assert reply.startswith(f"FORGOTTEN the answer to write {serial} is no longer kept")
    assert node.get(b"n") == b"4"
    node.do(1000, "DEL n", first=1000)
    assert node.store.memory_bytes < base + 1000


def test_acknowledged_sequence_number_of_a_session_never_moves_back(node: Node) -> None:
    """Requests on different connections may arrive out of order."""
    node.do(5, "INCR n", first=5)

    assert node.do(6, "INCR n", first=2) == 2
    assert str(node.do(4, "INCR n", first=2)).startswith("FORGOTTEN")


def test_client_can_skip_far_ahead_in_its_request_numbers(node: Node) -> None:
    """Dropping cached replies must not loop over all the skipped numbers."""
    node.do(1, "INCR n")

    assert node.do(2**62, "INCR n", first=2**62) == 2


@pytest.mark.parametrize("level", [1, PROGRAM.level])
def test_retry_of_a_write_whose_reply_was_too_large_to_cache_is_rejected(
    node: Node, level: int
) -> None:
    node.write(b"LEVEL", b"%d" % level, b"test")
    node.write(b"SESSION", b"OPEN", b"77")
    node.write(b"SET", b"k", b"x" * (ANSWERS_BYTES_MAX + 1))
    base = node.store.memory_bytes

    assert len(str(node.do(1, "GETSET k y", session=77))) > ANSWERS_BYTES_MAX
    assert str(node.do(1, "GETSET k y", session=77)).startswith("FORGOTTEN it was done once")
    assert node.get(b"k") == b"y"
    assert node.store.memory_bytes < base


def test_session_stops_caching_replies_at_its_size_limit(node: Node) -> None:
    """The limit applies to the sum of a session's unacknowledged replies."""
    value = b"x" * (ANSWERS_BYTES_MAX // 2 - 100)
    for key in (b"a", b"b", b"c"):
        node.write(b"SET", key, value)

    for serial, name in enumerate("abc", 1):
        assert node.do(serial, f"GETDEL {name}") == value

    assert node.do(1, "GETDEL a") == ["again", value]
    assert node.do(2, "GETDEL b") == ["again", value]
    assert str(node.do(3, "GETDEL c")).startswith("FORGOTTEN it was done once")
    node.write(b"SET", b"d", value)
    assert node.do(4, "GETDEL d", first=4) == value
    assert node.do(4, "GETDEL d", first=4) == ["again", value]


@pytest.mark.parametrize(
    "line",
    [
        *("ZPOPMIN z 2", "XREADGROUP GROUP g c STREAMS x >", "EXEC", "LPOP l 2", "LPOP long 2"),
        "SADD z wrong-type",
    ],
)
def test_retried_write_gets_exactly_the_same_array_reply_as_the_original(line: str) -> None:
    store = new_store()
    write_lines(store, "SESSION OPEN 7", "ZADD z 1 a 2 b", "XADD x 1-1 f v", "RPUSH l a b")
    write_lines(store, "XGROUP CREATE x g 0", f"RPUSH long a {'b' * ANSWERS_BYTES_MAX}")
    argv = to_argv(line) if line != "EXEC" else encode_exec([(NO_ENVELOPE, to_argv("ZPOPMAX z 2"))])

    first, again = (write(store, *to_argv("SESSION DO 7 1 1"), *argv) for _ in range(2))

    if "long" in line:
        assert isinstance(again, AnswerForgottenError)
    else:
        assert isinstance(again, DeduplicatedReply)
        assert encode_reply(again) == encode_reply(first)


def test_session_with_too_many_unacknowledged_writes_gets_a_busy_error(node: Node) -> None:
    """BUSY means that the write was not executed, so the client may reuse its serial."""
    assert node.do(SERIALS_MAX, "INCR n") == 1

    assert str(node.do(SERIALS_MAX + 1, "INCR n")).startswith("BUSY")
    assert node.get(b"n") == b"1"
    assert node.do(SERIALS_MAX + 1, "INCR n", first=2) == 2


# ---- When a session ends -------------------------------------------------------------------------


def test_write_in_a_closed_or_unknown_session_is_rejected(node: Node) -> None:
    """Treating the session as new would execute its retried writes a second time."""
    node.do(1, "INCR n")
    assert node.write(b"SESSION", b"CLOSE", b"%d" % node.session) == 1
    assert node.write(b"SESSION", b"CLOSE", b"%d" % node.session) == 0

    gone = f"NO_SESSION there is no session {node.session} (any more): open another"
    assert node.do(1, "INCR n") == gone
    assert str(node.do(1, "INCR n", session=999)).startswith("NO_SESSION")
    assert node.get(b"n") == b"1"


def test_idle_session_expires_an_hour_after_its_last_write(node: Node) -> None:
    """A retry does not renew the session."""
    node.now_ms += 1000
    node.do(1, "INCR n")
    node.now_ms += SESSION_TTL_MS - 1
    assert node.do(1, "INCR n") == ["again", 1]

    node.now_ms += 1
    assert str(node.do(1, "INCR n")).startswith("NO_SESSION")


def test_new_write_renews_the_ttl_of_its_session(node: Node) -> None:
    idle = node.open()
    node.now_ms += SESSION_TTL_MS - 1
    node.do(1, "INCR n")
    node.now_ms += 1
    node.write(b"SET", b"k", b"1")
    assert len(node.store.sessions) == 1
    node.now_ms += SESSION_TTL_MS - 2

    assert node.do(2, "INCR n") == 2
    assert str(node.do(1, "INCR n", session=idle)).startswith("NO_SESSION")


def test_expired_client_session_stays_expired_if_the_clock_goes_back(node: Node) -> None:
    node.now_ms += SESSION_TTL_MS
    node.write(b"SET", b"k", b"1")
    node.now_ms = NOW

    assert str(node.do(1, "INCR n")).startswith("NO_SESSION")
    fresh = node.open()
    assert node.do(1, "INCR n", session=fresh) == 1


def test_least_recently_used_session_is_evicted_at_the_count_limit(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sessions, "SESSIONS_MAX", 3)
    second, third = node.open(), node.open()
    node.do(1, "INCR n")

    fourth = node.open()

    assert len(node.store.sessions) == 3
    assert str(node.do(1, "INCR n", session=second)).startswith("NO_SESSION")
    assert node.do(1, "INCR n") == ["again", 1]
    assert [node.do(1, "INCR n", session=one) for one in (third, fourth)] == [2, 3]


def test_least_recently_used_session_is_evicted_at_the_memory_limit(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sessions, "SESSIONS_BYTES_MAX", 10_000)
    node.write(b"SET", b"k", b"x" * 5000)
    node.do(1, "GETSET k small")
    other = node.open()
    node.write(b"SET", b"l", b"x" * 5000)

    node.do(1, "GETSET l small", session=other)

    assert str(node.do(1, "GETSET k small")).startswith("NO_SESSION")
    assert node.do(1, "GETSET l small", session=other) == ["again", b"x" * 5000]


@pytest.mark.parametrize("uses", [["OPEN 9", "OPEN 5"], ["DO 9 1 1 INCR n", "DO 5 1 1 INCR n"]])
def test_lru_order_of_sessions_used_in_one_transaction_survives_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, uses: list[str]
) -> None:
    """If the order were lost, the restarted node would evict another session, and so diverge."""
    monkeypatch.setattr(sessions, "SESSIONS_MAX", 2)
    store = KeyValueStore()
    write(store, b"LEVEL", b"%d" % PROGRAM.level, b"test")
    if uses[0].startswith("DO"):
        write_lines(store, "SESSION OPEN 5", "SESSION OPEN 9")
    write(store, *encode_exec(split_envelope(to_argv(f"SESSION {use}")) for use in uses))
    with open_db(tmp_path) as db:
        flush(store, db)
    restarted = load(tmp_path)

    for each in (store, restarted):
        write_lines(each, "SESSION OPEN 7")

    assert [*restarted.sessions] == [*store.sessions] == [5, 7]


# ---- What no client can bring about --------------------------------------------------------------


@pytest.mark.parametrize(
    "line",
    [
        *("SESSION FOO", "SESSION OPEN now", "SESSION CLOSE", "SESSION CLOSE x", "SESSION DO 1"),
        *(
            "SESSION DO 1 1 1 SET k",
            "SESSION DO 1 1 1 CAS k x v",
            "SESSION DO 1 1 1 NEWCOMMAND k v",
        ),
    ],
)
def test_log_entry_with_a_malformed_session_command_is_not_applied(node: Node, line: str) -> None:
    """A primary validates requests, so such an entry must come from a newer version."""
    with pytest.raises(NewerProgramNeededError):
        node.write(*to_argv(line))

    assert node.store.applied_index == 1


# ---- Memory -------------------------------------------------------------------------------------


def test_memory_estimate_returns_to_zero_after_all_sessions_end(node: Node) -> None:
    other = node.open()
    for serial in range(1, 20):
        node.do(serial, "APPEND k x", first=max(1, serial - 7))
        node.do(serial, "GETSET k y", first=serial, session=other)
    node.write(b"SESSION", b"CLOSE", b"%d" % other)
    node.now_ms += SESSION_TTL_MS
    node.write(b"DEL", b"k")

    assert (node.store.memory_bytes, node.store.state_hash, len(node.store.sessions)) == (0, 0, 0)


MEMORY_PROGRAM = """
import json
import psutil
from kvstore.store.state import sessions
from kvstore.store.state import store as kv_store
from kvstore.store.state.entry_payload import encode_payload

sessions.SESSIONS_BYTES_MAX = 1 << 40
store, process = kv_store.KeyValueStore(), psutil.Process()
before = process.memory_info().rss
index = 0
for _ in range(10_000):
    opened = index = index + 1
    store.apply(index, encode_payload(1_700_000_000_000, [b"SESSION", b"OPEN"]))
    for serial in range(1, ANSWERS + 1):
        index += 1
        argv = [b"SESSION", b"DO", b"%d" % opened, b"%d" % serial, b"1", b"INCR", b"n"]
        store.apply(index, encode_payload(1_700_000_000_000, argv))
rss = process.memory_info().rss - before
print(json.dumps({"rss": rss, "estimate": store.memory_bytes}))
"""


@pytest.mark.proof
@pytest.mark.parametrize("answers", [1, 30])
def test_memory_estimate_for_10000_sessions_is_within_20_percent_of_rss(answers: int) -> None:
    """--max-memory and the sessions' own memory limit both rely on this estimate."""
    run = subprocess.run(
        [sys.executable, "-c", MEMORY_PROGRAM.replace("ANSWERS", str(answers))],
        cwd=ROOT,
        capture_output=True,
        check=True,
        timeout=120,
    )

    measured = json.loads(run.stdout)
    assert measured["estimate"] == pytest.approx(measured["rss"], rel=0.2)
