"""Read-only scripts run at the node that the client asked. All others run at the primary."""

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest

from kvstore.node.access.users import default_user
from kvstore.node.connections.listener import TCPServer
from kvstore.node.scripts import speculative_reads
from kvstore.node.scripts.runner import SCRIPT_BATCH_BYTES_MAX
from kvstore.node.scripts.script_batch import ScriptBatch, StepReport
from kvstore.node.scripts.script_cache import ScriptCache, sha_of
from kvstore.node.scripts.script_request import Outcome, ScriptRequest
from kvstore.node.scripts.speculative_reads import TRIES_MAX, SpeculativeRun, SpeculativeRunner
from kvstore.protocol.replies import Argv, EncodedReply, Reply
from kvstore.store.state.entry_payload import IN_DATABASE, Write
from kvstore.store.state.local.slow_log import SlowLog
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.transactions import ReadVersion, Watched
from raft.core.errors import NoLeaderError
from raft.requests.pending import PendingRequest
from tests.raft.support.clock import SteppedClock
from tests.support.in_process.prompt_node import PromptNode
from tests.support.processes.cluster import WAIT_TIMEOUT_S, Cluster, RespConnection, eventually
from tests.support.states import write

READ = b"return redis.call('GET', KEYS[1])"
OTHER = b"return redis.call('GET', KEYS[2])"
INCREMENT = "return redis.call('INCR', KEYS[1])"
DONE: Outcome = [EncodedReply(b"$1\r\nv\r\n")]

Result = Callable[[SpeculativeRun], None]


def call(code: bytes, name: bytes = b"EVALSHA") -> Argv:
    return [name, sha_of(code), b"1", b"k"]


# ---- Where a script request runs: rules, without processes
# ------------------------------------------


class SpeculativeRuns:
    """A secondary that tries scripts locally. Its fake worker returns ``results`` in order."""

    def __init__(self) -> None:
        self.clock = SteppedClock()
        self.results: list[Result] = []
        self.runs_count = 0
        self.forwarded: list[ScriptRequest] = []
        self.answered: list[Outcome] = []
        self.error: NoLeaderError | None = None  # the read barrier fails with this error, if set
        machine = SimpleNamespace(store=KeyValueStore())
        self.cache = ScriptCache(cast("Any", machine))
        for code in (READ, OTHER):
            self.cache.add_local(code)
        self.reported: set[bytes] = set()
        self._attempts = SpeculativeRunner(
            cast("Any", self),
            self.cache,
            SlowLog(),
            run=self._run,
            forward=self.forwarded.extend,
            has_sent_script=self.reported.__contains__,
            observer=Mock(),
        )
        self.ask([call(READ)])  # the first script is forwarded, since no worker runs yet
        assert len(self.forwarded) == 1
        self.forwarded.clear()

    def read_later(
        self, on_done: Callable[[PendingRequest], None], *, forward_to_leader: bool
    ) -> None:
        assert forward_to_leader
        pending = PendingRequest(1, 0.0, on_done)
        pending.error = self.error
        pending.finish()

    def _run(self, attempt: SpeculativeRun) -> None:
        attempt.batch = None
        if attempt.requests:
            self.runs_count += 1
            self.results.pop(0)(attempt)
        else:
            reads(attempt)
        attempt.on_end(attempt)

    def ask(self, *runs: Sequence[Argv], watched: bool = False) -> None:
        """Submit one request for each list of commands."""
        self._attempts.submit(
            [
                ScriptRequest(
                    [(IN_DATABASE[0], argv) for argv in run],
                    default_user(),
                    2,
                    Watched({(0, b"k"): 1}, 0) if watched else None,
                    lambda outcome, _: self.answered.append(outcome),
                    "a test",
                    b"",
                    began_s=0.0,
                )
                for run in runs
            ]
        )


def batch_of(
    attempt: SpeculativeRun, writes: Sequence[Write] = (), messages: Sequence[Argv] = ()
) -> ScriptBatch:
    turn = attempt.batch = ScriptBatch(attempt.requests, ReadVersion(1, 0), 1, 0.0)
    for _ in attempt.requests:
        turn.step_reports.append([StepReport(0, len(writes), False)])
        turn.replies.append(cast("Sequence[Reply]", DONE))
        turn.writes.append([*writes])
        turn.broadcasts.append([*messages])
    return turn


def reads(attempt: SpeculativeRun) -> None:
    batch_of(attempt)


def writes(attempt: SpeculativeRun) -> None:
    batch_of(attempt, [(IN_DATABASE[0], [b"INCR", b"k"])])


def publishes(attempt: SpeculativeRun) -> None:
    batch_of(attempt, messages=[[b"PUBLISH", b"c", b"m"]])


def meets_an_expired_key(attempt: SpeculativeRun) -> None:
    batch_of(attempt, [(IN_DATABASE[0], [b"GET", b"k"])])


def lacks_the_script(attempt: SpeculativeRun) -> None:
    batch_of(attempt).replies[0] = [EncodedReply(b"-NOSCRIPT No matching script.\r\n")]


def is_torn(attempt: SpeculativeRun) -> None:
    batch_of(attempt).has_conflict = True


def takes_long(attempt: SpeculativeRun) -> None:
    attempt.timed_out = attempt.requests[0]


@pytest.fixture
def tried() -> SpeculativeRuns:
    return SpeculativeRuns()


def test_secondary_answers_a_read_only_script_locally(tried: SpeculativeRuns) -> None:
    tried.results = [reads]

    tried.ask([call(READ)])

    assert (tried.answered, tried.forwarded) == ([DONE], [])


@pytest.mark.parametrize("result", [writes, publishes, takes_long])
def test_secondary_remembers_for_a_while_which_scripts_must_go_to_the_primary(
    tried: SpeculativeRuns, result: Result
) -> None:
    tried.results = [result, reads]

    tried.ask([call(READ)])
    tried.ask([call(READ)])
    assert (tried.runs_count, len(tried.forwarded)) == (1, 2)

    tried.clock.advance(speculative_reads.FORWARD_DIRECTLY_S)
    if result is takes_long:
        # The slow script's worker was killed. This request is forwarded while a new one starts.
        tried.ask([call(READ)])
    tried.ask([call(READ)])
    assert tried.answered == [DONE]


@pytest.mark.parametrize("result", [meets_an_expired_key, lacks_the_script])
def test_secondary_keeps_running_a_read_only_script_itself_after_one_failure(
    tried: SpeculativeRuns, result: Result
) -> None:
    tried.results = [result, reads]

    tried.ask([call(READ)])
    tried.ask([call(READ)])

    assert (tried.runs_count, len(tried.forwarded), tried.answered) == (2, 1, [DONE])


def test_secondary_forwards_a_script_that_keeps_conflicting_with_writes(
    tried: SpeculativeRuns,
) -> None:
    tried.results = [is_torn, reads, *[is_torn] * TRIES_MAX, reads]

    tried.ask([call(READ)])
    assert (tried.answered, tried.forwarded) == ([DONE], [])

    tried.ask([call(READ)])
    assert (tried.answered, len(tried.forwarded)) == ([DONE], 1)

    tried.ask([call(READ)])
    assert tried.answered == [DONE, DONE]


def test_pipelining_with_writes_does_not_ban_a_read_only_script_from_secondaries(
    tried: SpeculativeRuns,
) -> None:
    """The node cannot tell which script of a pipeline has written, so it must blame neither."""
    tried.results = [writes, reads]

    for _ in range(2):
        tried.ask([call(READ), call(OTHER)])
    assert (tried.runs_count, len(tried.forwarded)) == (1, 2)

    tried.ask([call(READ)])
    assert tried.answered == [DONE]


def test_secondary_forwards_only_those_scripts_that_write(
    tried: SpeculativeRuns,
) -> None:
    def second_writes(attempt: SpeculativeRun) -> None:
        batch_of(attempt).writes[1].append((IN_DATABASE[0], [b"INCR", b"k"]))

    tried.results = [second_writes, reads]

    tried.ask([call(READ)], [call(OTHER)])

    assert [job.commands[0][1] for job in tried.forwarded] == [call(OTHER)]
    assert tried.answered == [DONE]


@pytest.mark.parametrize(
    "run",
    [
        [call(b"return 1")],  # this node does not know the script
        [[b"EVAL", READ, b"1", b"k"]],  # the primary has not received this script yet
        [call(READ), [b"SET", b"k", b"v"]],
        [call(READ), [b"PUBLISH", b"c", b"m"]],
        [[b"SCRIPT", b"LOAD", READ]],
    ],
)
def test_secondary_forwards_a_request_that_needs_the_primary_without_running_it(
    tried: SpeculativeRuns, run: Sequence[Argv]
) -> None:
    tried.ask(run)

    assert (tried.runs_count, len(tried.forwarded)) == (0, 1)


def test_secondary_always_forwards_a_script_if_the_client_watches_keys(
    tried: SpeculativeRuns,
) -> None:
    tried.ask([call(READ)], watched=True)

    assert (tried.runs_count, len(tried.forwarded)) == (0, 1)


def test_secondary_runs_an_already_cached_read_only_script_locally(
    tried: SpeculativeRuns,
) -> None:
    tried.reported.add(sha_of(READ))
    tried.results = [reads]

    tried.ask([[b"EVAL", READ, b"1", b"k"], [b"GET", b"k"]])

    assert tried.answered == [DONE]


def test_script_at_a_secondary_fails_if_there_is_no_primary(
    tried: SpeculativeRuns,
) -> None:
    """The read barrier has already waited for a primary. Forwarding would wait a second time."""
    tried.error = NoLeaderError()

    tried.ask([call(READ)])

    assert (tried.answered, tried.forwarded) == ([tried.error], [])


def test_secondary_without_a_working_script_worker_forwards_all_scripts(
    tried: SpeculativeRuns,
) -> None:
    """The worker fails to start if, for example, this node lacks the package lupa."""

    def fails(attempt: SpeculativeRun) -> None:
        attempt.has_failed = True

    tried.results = [fails]
    for _ in range(3):
        tried.ask([call(READ)])

    assert (tried.runs_count, len(tried.forwarded)) == (1, 3)


# ---- With a process ---------------------------------------------------------------------------------


@pytest.fixture
def forwarded(server: TCPServer, monkeypatch: pytest.MonkeyPatch) -> SimpleQueue[ScriptRequest]:
    """Return a queue of the script requests that the server has forwarded to the primary."""
    jobs: SimpleQueue[ScriptRequest] = SimpleQueue()
    tried = server.service.speculative_runner
    monkeypatch.setattr(tried, "_forward", lambda some: [*map(jobs.put, some)])
    tried.submit([script_request_of(server, b"return 0", SimpleQueue())])
    jobs.get(timeout=WAIT_TIMEOUT_S)
    eventually(lambda: tried._is_ready, "a process runs")
    return jobs


def script_request_of(server: TCPServer, code: bytes, ends: SimpleQueue[Outcome]) -> ScriptRequest:
    argv = [b"EVALSHA", server.service.scripts.cache.add_local(code), b"1", b"n"]
    return ScriptRequest(
        [(IN_DATABASE[0], argv)],
        default_user(),
        2,
        {},
        lambda e, _: ends.put(e),
        "",
        b"",
        began_s=0.0,
    )


@pytest.mark.slow
def test_secondary_hands_a_script_that_deletes_many_keys_to_the_primary_early(
    server: TCPServer,
    node: PromptNode,
    forwarded: SimpleQueue[ScriptRequest],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    scripts = server.service.scripts
    write(node.store, b"MSET", *(b"%d" % (at // 2) for at in range(4000)))
    monkeypatch.setattr("kvstore.node.scripts.scheduler.SHORT_SCRIPT_S", WAIT_TIMEOUT_S)
    monkeypatch.setattr(scripts, "_on_results", on_results := Mock(wraps=scripts._on_results))
    code = b"for _, key in ipairs(redis.call('KEYS', '*')) do redis.call('DEL', key) end"
    request = script_request_of(server, code, SimpleQueue())

    server.service.speculative_runner.submit([request])

    assert forwarded.get(timeout=WAIT_TIMEOUT_S) is request
    assert [call.args[-1] for call in on_results.call_args_list] == [[[b"TORN"]]]


@pytest.mark.slow
@pytest.mark.parametrize(
    "code",
    [
        b"redis.call('GET', 'n') return redis.call('INCR', 'n')",
        b"return redis.call('PUBLISH', 'c', 'm')",
        # The primary must log the key's expiry before any client sees the key as missing.
        b"return redis.call('GET', 'expired')",
        b"while true do end",
    ],
)
def test_secondary_writes_nothing_when_it_passes_a_script_on_to_the_primary(
    server: TCPServer, node: PromptNode, forwarded: SimpleQueue[ScriptRequest], code: bytes
) -> None:
    write(node.store, b"SET", b"expired", b"v", b"PX", b"1", stamp_ms=0)
    entries = len(node.entries)
    job = script_request_of(server, code, SimpleQueue())

    server.service.speculative_runner.submit([job])

    assert forwarded.get(timeout=WAIT_TIMEOUT_S) is job
    assert len(node.entries) == entries


@pytest.mark.slow
def test_secondary_runs_queued_scripts_in_one_batch(
    server: TCPServer, forwarded: SimpleQueue[ScriptRequest], monkeypatch: pytest.MonkeyPatch
) -> None:
    turns: list[ScriptBatch] = []
    answer = SpeculativeRunner._send_replies

    def note(self: SpeculativeRunner, turn: ScriptBatch, last_index: int) -> None:
        turns.append(turn)
        answer(self, turn, last_index)

    monkeypatch.setattr(SpeculativeRunner, "_send_replies", note)
    ends: SimpleQueue[Outcome] = SimpleQueue()

    with server.service.scripts._tasks._lock:  # holding this lock keeps any script from starting
        for number in range(5):
            server.service.speculative_runner.submit(
                [script_request_of(server, b"return %d" % number, ends)]
            )
    found = [ends.get(timeout=WAIT_TIMEOUT_S) for _ in range(5)]

    assert found == [[EncodedReply(b":%d\r\n" % number)] for number in range(5)]
    assert len(turns) == 1
    assert forwarded.empty()


@pytest.mark.slow
def test_secondary_does_not_buffer_the_large_replies_of_many_scripts_all_at_once(
    server: TCPServer, forwarded: SimpleQueue[ScriptRequest], monkeypatch: pytest.MonkeyPatch
) -> None:
    code = b"return string.rep('x', %d)" % (SCRIPT_BATCH_BYTES_MAX // 4)
    ends: SimpleQueue[Outcome] = SimpleQueue()
    scripts = server.service.scripts
    monkeypatch.setattr(scripts, "_on_results", on_results := Mock(wraps=scripts._on_results))

    server.service.speculative_runner.submit(
        [script_request_of(server, code, ends) for _ in range(20)]
    )
    found = [ends.get(timeout=WAIT_TIMEOUT_S) for _ in range(20)]

    assert all(isinstance(end, list) for end in found)
    assert forwarded.empty()
    assert on_results.call_count > 1


@pytest.mark.slow
def test_no_two_scripts_on_a_secondary_see_the_same_timestamp(
    server: TCPServer, forwarded: SimpleQueue[ScriptRequest]
) -> None:
    code = b"local t = redis.call('TIME') assert(redis.call('TIME')[2] == t[2]) return t[1] * 1e6 + t[2]"
    ends: SimpleQueue[Outcome] = SimpleQueue()

    server.service.speculative_runner.submit(
        [script_request_of(server, code, ends) for _ in range(20)]
    )
    found = [ends.get(timeout=WAIT_TIMEOUT_S) for _ in range(20)]

    time_replies = {end[0].data for end in found if isinstance(end, list)}
    assert len(time_replies) == 20
    # The last digit of the microseconds identifies the node, so it is the same in all replies.
    assert len({time_reply[-3:] for time_reply in time_replies}) == 1
    assert forwarded.empty()


# ---- With three nodes -------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.cluster
def test_script_at_a_secondary_sees_each_acknowledged_mset_atomically(
    trio: Cluster,
) -> None:
    code = "return {redis.call('GET', 'left'), redis.call('GET', 'right')}"
    with trio.resp(trio.primary()) as writer, trio.resp(trio.secondaries()[0]) as reader:
        sha = load(writer, code)
        for count in range(100):
            other = threading.Thread(
                target=writer.ask, args=("MSET", "left", str(count), "right", str(count))
            )
            other.start()
            left, right = as_list(reader.ask("EVALSHA", sha, "0"))
            assert left == right
            other.join()
            assert as_list(reader.ask("EVALSHA", sha, "0")) == [b"%d" % count] * 2


@pytest.mark.slow
@pytest.mark.cluster
def test_script_on_a_secondary_can_be_killed_from_another_node(trio: Cluster) -> None:
    secondary, other = trio.secondaries()
    with ExitStack() as stack:
        client, killer = (stack.enter_context(trio.resp(each)) for each in (secondary, other))
        sha = load(client, "while true do end")
        for _ in range(2):  # the first run may be forwarded, if the secondary has no worker yet
            with ThreadPoolExecutor(1) as threads:
                endless = threads.submit(client.ask, "EVALSHA", sha, "0")
                eventually(lambda: killer.ask("SCRIPT", "KILL") == "OK", "it is killed")
                assert "killed by user" in str(endless.result())


@pytest.mark.slow
@pytest.mark.cluster
def test_no_two_scripts_in_the_cluster_see_the_same_timestamp(
    trio: Cluster,
) -> None:
    code = "local time = redis.call('TIME') return time[1] .. ' ' .. time[2]"

    def ask(node_id: str) -> list[Reply]:
        with trio.resp(node_id) as client:
            return [client.ask("EVAL", code, "0") for _ in range(100)]

    with ThreadPoolExecutor(6) as threads:
        asked = [threads.submit(ask, node_id) for node_id in trio.node_ids * 2]
        trio.ask(trio.primary(), "FAILOVER")
        time_replies = [time_reply for each in asked for time_reply in each.result()]

    assert [each for each in time_replies if not isinstance(each, bytes)] == []
    assert len({*map(str, time_replies)}) == 600


def load(client: RespConnection, code: str) -> bytes:
    sha = client.ask("SCRIPT", "LOAD", code)
    assert isinstance(sha, bytes), sha
    return sha


def as_list(reply: Reply) -> list[Reply]:
    assert isinstance(reply, list), reply
    return reply
