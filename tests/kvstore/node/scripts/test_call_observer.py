"""The script worker reports the commands that scripts have called to the server."""

import pytest

from kvstore.errors import BadRequestError
from kvstore.node.scripts import call_observer
from kvstore.node.scripts.call_observer import (
    CallRecorder,
    CallReport,
    decode_call_report,
    decode_monitored_calls,
    encode_monitored_calls,
)
from kvstore.node.scripts.worker_process import MALFORMED_MESSAGE_ERRORS
from kvstore.protocol.replies import Argv
from kvstore.store.data.engine.value_types import WrongTypeError
from kvstore.store.state.entry_payload import decode_argvs, encode_argvs


def through_the_pipe(notes: CallRecorder) -> CallReport:
    return decode_call_report(decode_argvs(encode_argvs(0, [*notes.encode_rows(3, 4)]))[1])


def test_script_worker_reports_only_call_counts_if_no_client_is_monitoring() -> None:
    notes = CallRecorder()
    assert through_the_pipe(notes) == CallReport(3, 4, [])

    notes.counts["SET"] += 2
    assert through_the_pipe(notes) == CallReport(3, 4, [("SET", 2)])


def test_script_worker_reports_which_errors_a_script_did_not_catch() -> None:
    """An uncaught error also becomes EVAL's reply, and the server must not count it twice."""
    notes = CallRecorder()
    error = WrongTypeError()
    passed_on = f"-WRONGTYPE {error} script: f1, on @user_script:1.\r\n"
    for reply in (passed_on.encode(), b"-MINE own\r\n"):
        notes.record_error("GET", error, was_refused=False)
        notes.end_script(reply)
    notes.record_error("SET", BadRequestError("what?"), was_refused=True)

    found = through_the_pipe(notes)

    assert found.errors == [("GET", "WRONGTYPE", False, 2), ("SET", "ERR", True, 1)]
    assert found.propagated == [("WRONGTYPE", 1)]


def test_script_that_reads_many_keys_reports_all_as_used() -> None:
    notes, keys = CallRecorder(), [b"session:%d" % number for number in range(50_000)]
    notes.begin_batch(wants_argv=False)

    notes.record_call("MGET", 0, keys, [b"MGET", *keys])

    assert through_the_pipe(notes).keys == [(0, keys)]


def test_monitor_command_omits_oversized_commands_that_a_script_runs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Recording calls for MONITOR or for eviction must not fail a script or fill the memory."""
    for limit in ("OBSERVED_KEYS_BYTES_MAX", "ARGV_BYTES_MAX"):
        monkeypatch.setattr(call_observer, limit, 300)
    notes = CallRecorder()
    notes.begin_batch(wants_argv=True)

    for key in (b"a", b"x" * 300, b"b"):
        notes.record_call("GET", 5, [key], [b"GET", key])

    found = through_the_pipe(notes)
    assert found.keys == [(5, [b"a"])]
    assert found.monitored == {0: [(5, [b"GET", b"a"]), (5, [b"GET", b"b"])]}
    assert [*decode_monitored_calls(encode_monitored_calls(found.monitored[0]))] == found.monitored[
        0
    ]


@pytest.mark.parametrize(
    "row",
    [
        [b"NONE"],
        [b"CALLS"],
        [b"CALLS", b"0 0 GET"],
        [b"CALLS", b"0 0 GET -1"],
        [b"CALLS", b"0 %b" % (b"9" * 400)],  # such a number would break /metrics for good
        [b"ERROR", b"GET", b"ERR"],
        [b"PASSED", b"\xff", b"1"],
        [b"CALL", b"0", b"0", b"NOSUCH"],
        [b"CALL", b"0"],
    ],
)
def test_server_refuses_malformed_statistics_from_the_script_worker(row: Argv) -> None:
    """A script that escaped the Lua sandbox could make the worker send anything."""
    rows = [row] if row[0] == b"CALLS" else [[b"CALLS", b"0 0"], row]
    with pytest.raises(MALFORMED_MESSAGE_ERRORS):
        decode_call_report(rows)
