"""The search for a serial order accepts what one Redis could answer, and rejects the rest."""

import math

import pytest

from tests.simulated.whole_system.races.requests import Failed, Request, Script, Transaction
from tests.simulated.whole_system.races.serial_order import Finding, find_serial_order

MISMATCH, NEVER = Failed("MISMATCH"), math.inf


def parse(text: str):
    """Parse a command, or "MULTI" or "EVAL" followed by commands with semicolons between them."""
    name, _, rest = text.partition(" ")
    if name in ("MULTI", "EVAL"):
        parts = tuple(parse(each) for each in rest.split("; ") if each)
        return Transaction(parts) if name == "MULTI" else Script(parts)
    return tuple(int(word) if word.isdigit() else word for word in text.split())


def build(*rows: tuple) -> list[Request]:
    """Each row has a connection, the times of sending and answer in ms, an action, and its reply."""
    return [
        Request(connection, 0, parse(text), began_ms / 1000, ended_ms / 1000, reply)
        for connection, began_ms, ended_ms, text, reply in rows
    ]


# Each case has some requests, and a last one with a possible and an impossible reply.
# fmt: off
CASES = {
    "a read sees a write that was answered before it": (
        [("A", 0, 1, "SET k a", "OK")],
        ("B", 2, 3, "GET k"), "a", None),
    "a pipeline keeps its order": (
        [("A", 0, 5, "SET k a", "OK")],
        ("A", 0, 5, "GET k"), "a", None),
    "a write in flight does not flicker": (
        [("A", 0, 9, "SET k a", "OK"), ("B", 1, 2, "GET k", "a")],
        ("C", 3, 4, "GET k"), "a", None),
    "an unknown write happens late, but once": (
        [("A", 0, NEVER, "INCR n", None), ("A", 1, 2, "GET n", None), ("B", 3, 4, "GET n", "1")],
        ("B", 5, 6, "GET n"), "1", "2"),
    "an unknown write need not happen": (
        [("A", 0, NEVER, "SET k a", None)],
        ("B", 5, 6, "GET k"), None, "b"),
    "a script is atomic": (
        [("A", 0, 9, "EVAL SET k a; DEL k", ["OK", 1])],
        ("B", 1, 2, "GET k"), None, "a"),
    "a key that was set and deleted fails EXEC": (
        [("A", 0, 1, "WATCH k", "OK"), ("B", 2, 9, "SET k a", "OK"), ("B", 2, 9, "DEL k", 1),
         ("B", 2, 9, "INCR n", 1)],
        ("A", 3, 9, "MULTI INCR n"), None, [2]),
    "a swap fails EXEC": (
        [("A", 0, 1, "SET k a", "OK"), ("A", 1, 2, "WATCH k", "OK"), ("B", 3, 4, "SWAPDB 0 1", "OK")],
        ("A", 5, 6, "MULTI"), None, []),
    "an expiry fails EXEC": (
        [("A", 0, 1, "SET k a PX 10", "OK"), ("A", 1, 2, "WATCH k", "OK")],
        ("A", 20, 21, "MULTI"), None, []),
    "writes that miss the watched key do not fail EXEC": (
        [("A", 0, 1, "WATCH k", "OK"), ("B", 2, 3, "SET other a", "OK"), ("B", 2, 3, "DEL k", 0),
         ("B", 2, 3, "FLUSHDB", "OK")],
        ("A", 5, 6, "MULTI"), [], None),
    "a version names one value": (
        [("A", 0, 1, "SET k a", "OK"), ("A", 0, 1, "GETS k", ["a", 7]), ("A", 0, 1, "SET k b", "OK")],
        ("A", 2, 3, "GETS k"), ["b", 8], ["b", 7]),
    "CAS fails after a write of the same value": (
        [("A", 0, 1, "SET k a", "OK"), ("A", 0, 1, "GETS k", ["a", 7]), ("B", 2, 3, "SET k a", "OK")],
        ("A", 4, 5, "CAS k 7 b"), MISMATCH, 9),
    "CAS succeeds on an unchanged key": (
        [("A", 0, 1, "SET k a", "OK"), ("A", 0, 1, "GETS k", ["a", 7])],
        ("A", 4, 5, "CAS k 7 b"), 9, MISMATCH),
    "CAS fails after a field has expired": (
        [("A", 0, 1, "HSET h f a", 1), ("A", 0, 1, "HSET h g b", 1),
         ("A", 0, 1, "HPEXPIRE h 10 FIELDS 1 f", [1]), ("A", 0, 1, "GETS h", [["f", "a", "g", "b"], 7])],
        ("A", 20, 21, "CAS h 7 b"), MISMATCH, 9),
    "a key does not expire early": (
        [("A", 0, 1, "SET k a PX 10", "OK")],
        ("B", 5, 6, "GET k"), "a", None),
    "a key does not expire late": (
        [("A", 0, 1, "SET k a PX 10", "OK")],
        ("B", 12, 13, "GET k"), None, "a"),
    "an expiry waits for a renewal that was sent in time": (
        [("A", 0, 1, "SET k a PX 10", "OK"), ("A", 2, 30, "MULTI PERSIST k; INCR n", [1, 1])],
        ("B", 20, 21, "GET n"), None, "2"),
    "no read sees an overdue key, even beside a write in flight": (
        [("A", 0, 1, "SET k a PX 10", "OK"), ("A", 2, 30, "INCR n", 1)],
        ("B", 20, 21, "GET k"), None, "a"),
    "a field that was seen expired can't be renewed": (
        [("A", 0, 1, "HSET h f a", 1), ("A", 0, 1, "HPEXPIRE h 10 FIELDS 1 f", [1]),
         ("B", 12, 13, "EVAL HGET h f", [None])],
        ("A", 8, 20, "HPERSIST h FIELDS 1 f"), [-2], [1]),
}
# fmt: on


@pytest.mark.parametrize("name", CASES)
def test_search_accepts_the_possible_reply_and_rejects_the_other(name: str) -> None:
    rows, last, possible, impossible = CASES[name]

    assert find_serial_order(build(*rows, (*last, possible))).finding is Finding.SERIAL
    assert find_serial_order(build(*rows, (*last, impossible))).finding is Finding.NOT_SERIAL


def test_failover_excuses_a_failed_exec_but_not_a_wrong_commit() -> None:
    watch, write = ("A", 0, 1, "WATCH k", "OK"), ("B", 2, 3, "SET k a", "OK")
    failed = build(watch, ("A", 4, 5, "MULTI", None))
    committed = build(watch, write, ("A", 4, 5, "MULTI", []))
    failed[-1].may_abort = committed[-1].may_abort = True

    assert find_serial_order(failed).finding is Finding.SERIAL
    assert find_serial_order(committed).finding is Finding.NOT_SERIAL


def test_lost_pipeline_does_not_exhaust_the_search() -> None:
    lost = [("B", 2, NEVER, "INCR n", None)] * 20
    rows = [("A", 0, 1, "SET k a", "OK"), ("A", 1, 2, "PEXPIRE k 1", 1)]
    rows += [("C", 2, 9, "GET k", None), ("C", 9, 10, "GET n", None)]

    assert find_serial_order(build(*rows, *lost), states_max=100).finding is Finding.SERIAL


def test_search_that_gives_up_is_no_pass() -> None:
    requests = build(*(("A", n, n + 1, "INCR n", n + 1) for n in range(5)))

    assert find_serial_order(requests, states_max=3).finding is Finding.UNKNOWN


def test_rejection_lists_the_requests_and_the_reply_of_the_model() -> None:
    verdict = find_serial_order(build(("A", 0, 1, "SET k a", "OK"), ("B", 2, 3, "GET k", None)))

    assert verdict.explanation.splitlines()[1:] == [
        "#0     0.0      1.0 A db0: SET k a -> OK",
        "#1     2.0      3.0 B db0: GET k -> None",
        "The longest order that fits: #0",
        "Then #1 would get a",
    ]
