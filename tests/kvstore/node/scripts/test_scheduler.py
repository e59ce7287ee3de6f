"""The script scheduler: scripts run one after the other, and atomically."""

import math
import os
import signal
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from importlib.machinery import PathFinder
from pathlib import Path
from queue import SimpleQueue
from typing import Any
from unittest.mock import Mock, patch

import pytest
import redis

from kvstore.node.access.users import default_user
from kvstore.node.connections.listener import TCPServer
from kvstore.node.scripts import scheduler as scripts
from kvstore.node.scripts import worker_process as script_process
from kvstore.node.scripts.runner import SCRIPT_BATCH_BYTES_MAX
from kvstore.node.scripts.script_request import GATE_TIMEOUT_S, ScriptRequest
from kvstore.node.scripts.worker_protocol import WorkerPipe
from kvstore.node.statistics import stats as stats_module
from kvstore.protocol.replies import EncodedReply
from kvstore.store.commands import registry
from kvstore.store.data.basic_types import lists
from kvstore.store.state.entry_payload import IN_DATABASE, decode_payload
from kvstore.store.state.transactions import decode_exec
from raft.core.errors import NoLeaderError
from tests.raft.support.clock import SteppedClock
from tests.support.in_process.prompt_node import (
    PromptNode,
    client_of,
    forward_scripts_to_itself,
)
from tests.support.processes.cluster import WAIT_TIMEOUT_S, LineConnection, eventually
from tests.support.states import write

INCREMENT = "return redis.call('INCR', KEYS[1])"

Connect = Callable[[], redis.Redis]

pytestmark = pytest.mark.slow


@pytest.fixture
def connect(server: TCPServer, node: PromptNode) -> Iterator[Connect]:
    clients: list[redis.Redis] = []

    def connect() -> redis.Redis:
        clients.append(redis.Redis(port=server.socket.getsockname()[1], socket_timeout=60))
        return clients[-1]

    yield connect
    for client in clients:
        client.close()


def hold_next_results(server: TCPServer, action: Callable[[Any, Any], object]) -> None:
    """Call ``action(worker, batch)`` once, just before the scheduler takes a script's results.

    For the scheduler, the script still runs during that call, however fast the machine is.
    """
    scheduler, node = server.service.scripts, server.service.node
    node.get_term_if_applied = lambda: None  # moves the batch off the loop, so ``action`` may block

    def on_results(worker: Any, batch: Any, results: Any) -> None:
        del scheduler._on_results, node.get_term_if_applied
        action(worker, batch)
        scheduler._on_results(worker, batch, results)

    scheduler._on_results = on_results


def test_error_for_a_module_command_in_a_script_refers_to_the_manual(connect: Connect) -> None:
    with pytest.raises(redis.exceptions.ResponseError, match=r"Unknown Redis .*What is missing"):
        connect().eval("return redis.call('JSON.GET', 'k')", 0)


def test_primary_parses_a_write_command_from_a_script_only_once(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, parse_int = connect(), Mock(wraps=lists.parse_int)
    client.rpush("q", "a", "b")
    monkeypatch.setattr(lists, "parse_int", parse_int)

    assert client.eval("return redis.call('LREM', 'q', 1, 'a')", 0) == 1
    assert (client.llen("q"), parse_int.call_count) == (1, 1)


def test_wait_and_waitaof_in_a_script_do_not_wait(connect: Connect) -> None:
    assert connect().eval("return redis.call('WAIT', 1, 0)", 0) == 0
    assert connect().eval("return redis.call('WAITAOF', 1, 1, 0)", 0) == [0, 0]


def test_script_is_in_the_log_only_if_it_writes(connect: Connect, node: PromptNode) -> None:
    client = connect()
    entries = len(node.entries)

    assert client.eval(INCREMENT, 1, "n") == 1
    assert client.eval("return {redis.call('GET', 'n'), redis.call('DEL', 'b')}", 0) == [b"1", 0]
    assert len(node.entries) == entries + 1


@pytest.mark.parametrize("failure", ["error('no')", "redis.call('LPUSH', KEYS[1], 2)"])
def test_script_that_raises_an_error_keeps_what_it_has_written(
    connect: Connect, failure: str
) -> None:
    """Redis does not roll back a failed script either."""
    client = connect()
    code = f"redis.call('SET', KEYS[1], 1) {failure}"

    with pytest.raises(redis.exceptions.ResponseError):
        client.eval(code, 1, "alone")
    with client.pipeline(transaction=False) as pipeline:
        pipeline.eval(INCREMENT, 1, "n").eval(code, 1, "among").eval(INCREMENT, 1, "n")
        first, _, last = pipeline.execute(raise_on_error=False)

    assert client.mget("alone", "among") == [b"1", b"1"]
    assert (first, last) == (1, 2)


def test_script_sees_correct_xpending_idle_times_after_a_clock_adjustment(
    connect: Connect, node: PromptNode
) -> None:
    client = connect()
    client.xadd("s", {"a": "1"})
    client.xgroup_create("s", "g", 0)
    work = "return redis.call('XREADGROUP', 'GROUP', 'g', 'ann', 'STREAMS', KEYS[1], '>')"
    assert client.eval(work, 1, "s")
    write(node.store, b"CLOCK", b"600000", stamp_ms=0)
    idle = "return redis.call('XPENDING', KEYS[1], 'g', '-', '+', 1)[1][3]"

    assert int(client.eval(idle, 1, "s")) < 600_000
    (pending,) = client.xpending_range("s", "g", "-", "+", 1)
    assert int(pending["time_since_delivered"]) < 600_000


def test_pausing_writes_does_not_block_a_read_only_script(
    connect: Connect,
) -> None:
    """As in Redis, the flag ``no-writes`` in the shebang marks the script as read-only."""
    client = connect()
    code = "#!lua flags=no-writes\nreturn redis.call('GET', 'a')"
    sha = client.script_load(code)
    client.client_pause(100000, all=False)

    assert client.eval(code, 0) is None
    assert client.evalsha(sha, 0) is None
    with client.pipeline() as transaction:
        assert transaction.evalsha(sha, 0).execute() == [None]
    client.client_unpause()


@pytest.mark.parametrize("is_forwarded", [False, True])
@pytest.mark.parametrize("call", ["'GET', 'a'", "'HGET', 'h', 'f'", "'SORT_RO', 'a'"])
def test_script_sees_an_expired_key_as_missing_while_writes_are_paused(
    server, node, clock, monkeypatch, call: str, is_forwarded: bool
) -> None:
    if is_forwarded:
        forward_scripts_to_itself(server, monkeypatch)
    with client_of(server) as client:
        client.set("a", 1, px=1000)
        client.hset("h", "f", 1)
        client.pexpire("h", 1000)
        client.client_pause(100000, all=False)
        clock.skip(2)

        assert not client.eval_ro(f"return redis.call({call})", 0)
        assert len(node.store) == 2
        assert node.store.expired_keys(0, 2), "the log has a time after the expiry"
        client.client_unpause()


def test_script_errors_count_in_errorstats_by_error_code(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stats_module, "ERROR_COUNTS_MAX", 2)
    client = connect()
    client.config_resetstat()
    for _ in range(2):
        with pytest.raises(redis.exceptions.NoScriptError):
            client.evalsha("0" * 40, 0)
    with client.pipeline(transaction=False) as pipeline:
        pipeline.ping()
        for arg in ("MINE", "MINE", "YOURS"):
            pipeline.eval(f"return redis.error_reply('{arg} it is')", 0)
        pipeline.eval("return 1", 0)
        pipeline.execute(raise_on_error=False)

    assert client.info("errorstats") == {
        "errorstat_ERR": {"count": 1},
        "errorstat_MINE": {"count": 2},
        "errorstat_NOSCRIPT": {"count": 2},
    }
    assert client.info("commandstats")["cmdstat_eval"]["failed_calls"] == 3


def test_redis_log_writes_a_bounded_number_of_lines_to_the_nodes_log(
    connect: Connect, caplog: pytest.LogCaptureFixture
) -> None:
    client = connect()
    caplog.set_level("INFO")

    client.eval("redis.log(redis.LOG_WARNING, 'two\\nlines', 7, {}) redis.call('SET', 'k', 1)", 0)
    client.eval("redis.log(redis.LOG_DEBUG, 'hidden') redis.log(redis.LOG_NOTICE, 'read')", 0)
    client.eval("for i = 1, 1000 do redis.log(redis.LOG_NOTICE, string.rep('x', 9999)) end", 0)

    def logged() -> list[tuple[str, str]]:
        return [(r.levelname, r.getMessage()) for r in caplog.records if "script says" in r.msg]

    eventually(lambda: len(logged()) == 103, "all lines are logged")
    assert logged() == [
        ("WARNING", "script says 'two\\nlines 7'"),
        ("INFO", "script says 'read'"),
        *[("INFO", f"script says '{'x' * 1024}'")] * 100,
        ("INFO", "script says '(further lines are left out)'"),
    ]


def test_script_calls_count_in_commandstats_as_in_redis(connect: Connect) -> None:
    """The expected counts are those of Redis 7.0.15 for the same requests."""
    client = connect()
    client.set("text", "x")
    client.config_resetstat()
    for code in (
        # Both LPUSH and EVAL count as failed here, but errorstats counts one error.
        "return redis.call('LPUSH', 'text', 1)",
        "redis.pcall('LPUSH', 'text', 1) return redis.call('GET', 'text')",
        "return redis.pcall('SET', 'text')",
        "return redis.pcall('EVAL', 'return 1', 0)",
        "redis.call('SET', 'other', 1) return redis.error_reply('MINE x')",
    ):
        with suppress(redis.ResponseError):
            client.eval(code, 0)
    with pytest.raises(redis.ResponseError, match="from read-only scripts"):
        client.eval_ro("return redis.call('SET', 'other', 1)", 0)

    stats, errors = client.info("commandstats"), client.info("errorstats")
    fields = "calls", "rejected_calls", "failed_calls"
    assert {name: tuple(stats[f"cmdstat_{name}"][field] for field in fields) for name in (
        "eval", "eval_ro", "get", "lpush", "set"
    )} == {
        "eval": (5, 1, 4),
        "eval_ro": (1, 0, 1),
        "get": (1, 0, 0),
        "lpush": (2, 0, 2),
        "set": (1, 2, 0),
    }  # fmt: skip
    assert {name.removeprefix("errorstat_"): row["count"] for name, row in errors.items()} == {
        "ERR": 3,
        "MINE": 1,
        "WRONGTYPE": 2,
    }
    assert client.info("stats")["total_error_replies"] == 6
    assert client.info("stats")["keyspace_hits"] == 1


def test_monitor_command_shows_the_commands_that_a_script_runs(connect: Connect) -> None:
    client = connect()
    code = "redis.pcall('SET', 'a') redis.call('SELECT', 3) return redis.call('SET', 'a', 'b c')"
    with connect().monitor() as monitor:  # type: ignore[no-untyped-call]
        client.eval(code, 0)
        client.echo("end")
        lines = [monitor.connection.read_response()]
        while b"ECHO" not in lines[-1]:
            lines.append(monitor.connection.read_response())

    calls = [line.partition(b" ")[2] for line in lines if b" lua] " in line]
    assert calls == [b'[3 lua] "SELECT" "3"', b'[3 lua] "SET" "a" "b c"']


def test_keys_read_by_a_script_count_as_accessed_for_lfu_eviction(
    connect: Connect, server: TCPServer
) -> None:
    """The script does not declare the key in KEYS, and the reads must count anyway."""
    client = connect()
    client.config_set("maxmemory-policy", "allkeys-lfu")

    client.eval("for _ = 1, 3 do redis.call('GET', 'hot') end", 0)

    assert server.service.machine.key_access.eviction_ranks(0, {b"hot": 1}, 0) == [3]


READ_THEN_WRITE = """
local count = tonumber(redis.call('GET', KEYS[1]) or '0')
redis.call('SET', KEYS[1], count + 1)
return count + 1
"""


def run_on_threads(connect: Connect, count: int, job: Callable[[redis.Redis], None]) -> None:
    """Run ``job`` on ``count`` threads, each with its own client, and re-raise any exception."""
    with ThreadPoolExecutor(count) as threads:
        for future in [threads.submit(job, connect()) for _ in range(count)]:
            future.result()


def test_scripts_of_concurrent_clients_run_atomically(connect: Connect, node: PromptNode) -> None:
    numbers: list[int] = []

    def count(client: redis.Redis) -> None:
        for _ in range(30):
            numbers.append(client.eval(READ_THEN_WRITE, 1, "n"))
            numbers.append(client.incr("n"))

    run_on_threads(connect, 8, count)

    assert sorted(numbers) == list(range(1, 481))


def test_queued_scripts_share_a_log_entry(
    connect: Connect, node: PromptNode, server: TCPServer
) -> None:
    """Sharing entries keeps a hot key fast. A slow script makes the others queue up here."""
    client = connect()
    client.eval(INCREMENT, 1, "n")
    entries = len(node.entries)
    others = []

    def queue_others(*_: object) -> None:
        others.extend(threads.submit(connect().eval, INCREMENT, 1, "n") for _ in range(8))
        eventually(lambda: len(server.service.scripts._queue) == 8, "the others wait")

    hold_next_results(server, queue_others)
    with ThreadPoolExecutor(8) as threads:
        replies = [client.eval(INCREMENT, 1, "n"), *(future.result() for future in others)]

    assert sorted(replies) == list(range(2, 11))
    assert len(node.entries) - entries < 9


def test_endless_script_does_not_block_writes_from_other_clients(
    clock: SteppedClock, connect: Connect, server: TCPServer
) -> None:
    client, looping = connect(), connect()
    with pytest.raises(redis.ResponseError, match="No scripts in execution"):
        client.script_kill()

    with ThreadPoolExecutor(1) as threads:
        endless = threads.submit(looping.eval, "redis.call('SET', 'a', 1) while true do end", 0)
        eventually(lambda: server.service.scripts._is_busy, "it takes long")
        clock.advance(1)  # writes wait for a running script only until a timeout
        assert client.set("b", 2)
        assert client.script_kill()
        with pytest.raises(redis.ResponseError, match=r"killed by user .* Nothing of it was done"):
            endless.result()

    assert client.mget("a", "b") == [None, b"2"]
    assert client.eval(INCREMENT, 1, "n") == 1


def test_script_kill_cannot_kill_a_finished_script_whose_writes_are_in_flight(
    connect: Connect, node: PromptNode
) -> None:
    """An OK from SCRIPT KILL would promise that none of the script's writes takes effect."""
    client = connect()
    node.disk_hangs = True
    with ThreadPoolExecutor(1) as threads:
        slow = threads.submit(connect().eval, "for i = 1, 4e7 do end " + INCREMENT, 1, "n")
        try:
            assert node.hangs.wait(WAIT_TIMEOUT_S)
            with pytest.raises(redis.ResponseError, match="No scripts in execution"):
                client.script_kill()
        finally:
            node.may_go_on.set()
        with pytest.raises(redis.ResponseError, match="the disk hung"):
            slow.result()


def test_script_that_finishes_during_script_kill_has_no_effect(
    connect: Connect, server: TCPServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The fake kill lets the script finish, as if its results were already in flight."""

    was_killed = threading.Event()

    def kill_too_late(process: script_process.ScriptWorker, why: str) -> None:
        process._kill_reason = why
        was_killed.set()

    def stay_busy(worker: Any, batch: Any) -> None:
        server.service.scripts._on_long_batch(worker, batch, 0.1)
        was_killed.wait(WAIT_TIMEOUT_S)

    client = connect()
    monkeypatch.setattr(script_process.ScriptWorker, "kill", kill_too_late)
    hold_next_results(server, stay_busy)
    with ThreadPoolExecutor(1) as threads:
        slow = threads.submit(connect().eval, INCREMENT, 1, "n")
        eventually(lambda: server.service.scripts._is_busy, "it takes long")
        assert client.script_kill()
        with pytest.raises(redis.ResponseError, match=r"killed by user .* Nothing of it was done"):
            slow.result()

    monkeypatch.undo()
    assert client.eval(INCREMENT, 1, "n") == 1


def test_script_that_takes_too_long_is_killed(connect: Connect, server: TCPServer) -> None:
    """The script spends its time inside a C function, where Lua runs no debug hooks."""
    server.service.scripts.script_s_max = 0.2
    code = "return string.find(string.rep('a', 10000), string.rep('a*', 20) .. 'b')"
    client = connect()

    with pytest.raises(
        redis.ResponseError,
        match=r"took more than 0.2 s .*busy-reply-threshold.* keys.* database .*SCAN.*UNLINK.*. Nothing",
    ):
        client.eval(code, 0)

    assert client.eval("return 1", 0) == 1


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells how long others worked")
def test_script_does_not_time_out_while_its_process_is_suspended(
    connect: Connect, server: TCPServer
) -> None:
    scripts = server.service.scripts
    scripts.script_s_max = 3.0
    assert connect().eval("return 1", 0) == 1  # make sure that the worker has started
    with ThreadPoolExecutor(1) as threads:
        slow = threads.submit(connect().eval, "for i = 1, 2e8 do end return 1", 0)
        eventually(lambda: scripts._is_busy, "it takes long")
        assert scripts._worker is not None
        scripts._worker._process.send_signal(signal.SIGSTOP)
        eventually(
            lambda: scripts.running_step and scripts.running_step[1] > 3.5,
            "more than its time is over",
        )
        scripts._worker._process.send_signal(signal.SIGCONT)
        assert slow.result() == 1


@pytest.mark.usefixtures("real_time")
def test_large_request_to_a_suspended_worker_does_not_block_writes_and_can_be_killed(
    connect: Connect, server: TCPServer
) -> None:
    scripts = server.service.scripts
    assert connect().eval("return 1", 0) == 1  # make sure that the worker has started
    assert scripts._worker is not None
    scripts._worker._process.send_signal(signal.SIGSTOP)
    with ThreadPoolExecutor(1) as threads:
        stuck = threads.submit(connect().eval, "return 1", 0, b"x" * 3_000_000)
        eventually(lambda: scripts._is_busy, "it takes long")

        assert connect().set("key", 1)
        assert connect().script_kill()
        with pytest.raises(redis.ResponseError, match="killed by user"):
            stuck.result()


@pytest.mark.parametrize(("threshold_ms", "seconds"), [(10, 5), (60_000, 60), (0, math.inf)])
def test_configuration_can_raise_the_script_time_limit_but_not_lower_it(
    connect: Connect, server: TCPServer, threshold_ms: int, seconds: float
) -> None:
    """Applications lower the threshold to get BUSY sooner. That must not kill their scripts."""
    connect().config_set("busy-reply-threshold", threshold_ms)

    assert server.service.scripts.script_s_max == seconds


def test_script_worker_exits_when_its_server_is_gone(
    connect: Connect, server: TCPServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The worker runs an endless script, and is suspended once, as if the machine had slept."""
    assert connect().eval("return 1", 0) == 1  # make sure that the worker has started
    with ThreadPoolExecutor(1) as threads:
        endless = threads.submit(connect().eval, "while true do end", 0)
        eventually(lambda: server.service.scripts._is_busy, "it takes long")
        process = server.service.scripts._worker
        assert process is not None
        process._process.send_signal(signal.SIGSTOP)
        os.waitpid(process._process.pid, os.WUNTRACED)
        process._process.send_signal(signal.SIGCONT)
        # The worker must exit by itself, without being killed.
        monkeypatch.setattr(process._process, "kill", lambda: None)
        process._pipe._sock.shutdown(socket.SHUT_RDWR)
        assert process._process.wait(WAIT_TIMEOUT_S) == 0
        with pytest.raises(redis.ResponseError, match="Nothing of it was done"):
            endless.result()


READ_UNTIL_STOPPED = "local i = 0 repeat i = i + 1 until redis.call('EXISTS', i, 'stop') > 0"


def test_script_that_reads_keys_endlessly_is_killed_at_the_time_limit(
    connect: Connect, server: TCPServer
) -> None:
    server.service.scripts.script_s_max = 1.0

    with pytest.raises(redis.ResponseError, match=r"took more than 1 s .*. Nothing"):
        connect().eval(READ_UNTIL_STOPPED, 0)


def test_script_that_reads_keys_endlessly_does_not_block_writes(
    clock: SteppedClock, connect: Connect, server: TCPServer
) -> None:
    """Only the SET can end the script before its time limit."""
    has_read = threading.Event()
    server.service.scripts._call_server = lambda _: has_read.set() or b"+OK\r\n"
    code = f"redis.call('GET', 'first') redis.call('INFO') {READ_UNTIL_STOPPED}"
    with ThreadPoolExecutor(1) as threads:
        reading = threads.submit(connect().eval, code, 0)
        assert has_read.wait(WAIT_TIMEOUT_S)
        clock.advance(1)  # writes wait for a running script only until a timeout

        assert connect().set("stop", 1)

        assert reading.result() is None


@pytest.mark.usefixtures("real_time")
def test_endless_scripts_do_not_starve_a_short_script(
    connect: Connect, server: TCPServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    server.service.scripts.script_s_max = 0.5
    monkeypatch.setattr(scripts, "SHORT_SCRIPT_S", 0.1)
    client, is_over = connect(), threading.Event()

    def loop(looping: redis.Redis) -> None:
        while not is_over.is_set():
            with pytest.raises(redis.ResponseError, match=r"took more than 0.5 s"):
                looping.eval("while true do end", 0)

    with ThreadPoolExecutor(2) as threads:
        endless = [threads.submit(loop, connect()) for _ in range(2)]
        try:
            assert [client.eval(INCREMENT, 1, "n") for _ in range(3)] == [1, 2, 3]
        finally:
            is_over.set()
        for each in endless:
            each.result()


@pytest.mark.usefixtures("real_time")
def test_slow_script_is_restarted_to_let_other_scripts_go_first(
    connect: Connect, server: TCPServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scripts, "SHORT_SCRIPT_S", 0.0)
    client = connect()
    client.set("rounds", 10**15)
    slow = (
        "local n = redis.call('INCR', 'n') for i = 1, redis.call('GET', 'rounds') do end return n"
    )
    with ThreadPoolExecutor(1) as threads:
        last = threads.submit(connect().eval, slow, 0)
        eventually(lambda: server.service.scripts._is_busy, "it takes long")
        assert client.eval("redis.call('SET', 'rounds', 1) " + INCREMENT, 1, "n") == 1
        assert last.result() == 2


DELETE_EACH = "for _, key in ipairs(redis.call('KEYS', 'cache:*')) do redis.call('DEL', key) end"
FLUSHES = {
    "each": DELETE_EACH,
    "unpack": "redis.call('UNLINK', unpack(redis.call('KEYS', 'cache:*')))",
    "read first": DELETE_EACH.replace("do ", "do redis.call('TTL', key) "),
    "scan": """local cursor = '0' repeat
        local page = redis.call('SCAN', cursor, 'MATCH', 'cache:*', 'COUNT', 600)
        cursor = page[1]
        if #page[2] > 0 then redis.call('UNLINK', unpack(page[2])) end
    until cursor == '0'""",
}


def fill_cache(client: redis.Redis, count: int = 2000) -> None:
    client.mset({f"cache:{number}": "x" for number in range(count)})


@pytest.mark.parametrize("code", FLUSHES.values(), ids=FLUSHES)
def test_concurrent_writes_wait_for_a_script_that_deletes_many_keys(
    clock: SteppedClock,
    connect: Connect,
    server: TCPServer,
    monkeypatch: pytest.MonkeyPatch,
    code: str,
) -> None:
    """The script exceeds the gate's timeout and SHORT_SCRIPT_S, but must run only once."""
    scheduler, client = server.service.scripts, connect()
    fill_cache(client)
    answer_query, batches, others = scheduler._answer_slow_query, set(), []

    def answer_slowly(batch: Any, query: Any, **options: bool) -> Any:
        batches.add(batch)
        if not others and query[0] == b"PROGRESS":
            clock.skip(0.2)  # simulate the time that the first deletions took
        answer = answer_query(batch, query, **options)
        if not others and (answer[0][0] == b"NAMES" or query[0] == b"PROGRESS"):
            others.append(threads.submit(connect().incr, "visits"))
            others.append(threads.submit(connect().eval, INCREMENT, 1, "limit"))
            eventually(lambda: scheduler._queue and scheduler.gate._deferred, "the others wait")
        if others:
            # No time passes at PROGRESS NAMES, because the first deletion follows it at once.
            if query != [b"PROGRESS", b"NAMES"]:
                clock.skip({b"NAMES": 0.2, b"PROGRESS": 0.06}.get(answer[0][0], 0))
            scheduler._on_long_batch(scheduler._worker, batch, 2 * scripts.SHORT_SCRIPT_S)
            assert scheduler.gate.is_closed
            assert not scheduler._worker.is_killed
        return answer

    monkeypatch.setattr(scheduler, "_answer_slow_query", answer_slowly)
    with ThreadPoolExecutor(2) as threads:
        client.eval(code, 0)

    assert [each.result() for each in others] == [1, 1]
    assert (len(batches), client.dbsize()) == (1, 2)


@pytest.mark.parametrize(
    "start",
    ["redis.call('KEYS', 'none')", "redis.call('DBSIZE')", DELETE_EACH],
    ids=["keys", "dbsize", "deletions"],
)
def test_script_that_hangs_after_some_work_does_not_block_other_clients(
    clock: SteppedClock, connect: Connect, server: TCPServer, start: str
) -> None:
    client, is_looping = connect(), threading.Event()
    fill_cache(client, 2000 if start == DELETE_EACH else 10)
    server.service.scripts.script_s_max = 10 * WAIT_TIMEOUT_S
    server.service.scripts._call_server = lambda _: is_looping.set() or b"+OK\r\n"
    loop = " redis.call('INFO') while redis.call('EXISTS', KEYS[1]) == 0 do end return 1"

    with ThreadPoolExecutor(1) as threads:
        looping = threads.submit(connect().eval, start + loop, 1, "stop")
        assert is_looping.wait(WAIT_TIMEOUT_S)
        clock.advance(1)
        assert client.set("b", 2)
        assert client.eval(INCREMENT, 1, "stop") == 1
        eventually(lambda: clock.advance(1) or looping.done(), "the slow script has had its turn")
        assert looping.result() == 1


@pytest.mark.parametrize(
    ("call", "closed"),
    [("'KEYS', 'none'", [True, True, False]), ("'SCAN', 0", [False, False, False])],
    ids=["keys", "scan"],
)
def test_slow_keys_command_in_a_script_keeps_other_writes_waiting(
    clock: SteppedClock,
    connect: Connect,
    server: TCPServer,
    monkeypatch: pytest.MonkeyPatch,
    call: str,
    closed: list[bool],
) -> None:
    """``closed`` says if other writes wait: while key names load, after the call, and later."""
    scheduler, client = server.service.scripts, connect()
    # With this many keys, the worker fetches all key names at the second call.
    fill_cache(client, 150)
    answer_query, seen = scheduler._answer_slow_query, {}

    def answer_slowly(batch: Any, query: Any, **options: bool) -> Any:
        answer = answer_query(batch, query, **options)
        clock.skip(0.3 if answer[0][0] == b"NAMES" else 0)
        scheduler._on_long_batch(scheduler._worker, batch, 0)
        seen[answer[0][0]] = scheduler.gate.is_closed
        return answer

    def call_server(_: Any) -> bytes:
        clock.skip(1.1 * GATE_TIMEOUT_S)
        return b"+OK\r\n"

    monkeypatch.setattr(scheduler, "_answer_slow_query", answer_slowly)
    monkeypatch.setattr(scheduler, "_call_server", call_server)
    client.eval(f"redis.call({call}) redis.call({call}) redis.call('INFO')", 0)

    assert [seen[b"NAMES"], seen[b"PROGRESS"], seen[b"CALL"]] == closed


def test_script_is_not_timed_out_before_its_latest_progress_is_checked(
    connect: Connect, server: TCPServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The script must not stop holding back other writes just as it reports its first deletion."""
    scheduler, client = server.service.scripts, connect()
    fill_cache(client, 1)
    receive, unanswered, checks = WorkerPipe.take_message, [], []
    answer_query = scheduler._answer_slow_query

    def note_report(*args: Any) -> Any:
        now_ms, message = receive(*args)
        unanswered.extend(row for row in message if row[0] == b"PROGRESS")
        return now_ms, message

    def answer(*args: Any, **options: bool) -> Any:
        unanswered.clear()
        return answer_query(*args, **options)

    client.eval("return 1", 0)
    monkeypatch.setattr(script_process, "_POLL_S", 1e-6)
    monkeypatch.setattr(WorkerPipe, "take_message", note_report)
    monkeypatch.setattr(scheduler, "_answer_slow_query", answer)
    monkeypatch.setattr(scheduler, "_on_long_batch", lambda *_: checks.append(len(unanswered)))
    client.eval(DELETE_EACH, 0)

    assert set(checks) == {0}


def test_script_that_deletes_all_keys_also_deletes_a_concurrently_added_key(
    connect: Connect, server: TCPServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The script has read only key names, but a concurrent write must still make it run again."""
    scheduler, client, other = server.service.scripts, connect(), connect()
    fill_cache(client)
    answer_query, writes = scheduler._answer_slow_query, [{"cache:new": 1, "cache:1": 1}]

    def overtake(batch: Any, query: Any, **options: bool) -> Any:
        if query == [b"PROGRESS", b"DELETIONS"] and writes:
            scheduler.gate.open()
            other.mset(writes.pop())
        return answer_query(batch, query, **options)

    monkeypatch.setattr(scheduler, "_answer_slow_query", overtake)

    assert client.eval("return redis.call('DEL', unpack(redis.call('KEYS', '*')))", 0) == 2001
    assert client.dbsize() == 0


def test_consecutive_dels_of_a_script_are_merged_in_the_log(
    connect: Connect, node: PromptNode
) -> None:
    client = connect()
    fill_cache(client)
    code = """redis.call('SET', 'a', 1) redis.call('DEL', 'a') redis.call('SET', 'a', 2)
    redis.call('SELECT', 1) redis.call('MSET', 'a', 1, 'b', 1, 'c', 1)
    redis.call('DEL', 'a') redis.call('DEL', 'b') redis.call('SELECT', 0) """

    client.eval(code + DELETE_EACH, 0)

    ((_, entry),) = decode_payload(node.entries[-1])[1]
    ((_, script),) = decode_exec(entry).commands
    assert len(decode_exec(script).commands) < 10
    assert [[*node.store.databases[number]] for number in (0, 1)] == [[b"a"], [b"c"]]
    assert client.info("commandstats")["cmdstat_del"]["calls"] == 2003


def test_slow_script_completes_despite_continuous_writes(connect: Connect) -> None:
    """After a conflict, other writes wait for as long as the script's next attempt needs."""
    writer, is_over = connect(), threading.Event()

    def write() -> None:
        while not is_over.is_set():
            writer.incr("a")

    with ThreadPoolExecutor(1) as threads:
        writing = threads.submit(write)
        try:
            assert connect().eval("for i = 1, 4e7 do end " + INCREMENT, 1, "n") == 1
        finally:
            is_over.set()
        writing.result()


@pytest.mark.usefixtures("connect")
def test_many_scripts_with_large_replies_are_spread_over_several_log_entries(
    server: TCPServer, node: PromptNode
) -> None:
    """Other writes wait for a whole batch of scripts, and large replies make a batch slow."""
    code = b"redis.call('INCR', KEYS[1]) return string.rep('x', ARGV[1])"
    run = [(IN_DATABASE[0], [b"EVAL", code, b"1", b"n", b"%d" % (SCRIPT_BATCH_BYTES_MAX // 4)])]
    ends: SimpleQueue[object] = SimpleQueue()

    server.service.scripts.submit(
        [
            ScriptRequest(
                run, default_user(), 2, {}, lambda end, _: ends.put(end), "", b"", began_s=0.0
            )
            for _ in range(20)
        ]
    )
    found = [ends.get(timeout=WAIT_TIMEOUT_S) for _ in range(20)]

    assert all(isinstance(end, list) for end in found)
    assert node.store.keys.get(b"n") == b"20"
    assert len(node.entries) >= 5


def test_script_worker_that_sends_malformed_messages_is_killed(
    connect: Connect, server: TCPServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A script that escaped the Lua sandbox could make the worker send anything."""
    client = connect()
    for message in (
        [[b"DONE"]],
        [[b"DONE", b"0"]],
        [[b"DONE", b"0", b"x"], [b"+OK\r\n"]],
        [[b"DONE", b"x", b"0"], [b"+OK\r\n"]],
        [[b"DONE", b"0", b"0"], [b""]],  # reports an aborted WATCH, but no key was watched
        [[b"DONE", b"0", b"0"], [b"+OK\r\n", b"+OK\r\n"]],
        [[b"DONE", b"1", b"0"], [b"+OK\r\n"], [b"NOSUCH"]],
        [[b"DONE", b"1", b"0"], [b"+OK\r\n"], [b"SHUTDOWN"]],
        [[b"ROWS", b"99", b"key"]],
        [[b"ROWS"]],
    ):
        assert client.eval(INCREMENT, 1, "n") > 0
        process = server.service.scripts._worker
        assert process is not None
        monkeypatch.setattr(process._pipe, "take_message", lambda output=message: (0, output))

        with pytest.raises(redis.ResponseError, match=r"crashed Lua\. Nothing of it was done"):
            client.eval(INCREMENT, 1, "n")


@pytest.mark.parametrize("line", ["'EVAL', 'return 1', 0", "'SESSION', 'OPEN'", "'MULTI'"])
def test_script_cannot_call_commands_that_are_forbidden_in_scripts(
    connect: Connect, line: str
) -> None:
    with pytest.raises(redis.ResponseError, match="This Redis command is not allowed from script"):
        connect().eval(f"return redis.call({line})", 0)


def test_eval_in_multi_is_part_of_the_transaction(connect: Connect) -> None:
    client, other = connect(), connect()
    with client.pipeline() as pipe:
        pipe.set("n", 5)
        pipe.eval(INCREMENT, 1, "n")
        pipe.incr("n")
        assert pipe.execute() == [True, 6, 7]

        pipe.watch("n")  # type: ignore[no-untyped-call]
        other.set("n", 1)
        pipe.multi()
        pipe.eval(INCREMENT, 1, "n")
        with pytest.raises(redis.WatchError):
            pipe.execute()

    assert client.get("n") == b"1"


@pytest.mark.parametrize("session", ["OPEN", "CLOSE 1", "DO 1 1 1 SET k v"])
def test_client_cannot_manage_sessions_in_a_transaction_that_contains_a_script(
    connect: Connect, session: str
) -> None:
    pipe = connect().pipeline()
    pipe.eval("return 5", 0)
    pipe.execute_command("SESSION", *session.split())  # type: ignore[no-untyped-call]
    answer, refusal = pipe.execute(raise_on_error=False)
    assert answer == 5
    assert "beside a script" in str(refusal)


@pytest.mark.usefixtures("real_time")
def test_time_command_gives_each_script_of_a_transaction_a_different_time(
    connect: Connect,
) -> None:
    """Rate limiters use TIME as a unique request id. Within one script, TIME must not change."""
    client = connect()
    with client.pipeline(transaction=True) as transaction:
        for _ in range(300):
            transaction.eval("return {redis.call('TIME'), redis.call('TIME')}", 0)
        before, found, after = client.time(), transaction.execute(), client.time()

    times = [(int(seconds), int(rest_us)) for (seconds, rest_us), _ in found]
    assert all(first == second for first, second in found)
    assert len({*times}) == 300
    assert [before, *times, after] == sorted([before, *times, after])


def test_subscriber_notified_by_a_script_can_already_read_what_the_script_wrote(
    connect: Connect, node: PromptNode
) -> None:
    listener: Any = connect().pubsub(ignore_subscribe_messages=True)
    listener.subscribe("changes")
    assert listener.get_message(timeout=30) is None  # consume the confirmation of SUBSCRIBE
    client = connect()
    change = "redis.call('SET', KEYS[1], 1) return redis.call('PUBLISH', 'changes', KEYS[1])"

    with ThreadPoolExecutor(1) as threads:
        changing = threads.submit(connect().eval, change, 1, "a")
        assert listener.get_message(timeout=30)["data"] == b"a"
        assert node.store.keys.get(b"a") == b"1"
        assert changing.result() == 1
    assert client.eval("return redis.call('PUBLISH', 'changes', 'alone')", 0) == 1
    assert listener.get_message(timeout=30)["data"] == b"alone"
    for refused in (f"{change} .. nil", "redis.call('PUBLISH', 'changes') return 1"):
        with pytest.raises(redis.ResponseError):
            client.eval(refused, 1, "b")
    with pytest.raises(redis.ResponseError, match="read-only"):
        client.eval_ro(change, 1, "c")
    client.publish("changes", "the last")
    heard = iter(lambda: listener.get_message(timeout=30)["data"], b"the last")
    assert b"c" not in heard


def test_script_in_the_text_protocol_is_refused(server: TCPServer) -> None:
    """Scripts produce RESP replies, which the text protocol cannot carry."""
    with LineConnection(server.socket.getsockname()) as connection:
        for lines in ("EVAL return 0", "SCRIPT LOAD return", "MULTI; SET k 1; EVAL return 0; EXEC"):
            answers = [connection.ask(line) for line in lines.split("; ")]
            messages = [answer.get("message") for answer in answers]
            assert "scripts need Redis' protocol: use redis-cli" in messages
        assert connection.ask("GET k")["status"] == "NOT_FOUND"


def test_eval_without_the_lupa_package_says_what_to_install(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(script_process, "find_spec", lambda name: None)
    client = connect()

    with pytest.raises(redis.ResponseError, match="run pip install lupa"):
        client.eval("return 1", 0)
    assert client.set("a", 1)


def test_eval_error_says_what_to_install_if_lua_5_1_is_missing(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Debian's package of lupa lacks Lua 5.1."""
    (tmp_path / "lupa").mkdir()
    (tmp_path / "lupa" / "__init__.py").touch()
    debians = PathFinder.find_spec("lupa", [str(tmp_path)])
    monkeypatch.setattr(script_process, "find_spec", lambda name: debians)

    with pytest.raises(redis.ResponseError, match=r"has no Lua 5\.1.* pip install lupa"):
        connect().eval("return 1", 0)


def test_script_runs_in_a_new_worker_if_the_idle_one_was_killed(
    connect: Connect, server: TCPServer
) -> None:
    client, count = connect(), "return redis.call('INCR', KEYS[1])"
    assert client.eval(count, 1, "runs") == 1
    process = server.service.scripts._worker._process
    process.kill()
    process.wait()

    assert client.eval(count, 1, "runs") == 2


def test_eval_reports_a_script_worker_that_failed_to_start(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(script_process, "_ROOT", "/")  # so that the worker cannot import kvstore

    with pytest.raises(redis.ResponseError, match="exited before it ran a script"):
        connect().eval("return 1", 0)


@pytest.mark.parametrize("version", [[], ["0.5.9"]])
def test_running_scripts_requires_a_restart_after_the_program_is_upgraded_on_disk(
    version: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A new worker would run the new version, while the node still speaks the old protocol to it."""
    monkeypatch.setattr(sys, "argv", ["process", "3", "4", "7.4.0", *version])

    with pytest.raises(SystemExit, match="until this node is restarted"):
        script_process.main()


def test_script_can_write_above_maxmemory_if_it_has_the_allow_oom_flag(
    connect: Connect, server: TCPServer
) -> None:
    client = connect()
    client.set("a", 1)
    client.config_set("maxmemory", 1)
    for code in ("#!lua\nreturn 1", "return redis.call('INCR', 'a')"):
        with pytest.raises(redis.ResponseError, match="not allowed when used memory"):
            client.eval(code, 0)

    assert client.eval("#!lua flags=no-writes\nreturn 1", 0) == 1
    assert client.eval("#!lua flags=allow-oom\nreturn redis.call('INCR', 'a')", 0) == 2


@pytest.mark.parametrize(
    ("target", "error"),
    [
        ("subprocess.Popen", OSError("Too many open files")),
        ("subprocess.Popen", AttributeError("this Python lacks something")),
        ("kvstore.node.scripts.scheduler.ScriptBatch", TypeError("a mistake before the script")),
        ("kvstore.node.scripts.script_batch.decode_call_report", TypeError("a mistake after it")),
        ("kvstore.node.scripts.scheduler.encode_batch", MemoryError("no room for the entry")),
    ],
)
def test_node_survives_an_internal_error_while_running_a_script(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, target: str, error: Exception
) -> None:
    """After a crash, the next primary would run the same script and crash too."""
    client = connect()
    with monkeypatch.context() as patch:
        patch.setattr(target, Mock(side_effect=error))
        with pytest.raises(redis.ResponseError, match=str(error)):
            client.eval(INCREMENT, 1, "n")
    assert client.set("a", 1)
    assert client.eval(INCREMENT, 1, "n") == 1


@pytest.mark.usefixtures("connect")
def test_queued_script_of_a_deleted_user_cannot_run_commands(
    server: TCPServer,
) -> None:
    ends: SimpleQueue[object] = SimpleQueue()
    run = [(IN_DATABASE[0], [b"EVAL", INCREMENT.encode(), b"1", b"n"])]
    user = replace(default_user(), name="deleted")
    job = ScriptRequest(run, user, 2, {}, lambda end, _: ends.put(end), "a test", b"", began_s=0.0)

    server.service.scripts.submit([job])

    assert "ACL failure in script: No permissions to run" in str(ends.get(timeout=WAIT_TIMEOUT_S))


@pytest.mark.usefixtures("connect")
def test_internal_error_in_one_script_does_not_fail_the_rest_of_its_batch(
    server: TCPServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    ends: SimpleQueue[tuple[bytes, object]] = SimpleQueue()
    keys_of = registry.keys_of

    def fail_at_b(command: Any, argv: Any) -> Any:
        assert argv[-1] != b"b"
        return keys_of(command, argv)

    def job(key: bytes) -> ScriptRequest:
        run = [(IN_DATABASE[0], [b"EVAL", INCREMENT.encode(), b"1", key])]
        return ScriptRequest(
            run,
            default_user(),
            2,
            {},
            lambda outcome, _: ends.put((key, outcome)),
            "a test",
            b"",
            began_s=0.0,
        )

    monkeypatch.setattr(registry, "keys_of", fail_at_b)
    server.service.scripts.submit([job(b"a"), job(b"b"), job(b"c")])
    found = dict(ends.get(timeout=WAIT_TIMEOUT_S) for _ in range(3))

    assert found[b"a"] == found[b"c"] == [EncodedReply(b":1\r\n")]
    assert "Nothing of it was done" in str(found[b"b"])
    assert ends.empty()


def test_commands_that_list_keys_see_earlier_writes_of_the_same_script(connect: Connect) -> None:
    client = connect()
    client.mset({"a": 1, "b": 2})
    code = """redis.call('SET', 'c', 3)
    redis.call('DEL', 'b')
    return {redis.call('SCAN', 0)[2], redis.call('SCAN', 0, 'MATCH', 'a*')[2],
            redis.call('RANDOMKEY') ~= false, redis.call('DBSIZE'), redis.call('KEYS', '*')}"""

    scanned, matching, has_some, count, keys = client.eval(code, 0)

    assert sorted(scanned) == sorted(keys) == [b"a", b"c"]
    assert (matching, has_some, count) == ([b"a"], 1, 2)


def test_script_sees_the_swapped_keys_after_swapdb(
    connect: Connect,
) -> None:
    client = connect()
    client.mset({"a": "a0", "b": "b0"})
    client.eval("redis.call('SELECT', 1) redis.call('SET', 'a', 'a1')", 0)
    code = """redis.call('GET', 'a')
    redis.call('SWAPDB', 0, 1)
    local found = {redis.call('GET', 'a'), redis.call('EXISTS', 'b')}
    redis.call('SELECT', 1)
    return {found, redis.call('GET', 'a'), redis.call('GET', 'b')}"""

    assert client.eval(code, 0) == [[b"a1", 0], b"a0", b"b0"]
    assert client.get("a") == b"a1"
    assert client.eval("return redis.call('GET', 'a')", 0) == b"a1"


def test_key_expiry_seen_by_a_script_is_recorded_in_the_raft_log(
    clock: SteppedClock, connect: Connect, node: PromptNode
) -> None:
    """The next primary's clock may be behind, so the log has to record that the key has expired."""
    client = connect()
    client.set("a", 1, px=50)
    deadline_ms = node.store.databases[0].expiry_ms(b"a")
    assert deadline_ms is not None

    clock.skip(0.1)

    assert not client.eval("return redis.call('SCAN', 0)[2]", 0)

    assert node.store.last_stamp_ms >= deadline_ms


def test_script_preserves_an_exat_expiry_time(connect: Connect) -> None:
    client, unix_s = connect(), 4102444800

    client.eval("return redis.call('SET', KEYS[1], 1, 'EXAT', ARGV[1])", 1, "n", unix_s)

    assert client.eval(INCREMENT, 1, "n") == 2
    assert client.expiretime("n") == unix_s


def test_many_large_scripts_do_not_exhaust_lua_memory(connect: Connect) -> None:
    client = connect()
    for number in range(12):
        code = f"return #'{number}{'x' * (12 * 2**20)}'"
        assert client.eval(code, 0) == 12 * 2**20 + len(str(number))
    assert client.eval("return #string.rep('x', 2^24)", 0) == 2**24


def test_evalsha_gets_noscript_after_script_flush(
    connect: Connect,
) -> None:
    client = connect()
    sha = client.script_load("return 1")
    assert client.evalsha(sha.upper(), 0) == 1

    client.script_flush()

    with pytest.raises(redis.exceptions.NoScriptError):
        client.evalsha(sha, 0)
    assert client.eval("return 1", 0) == client.evalsha(sha, 0) == 1


def test_script_writes_trigger_maxmemory_eviction(connect: Connect, server: TCPServer) -> None:
    """Scripts must not be able to add data faster than it is evicted."""
    client = connect()
    client.config_set("maxmemory", "2mb", "maxmemory-policy", "allkeys-random")
    code = "for i = 1, 100 do redis.call('SET', ARGV[1] .. i, string.rep('x', 10000)) end"

    for number in range(20):
        client.eval(code, 0, f"{number}:")

    assert server.service.store.memory_bytes < 2 * 2**20 + 2 * 1_100_000
    assert len(server.service.store) > 50


def test_script_interrupted_by_node_shutdown_gets_a_retryable_error(
    connect: Connect, server: TCPServer
) -> None:
    client = connect()
    with ThreadPoolExecutor(1) as threads:
        endless = threads.submit(client.eval, "while true do end", 0)
        eventually(lambda: server.service.scripts._is_busy, "it takes long")
        server.service.scripts.stop()
        with pytest.raises(redis.exceptions.BusyLoadingError, match="the node is stopping"):
            endless.result()


def test_script_reruns_after_a_conflicting_concurrent_write(
    clock: SteppedClock, connect: Connect, server: TCPServer
) -> None:
    """The script runs twice, but its calls must count only once in the statistics."""
    client, other = connect(), connect()
    client.set("n", 0)
    counts = []

    def write_meanwhile(worker: Any, batch: Any) -> None:
        clock.advance(1)  # writes wait for a running script only until a timeout
        server.service.scripts._on_long_batch(worker, batch, 0.1)
        counts.append(other.incr("n"))

    hold_next_results(server, write_meanwhile)

    assert client.eval(READ_THEN_WRITE, 1, "n") == 2
    assert counts == [1]
    assert client.info("commandstats")["cmdstat_get"]["calls"] == 1
    assert client.get("n") == b"2"


def test_script_refused_for_lack_of_a_leader_succeeds_on_retry(
    connect: Connect, node: PromptNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The refused attempt never sent the script's code to the worker, so the retry has to."""
    client = connect()
    with monkeypatch.context() as patch:
        patch.setattr(node, "get_term_if_applied", Mock(side_effect=NoLeaderError))
        with pytest.raises(redis.exceptions.BusyLoadingError):
            client.eval(INCREMENT, 1, "n")

    assert client.eval(INCREMENT, 1, "n") == 1


def test_script_takes_effect_once_if_leadership_is_lost_and_regained(
    connect: Connect, node: PromptNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, earlier_terms = connect(), iter([-1])
    monkeypatch.setattr(node, "get_term_if_applied", lambda: next(earlier_terms, node._core.term))

    assert client.eval(INCREMENT, 1, "n") == 1
    assert client.get("n") == b"1"


def test_new_primary_does_not_apply_a_forwarded_script_twice(
    connect: Connect, node: PromptNode, server: TCPServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A new primary may see the script as pending before it has applied the old primary's result."""
    monkeypatch.setattr(server.service.forwarded_scripts, "cron", lambda *_: None)
    node.machine.remove_observer(server.service.forwarded_scripts)
    write(node.store, b"JOB", b"waits", b"text")
    ends: SimpleQueue[object] = SimpleQueue()

    def job(name: bytes) -> ScriptRequest:
        run = [(IN_DATABASE[0], [b"EVAL", READ_THEN_WRITE.encode(), b"1", b"n"])]
        return ScriptRequest(
            run,
            default_user(),
            2,
            {},
            lambda end, _: ends.put(end),
            "a test",
            b"",
            name=name,
            began_s=0.0,
        )

    server.service.scripts.submit([job(b"done"), job(b"waits"), job(b"waits")])

    end = ends.get(timeout=WAIT_TIMEOUT_S)
    assert isinstance(end, list)
    assert [reply.data for reply in end] == [b":1\r\n"]
    assert connect().get("n") == b"1"
    assert ends.empty()


@pytest.mark.parametrize("serves", [True, False])
def test_demoted_primary_forwards_the_writes_of_a_script_if_secondaries_serve_clients(
    connect: Connect,
    node: PromptNode,
    server: TCPServer,
    monkeypatch: pytest.MonkeyPatch,
    serves: bool,
) -> None:
    """Without forwarding, the client would get UNKNOWN when this node loses its leadership."""
    service = server.service
    service.apply_settings(replace(service.settings, secondaries="serve" if serves else "refuse"))
    propose = Mock(side_effect=node.propose_later)
    monkeypatch.setattr(node, "propose_later", propose)

    assert connect().eval(INCREMENT, 1, "n") == 1

    assert propose.call_args.kwargs["forward_to_leader"] is serves


@pytest.mark.usefixtures("connect")
def test_each_script_is_answered_once_if_leadership_is_lost_mid_batch(
    node: PromptNode, server: TCPServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The scripts in the first log entry fail with that entry. The last script runs again."""
    monkeypatch.setattr("kvstore.node.scripts.scheduler.COMMANDS_BYTES_MAX", 10_000)
    ends: SimpleQueue[tuple[bytes, object]] = SimpleQueue()

    def job(key: bytes) -> ScriptRequest:
        code = b"return redis.call('APPEND', KEYS[1], string.rep('x', 4000))"
        run = [(IN_DATABASE[0], [b"EVAL", code, b"1", key])]
        return ScriptRequest(
            run,
            default_user(),
            2,
            {},
            lambda outcome, _: ends.put((key, outcome)),
            "a test",
            b"",
            began_s=0.0,
        )

    node.refusals = 1
    server.service.scripts.submit([job(b"a"), job(b"b"), job(b"c")])
    found = [ends.get(timeout=WAIT_TIMEOUT_S) for _ in range(3)]

    assert [key for key, outcome in found if isinstance(outcome, NoLeaderError)] == [b"a", b"b"]
    assert found[2] == (b"c", [EncodedReply(b":4000\r\n")])
    assert ends.empty()


def test_script_batch_with_large_writes_is_split_into_several_log_entries(
    connect: Connect, node: PromptNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.node.scripts.scheduler.COMMANDS_BYTES_MAX", 10_000)
    append = "return redis.call('APPEND', KEYS[1], string.rep('x', ARGV[1]))"

    def write(client: redis.Redis) -> None:
        for _ in range(5):
            client.eval(append, 1, "k", 4000)
        with pytest.raises(redis.ResponseError, match="may write 10000 bytes"):
            client.eval(append, 1, "k", 10_000)

    run_on_threads(connect, 10, write)

    assert connect().strlen("k") == 10 * 5 * 4000
    assert max(map(len, node.entries)) < 11_000


@pytest.mark.slow
def test_writes_that_fit_no_log_entry_do_not_reach_the_server(connect: Connect) -> None:
    code = "local v = string.rep('x', 2^20) for _ = 1, 80 do redis.call('SET', 'k', v) end"

    with (
        patch("kvstore.node.scripts.script_batch.ScriptBatch.load_results") as load_results,
        pytest.raises(redis.ResponseError, match="a script may write 74448896 bytes at most"),
    ):
        connect().eval(code, 0)

    load_results.assert_not_called()


def test_script_can_update_a_hash_of_any_size(connect: Connect) -> None:
    """Large hashes are stored in blocks, so the test covers both representations."""
    client = connect()
    code = "redis.call('HSET', KEYS[1], 'n', redis.call('HLEN', KEYS[1])) return redis.call('HGET', KEYS[1], 'n')"
    for count in (3, 1000):
        key = f"h{count}"
        client.hset(key, mapping={f"field {number}": "value" for number in range(count)})
        assert client.eval(code, 1, key) == b"%d" % count
        assert client.hlen(key) == count + 1


def test_script_reads_a_large_value_intact(connect: Connect) -> None:
    """The store keeps a large value in chunks, and sends it to the script worker in chunks."""
    client, value = connect(), b"x" * 100_000
    client.set("k", value)

    script = "return {redis.call('GET', KEYS[1]), redis.call('MGET', KEYS[1])}"
    assert client.eval(script, 1, "k") == [value, [value]]


def test_leadership_is_confirmed_during_a_script_that_only_read_the_last_time(
    connect: Connect, node: PromptNode, server: TCPServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, read_later = connect(), Mock(wraps=node.read_later)
    monkeypatch.setattr(node, "read_later", read_later)
    code = "if ARGV[1] == 'write' then redis.call('SET', 'k', 1) end"

    def count_barriers(action: str) -> tuple[int, int]:
        """Return how many barriers began before the script's results came, and how many in all."""
        early: list[int] = []
        read_later.reset_mock()
        hold_next_results(server, lambda *_: early.append(read_later.call_count))
        client.eval(code, 0, action)
        return early[0], read_later.call_count

    counts = [*map(count_barriers, ["read", "read", "write", "write", "read"])]

    assert counts == [(0, 1), (1, 1), (1, 1), (0, 0), (0, 1)]


@pytest.mark.parametrize("is_confirmed", [True, False])
def test_reading_script_is_answered_only_after_its_early_barrier(
    connect: Connect,
    node: PromptNode,
    server: TCPServer,
    monkeypatch: pytest.MonkeyPatch,
    is_confirmed: bool,
) -> None:
    client, read_later, callbacks = connect(), node.read_later, []
    assert client.eval("return 1", 0) == 1
    monkeypatch.setattr(node, "read_later", callbacks.append)
    with ThreadPoolExecutor(1) as threads:
        reading = threads.submit(client.eval, "return 1", 0)
        eventually(lambda: callbacks and server.service.scripts._is_committing, "it has run")
        assert not reading.done()
        node.read_errors += [] if is_confirmed else [NoLeaderError()]
        monkeypatch.setattr(node, "read_later", Mock(side_effect=NoLeaderError))
        read_later(*callbacks)

        if is_confirmed:
            assert reading.result() == 1
        else:
            assert isinstance(reading.exception(), redis.exceptions.BusyLoadingError)
