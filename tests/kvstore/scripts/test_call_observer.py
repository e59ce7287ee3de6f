"""What scripts call: from their process to the server. ``test_scheduler.py`` has what comes of it."""

from __future__ import annotations

import pytest

from kvstore.commands.registry import COMMANDS
from kvstore.data.engine.value_types import WrongTypeError
from kvstore.errors import BadRequestError
from kvstore.protocol.replies import Argv
from kvstore.scripts import call_observer
from kvstore.scripts.call_observer import CallNotes, Calls, decode_shown, encode_shown, read_calls
from kvstore.scripts.worker_process import NONSENSE
from kvstore.state.entry_payload import decode_words, encode_words


def through_the_pipe(notes: CallNotes) -> Calls:
    return read_calls(decode_words(encode_words(0, [*notes.rows(3, 4)]))[1])


def test_calls_when_nobody_looks_then_only_counts_reach_the_server() -> None:
    """Also of a turn that has called nothing: the pipe can't carry an empty list."""
    notes = CallNotes()
    assert through_the_pipe(notes) == Calls(3, 4, [])

    notes.counts["SET"] += 2
    assert through_the_pipe(notes) == Calls(3, 4, [("SET", 2)])


def test_error_that_a_script_passes_on_then_the_server_learns_that() -> None:
    """It would count twice. One that the script has caught counts once in any case."""
    notes = CallNotes()
    error = WrongTypeError()
    passed_on = f"-WRONGTYPE {error} script: f1, on @user_script:1.\r\n"
    for reply in (passed_on.encode(), b"-MINE own\r\n"):
        notes.note_error("GET", error, was_refused=False)
        notes.end_script(reply)
    notes.note_error("SET", BadRequestError("what?"), was_refused=True)

    found = through_the_pipe(notes)

    assert found.errors == [("GET", "WRONGTYPE", False, 2), ("SET", "ERR", True, 1)]
    assert found.passed == [("WRONGTYPE", 1)]


def test_calls_when_they_are_long_then_are_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """MONITOR and the eviction of keys may not make a script fail, or fill the memory."""
    for limit in ("KEYS_BYTES_MAX", "WORDS_BYTES_MAX"):
        monkeypatch.setattr(call_observer, limit, 300)
    notes = CallNotes()
    notes.begin_turn(wants_words=True)

    for key in (b"a", b"x" * 300, b"b"):
        notes.note_details(5, COMMANDS["GET"], [b"GET", key])

    found = through_the_pipe(notes)
    assert found.keys == [(5, [b"a"])]
    assert found.shown == {0: [(5, [b"GET", b"a"]), (5, [b"GET", b"b"])]}
    assert [*decode_shown(encode_shown(found.shown[0]))] == found.shown[0]


@pytest.mark.parametrize(
    "row",
    [
        [b"NONE"],
        [b"CALLS"],
        [b"CALLS", b"0 0 GET"],
        [b"CALLS", b"0 0 GET -1"],
        [b"CALLS", b"0 %b" % (b"9" * 400)],  # /metrics would fail from then on
        [b"ERROR", b"GET", b"ERR"],
        [b"PASSED", b"\xff", b"1"],
        [b"CALL", b"0", b"0", b"NOSUCH"],
        [b"CALL", b"0"],
    ],
)
def test_calls_that_make_no_sense_are_refused(row: Argv) -> None:
    """A script that broke out of Lua could say anything."""
    rows = [row] if row[0] == b"CALLS" else [[b"CALLS", b"0 0"], row]
    with pytest.raises(NONSENSE):
        read_calls(rows)
