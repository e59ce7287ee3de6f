"""Scripts that a secondary forwards to the primary through the Raft log."""

from collections.abc import Callable, Sequence
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest

from kvstore.node.access.users import default_user
from kvstore.node.connections.listener import TCPServer
from kvstore.node.scripts.forwarded import ScriptForwarder
from kvstore.node.scripts.scheduler import NotBusyError
from kvstore.node.scripts.script_cache import ScriptCache
from kvstore.node.scripts.script_request import Outcome, ScriptRequest
from kvstore.protocol.replies import Argv, EncodedReply
from kvstore.store.state.entry_payload import NO_ENVELOPE, Write, encode_argvs
from kvstore.store.state.forwarded_script_entries import (
    decode_script_result,
    encode_script_result,
)
from kvstore.store.state.local.apply_observers import ScriptResult
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.transactions import encode_exec
from kvstore.version import PROGRAM
from raft.core.errors import OutcomeUnknownError
from raft.requests.pending import PendingRequest
from tests.raft.support.clock import SteppedClock
from tests.support.in_process.prompt_node import PromptNode, agree_on
from tests.support.processes.cluster import WAIT_TIMEOUT_S
from tests.support.states import read_one, write

INCREMENT = [b"EVAL", b"return redis.call('INCR', KEYS[1])", b"1", b"n"]


@pytest.fixture(autouse=True)
def _forwards_by_log(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make every request too long for a message."""
    monkeypatch.setattr("kvstore.node.scripts.forwarded.MESSAGE_BYTES_MAX", 0)


@pytest.fixture
def store() -> KeyValueStore:
    store = KeyValueStore()
    agree_on(store, PROGRAM.level)
    return store


@pytest.mark.slow
def test_script_that_is_rerun_after_a_failover_does_not_affect_the_next_script(
    server: TCPServer,
) -> None:
    ends: SimpleQueue[Outcome] = SimpleQueue()

    def job(name: bytes) -> ScriptRequest:
        return ScriptRequest(
            [(NO_ENVELOPE, INCREMENT)],
            default_user(),
            2,
            {},
            lambda end, _: ends.put(end),
            "",
            b"",
            name=name,
            began_s=0.0,
        )

    server.service.scripts.submit([job(b"done before"), job(b"")])

    assert ends.get(timeout=WAIT_TIMEOUT_S) == [EncodedReply(b":1\r\n")]


def test_forwarded_script_takes_effect_only_once_even_if_two_primaries_run_it(
    store: KeyValueStore,
) -> None:
    write(store, b"JOB", b"name", b"text", stamp_ms=0)
    assert store.forwarded_scripts == {b"name": b"text"}
    answer = encode_script_result(b"name", [b":1\r\n"], [(NO_ENVELOPE, [b"INCR", b"n"])])

    assert [write(store, *answer, stamp_ms=0) for _ in range(2)] == [1, 0]

    assert read_one(store, [b"GET", b"n"], 0) == b"1"
    assert not store.forwarded_scripts
    assert store.local.take_changes().script_results == [
        ScriptResult(b"name", [b":1\r\n"], store.applied_index - 1, True)
    ]


def test_secondary_learns_which_commands_its_forwarded_script_ran(
    store: KeyValueStore,
) -> None:
    write(store, b"JOB", b"name", b"text", stamp_ms=0)
    answer = encode_script_result(b"name", [b":1\r\n"], [(NO_ENVELOPE, [b"INCR", b"n"])])

    write(store, b"CALLED", b"name", b"the calls", stamp_ms=0)
    write(store, *answer, stamp_ms=0)

    assert read_one(store, [b"GET", b"n"], 0) == b"1"
    assert store.local.take_changes().script_results == [
        ScriptResult(b"name", [b":1\r\n"], store.applied_index, True, b"the calls")
    ]


def test_restoring_a_backup_drops_pending_forwarded_scripts(
    store: KeyValueStore,
) -> None:
    """The clients that sent those scripts were connected to the old cluster."""
    write(store, b"JOB", b"name", b"text", stamp_ms=0)

    write(store, b"RENEW", b"%d" % (store.revision + 1), stamp_ms=0)

    assert not store.forwarded_scripts


def encode_script_request(deadline_ms: int, *request: bytes) -> bytes:
    run = [(NO_ENVELOPE, request or [b"EVAL", b"return 1", b"0"])]
    args = [b"%d" % deadline_ms, b"2", b"default", b"", b"", *encode_exec(run)]
    return encode_argvs(0, [args])


def at_a_primary(
    jobs: dict[bytes, bytes],
    now_ms: Callable[[], int],
    *,
    propose: Callable[[Sequence[Write], Callable[[PendingRequest], None]], None] = lambda *_: None,
    run: Callable[[Sequence[ScriptRequest]], None] = lambda _: None,
    kill: Callable[[str], None] = lambda _: None,
    wants_argv: bool = False,
) -> ScriptForwarder:
    """Return the script forwarder of a primary whose state has these pending script requests."""
    clock = SimpleNamespace(now_ms=now_ms)
    machine = cast(
        Any,
        SimpleNamespace(
            store=SimpleNamespace(forwarded_scripts=jobs, system_value=lambda _: None),
            local=Mock(has_blocked_clients=False),
            add_observer=lambda _: None,
        ),
    )
    return ScriptForwarder(
        Mock(is_leader=True, term=1, clock=SteppedClock(), cluster_clock=clock),
        machine,
        ScriptCache(machine),
        propose=propose,
        submit=run,
        kill=kill,
        script_s_max=lambda: 5.0,
        find_user=cast(Any, lambda _: None),
        observer=cast(Any, SimpleNamespace(wants_argv=wants_argv)),
    )


def test_primary_does_not_crash_if_scripts_finish_while_it_is_starting_others() -> None:
    """The cron thread scans the pending scripts while another thread removes finished ones."""
    jobs = {b"a": encode_script_request(9), b"b": encode_script_request(9)}

    def now_ms() -> int:
        jobs.clear()
        return 0

    begun: list[ScriptRequest] = []

    at_a_primary(jobs, now_ms, run=begun.extend).cron()

    assert [job.name for job in begun] == [b"a", b"b"]


def test_forwarded_script_not_started_by_its_deadline_gets_a_busy_error() -> None:
    """The first proposal of the error reply is lost, so the primary must propose it again."""
    answers: list[Argv] = []
    losses = [OutcomeUnknownError("lost"), None]

    def propose(writes: Sequence[Write], on_done: Callable[[PendingRequest], None]) -> None:
        answers.extend(argv for _, argv in writes)
        pending = PendingRequest(1, 0.0, on_done)
        pending.error = losses.pop(0)
        pending.finish()

    forwarded = at_a_primary({b"a": encode_script_request(9)}, lambda: 10, propose=propose)
    for _ in range(3):
        forwarded.cron()

    (replies, written), again = map(decode_script_result, answers)
    assert again == (replies, written)
    assert replies[0] == b""
    assert replies[1].startswith(b"BUSY ")
    assert not written


def test_primary_answers_a_corrupt_script_request_with_an_error() -> None:
    """The request is replicated, so an exception would crash each new primary in turn."""
    answers: list[Argv] = []

    at_a_primary(
        {b"a": b"nonsense"},
        lambda: 0,
        propose=lambda writes, _: answers.extend(argv for _, argv in writes),
    ).cron()

    replies, *_ = decode_script_result(answers[0])
    assert b"Nothing of it was done" in replies[1]


def test_request_to_kill_a_function_does_not_wait_for_that_function() -> None:
    answers: list[Argv] = []

    def kill(kind: str) -> None:
        if kind != "FUNCTION":
            raise NotBusyError("nothing runs")

    at_a_primary(
        {
            b"a": encode_script_request(9, b"script", b"kill"),
            b"b": encode_script_request(9, b"FUNCTION", b"KILL"),
        },
        lambda: 0,
        propose=lambda writes, _: answers.extend(argv for _, argv in writes),
        run=lambda jobs: pytest.fail("it waits") if jobs else None,
        kill=kill,
    ).cron()

    assert [decode_script_result(each)[0] for each in answers] == [
        [b"", b"NOTBUSY nothing runs"],
        [b"+OK\r\n"],
    ]


def test_reading_a_key_named_kill_does_not_kill_a_script() -> None:
    begun: list[ScriptRequest] = []

    at_a_primary(
        {b"a": encode_script_request(9, b"GET", b"kill")},
        lambda: 0,
        run=begun.extend,
        kill=lambda kind: pytest.fail(f"{kind} is no script"),
    ).cron()

    assert [job.name for job in begun] == [b"a"]


def test_forwarded_transaction_sends_each_script_body_only_once() -> None:
    """Repeating the body for each EVALSHA could make a short transaction too long to forward."""
    logged: list[Argv] = []
    jobs = at_a_primary(
        {}, lambda: 0, propose=lambda writes, _: logged.extend(argv for _, argv in writes)
    )
    sha = jobs._cache.add_local(b"return 1 -- " + b"x" * 1000)
    run = [(NO_ENVELOPE, [b"EVALSHA", sha, b"0"])] * 100

    jobs.forward([ScriptRequest(run, default_user(), 2, {}, lambda *_: None, "", b"", began_s=0.0)])

    ((_, _, text),) = logged
    assert text.count(b"xxx" * 300) == 1
    assert text.count(sha) == 99


def test_secondary_tells_the_primary_when_a_client_is_monitoring_scripts() -> None:
    logged: list[Argv] = []
    begun: list[ScriptRequest] = []
    at_a_primary(
        {},
        lambda: 0,
        propose=lambda writes, _: logged.extend(argv for _, argv in writes),
        wants_argv=True,
    ).forward(
        [
            ScriptRequest(
                [(NO_ENVELOPE, INCREMENT)],
                default_user(),
                2,
                {},
                lambda *_: None,
                "",
                b"",
                began_s=0.0,
            )
        ]
    )
    ((_, name, text),) = logged

    at_a_primary({name: text}, lambda: 0, run=begun.extend).cron()

    assert [(job.commands, job.wants_argv) for job in begun] == [([(NO_ENVELOPE, INCREMENT)], True)]


def test_pending_script_gets_an_unknown_outcome_when_a_snapshot_is_installed(
    server: TCPServer, node: PromptNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    jobs = server.service.forwarded_scripts
    monkeypatch.setattr(jobs._by_log, "_submit", lambda _: None)
    ends: SimpleQueue[Outcome] = SimpleQueue()
    run = [(NO_ENVELOPE, INCREMENT)]
    jobs.forward(
        [
            ScriptRequest(
                run, default_user(), 2, {}, lambda end, _: ends.put(end), "", b"", began_s=0.0
            )
        ]
    )
    assert node.store.forwarded_scripts
    assert ends.empty()

    node.machine.replace_store(KeyValueStore)

    assert isinstance(ends.get(timeout=WAIT_TIMEOUT_S), OutcomeUnknownError)
