"""Scripts of clients at other nodes: what a primary does with them. ``test_any_node.py`` has real ones."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any, cast

import pytest

from kvstore.access.users import default_user
from kvstore.protocol.replies import Argv, EncodedReply
from kvstore.scripts.forwarded import ForwardedJobs
from kvstore.scripts.scheduler import NotBusyError
from kvstore.scripts.script_cache import ScriptCache
from kvstore.scripts.script_request import Job, Outcome
from kvstore.server.listener import TCPServer
from kvstore.state.entry_payload import PLAIN, Write, encode_words
from kvstore.state.forwarded_scripts import JobAnswer, answer_request, decode_answer
from kvstore.state.store import KeyValueStore
from kvstore.state.transactions import encode_exec
from kvstore.version import CALLS_LEVEL, PROGRAM
from raft.core.errors import OutcomeUnknownError
from raft.requests.pending import Pending
from tests.support.cluster import PATIENCE_S
from tests.support.prompt_node import PromptNode, agree_on
from tests.support.states import read_one, write

INCREMENT = [b"EVAL", b"return redis.call('INCR', KEYS[1])", b"1", b"n"]


@pytest.fixture
def store() -> KeyValueStore:
    store = KeyValueStore()
    agree_on(store, PROGRAM.level)
    return store


@pytest.mark.slow
def test_job_when_the_last_primary_has_done_it_then_others_of_its_turn_see_nothing_of_it(
    server: TCPServer, node: PromptNode
) -> None:
    """It is run again if the next primary sees it before its answer."""
    agree_on(node.store, PROGRAM.level)
    ends: SimpleQueue[Outcome] = SimpleQueue()

    def job(name: bytes) -> Job:
        return Job(
            *([(PLAIN, INCREMENT)], default_user(), 2, {}, lambda end, _: ends.put(end), "", b""),
            name=name,
        )

    server.service.scripts.submit([job(b"done before"), job(b"")])

    assert ends.get(timeout=PATIENCE_S) == [EncodedReply(b":1\r\n")]


def test_answer_when_it_comes_again_then_nothing_is_done(store: KeyValueStore) -> None:
    """Two primaries may run the same job."""
    write(store, b"JOB", b"name", b"text", stamp_ms=0)
    assert store.jobs == {b"name": b"text"}
    answer = answer_request(b"name", [b":1\r\n"], [(PLAIN, [b"INCR", b"n"])])

    assert [write(store, *answer, stamp_ms=0) for _ in range(2)] == [1, 0]

    assert read_one(store, [b"GET", b"n"], 0) == b"1"
    assert not store.jobs
    assert store.take_job_news() == [JobAnswer(b"name", [b":1\r\n"], store.applied_index - 1, True)]


def test_answer_when_it_tells_the_calls_then_they_reach_the_node_that_has_asked(
    store: KeyValueStore,
) -> None:
    write(store, b"JOB", b"name", b"text", stamp_ms=0)
    answer = answer_request(b"name", [b":1\r\n"], [(PLAIN, [b"INCR", b"n"])])

    write(store, b"CALLED", b"name", b"the calls", stamp_ms=0)
    write(store, *answer, stamp_ms=0)

    assert read_one(store, [b"GET", b"n"], 0) == b"1"
    assert store.take_job_news() == [
        JobAnswer(b"name", [b":1\r\n"], store.applied_index, True, b"the calls")
    ]


def test_jobs_when_the_data_begins_a_new_life_then_are_forgotten(store: KeyValueStore) -> None:
    """Their clients belong to another cluster."""
    write(store, b"JOB", b"name", b"text", stamp_ms=0)

    write(store, b"RENEW", b"%d" % (store.revision + 1), stamp_ms=0)

    assert not store.jobs


def job_text(deadline_ms: int, *request: bytes) -> bytes:
    run = [(PLAIN, request or [b"EVAL", b"return 1", b"0"])]
    words = [b"%d" % deadline_ms, b"2", b"default", b"", b"", *encode_exec(run, {})]
    return encode_words(0, [words])


def at_a_primary(
    jobs: dict[bytes, bytes],
    now_ms: Callable[[], int],
    *,
    propose: Callable[[Sequence[Write], Callable[[Pending], None]], None] = lambda *_: None,
    run: Callable[[Sequence[Job]], None] = lambda _: None,
    kill: Callable[[str], None] = lambda _: None,
    level: int = PROGRAM.level,
    wants_words: bool = False,
) -> ForwardedJobs:
    """One that finds these jobs in the state."""
    clock, agreement = SimpleNamespace(now_ms=now_ms), SimpleNamespace(level=level)
    machine = cast(
        Any,
        SimpleNamespace(
            store=SimpleNamespace(jobs=jobs, agreement=agreement, system_text=lambda _: None)
        ),
    )
    return ForwardedJobs(
        cast(Any, SimpleNamespace(is_leader=True, term=1, cluster_clock=clock)),
        machine,
        ScriptCache(machine),
        propose=propose,
        run=run,
        kill=kill,
        script_s_max=lambda: 5.0,
        find_user=cast(Any, lambda _: None),
        observer=cast(Any, SimpleNamespace(wants_words=wants_words)),
    )


def test_jobs_when_one_ends_while_the_primary_looks_at_them_then_it_goes_on() -> None:
    """The timer looks too, beside the thread that applies the answers."""
    jobs = {b"a": job_text(9), b"b": job_text(9)}

    def now_ms() -> int:
        jobs.clear()
        return 0

    begun: list[Job] = []

    at_a_primary(jobs, now_ms, run=begun.extend).look()

    assert [job.name for job in begun] == [b"a", b"b"]


def test_job_when_no_primary_has_begun_it_in_time_then_its_client_learns_that() -> None:
    """And if the answer is lost, it comes again."""
    answers: list[Argv] = []
    losses = [OutcomeUnknownError("lost"), None]

    def propose(writes: Sequence[Write], on_done: Callable[[Pending], None]) -> None:
        answers.extend(argv for _, argv in writes)
        pending = Pending(1, 0.0, on_done)
        pending.error = losses.pop(0)
        pending.finish()

    forwarded = at_a_primary({b"a": job_text(9)}, lambda: 10, propose=propose)
    for _ in range(3):
        forwarded.look()

    (replies, written), again = map(decode_answer, answers)
    assert again == (replies, written)
    assert replies[0] == b""
    assert replies[1].startswith(b"BUSY ")
    assert not written


def test_job_when_no_primary_can_read_it_then_it_is_refused() -> None:
    """Else it would end each of them, one after the other."""
    answers: list[Argv] = []

    at_a_primary(
        {b"a": b"nonsense"},
        lambda: 0,
        propose=lambda writes, _: answers.extend(argv for _, argv in writes),
    ).look()

    replies, *_ = decode_answer(answers[0])
    assert b"Nothing of it was done" in replies[1]


def test_kill_from_another_node_when_a_function_runs_then_is_done_at_once() -> None:
    """It does not wait for the one that it is to end."""
    answers: list[Argv] = []

    def kill(kind: str) -> None:
        if kind != "FUNCTION":
            raise NotBusyError("nothing runs")

    at_a_primary(
        {b"a": job_text(9, b"script", b"kill"), b"b": job_text(9, b"FUNCTION", b"KILL")},
        lambda: 0,
        propose=lambda writes, _: answers.extend(argv for _, argv in writes),
        run=lambda jobs: pytest.fail("it waits") if jobs else None,
        kill=kill,
    ).look()

    assert [decode_answer(each)[0] for each in answers] == [
        [b"", b"NOTBUSY nothing runs"],
        [b"+OK\r\n"],
    ]


def test_transaction_from_another_node_when_its_first_key_is_called_kill_then_is_run() -> None:
    begun: list[Job] = []

    at_a_primary(
        {b"a": job_text(9, b"GET", b"kill")},
        lambda: 0,
        run=begun.extend,
        kill=lambda kind: pytest.fail(f"{kind} is no script"),
    ).look()

    assert [job.name for job in begun] == [b"a"]


def test_job_when_it_names_a_script_many_times_then_the_script_goes_with_it_once() -> None:
    """Else a transaction of short requests could be too long for a message."""
    posted: list[Argv] = []
    jobs = at_a_primary(
        {}, lambda: 0, propose=lambda writes, _: posted.extend(argv for _, argv in writes)
    )
    sha = jobs._cache.keep(b"return 1 -- " + b"x" * 1000)
    run = [(PLAIN, [b"EVALSHA", sha, b"0"])] * 100

    jobs.post([Job(run, default_user(), 2, {}, lambda *_: None, "", b"")])

    ((_, _, text),) = posted
    assert text.count(b"xxx" * 300) == 1
    assert text.count(sha) == 99


@pytest.mark.parametrize("level", [CALLS_LEVEL - 1, CALLS_LEVEL])
def test_job_when_somebody_monitors_its_node_then_the_primary_learns_that(level: int) -> None:
    """One that runs an older version would not understand the job."""
    posted: list[Argv] = []
    begun: list[Job] = []
    at_a_primary(
        *({}, lambda: 0),
        propose=lambda writes, _: posted.extend(argv for _, argv in writes),
        level=level,
        wants_words=True,
    ).post([Job([(PLAIN, INCREMENT)], default_user(), 2, {}, lambda *_: None, "", b"")])
    ((_, name, text),) = posted

    at_a_primary({name: text}, lambda: 0, run=begun.extend).look()

    assert [(job.run, job.wants_words) for job in begun] == [
        ([(PLAIN, INCREMENT)], level == CALLS_LEVEL)
    ]


def test_job_when_a_received_state_hides_its_answer_then_its_client_is_told_at_once(
    server: TCPServer, node: PromptNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nobody will ever say what came of it."""
    agree_on(node.store, PROGRAM.level)
    jobs = server.service.forwarded_jobs
    monkeypatch.setattr(jobs, "_run", lambda _: None)
    ends: SimpleQueue[Outcome] = SimpleQueue()
    run = [(PLAIN, INCREMENT)]
    jobs.post([Job(run, default_user(), 2, {}, lambda end, _: ends.put(end), "", b"")])
    assert node.store.jobs
    assert ends.empty()

    node.machine.replace(KeyValueStore())

    assert isinstance(ends.get(timeout=PATIENCE_S), OutcomeUnknownError)
