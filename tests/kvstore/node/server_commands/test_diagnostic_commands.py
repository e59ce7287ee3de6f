"""MONITOR, SLOWLOG and LATENCY: what a node is busy with."""

import re
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import redis

from kvstore.node.access.users import hash_password
from kvstore.node.connections.listener import TCPServer
from kvstore.node.feeds import monitor
from kvstore.node.statistics.stats import SLOW_WRITE_S
from kvstore.protocol.parser import quoted
from kvstore.protocol.replies import Argv
from kvstore.store.state.entry_payload import NO_ENVELOPE
from kvstore.store.state.local.slow_log import SlowLog
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.transactions import encode_exec
from raft.core.entries import Entry
from raft.util.clock import Clock
from tests.raft.support.clock import SteppedClock
from tests.raft.support.waits import WAIT_TIMEOUT_S, in_thread
from tests.support.in_process.prompt_node import PromptNode, RawClient, client_of
from tests.support.processes.cluster import eventually
from tests.support.states import write


@pytest.mark.parametrize(
    ("arg", "shown"),
    [
        (b"plain", '"plain"'),
        (b'a "b" \\', r'"a \"b\" \\"'),
        (b"\r\n\t\a\b", r'"\r\n\t\a\b"'),
        (b"\x00\x7f\xff", r'"\x00\x7f\xff"'),
    ],
)
def test_monitor_quotes_arguments_as_redis_does(arg: bytes, shown: str) -> None:
    assert quoted(arg).decode() == shown


def test_monitor_command_streams_requests_until_the_connection_is_reset(server: TCPServer) -> None:
    watcher, other = RawClient(server), RawClient(server)
    watcher.send_lines("MONITOR")
    watcher.expect("+OK")

    other.send_lines("SET k v")
    other.expect("+OK")
    other.send_lines("SELECT 2", "GET k")
    other.expect("+OK $-1")

    assert seen_by(watcher, 3) == ['0 "SET" "k" "v"', '2 "SELECT" "2"', '2 "GET" "k"']

    watcher.send_lines("RESET")
    watcher.expect("+RESET")
    other.send_lines("GET k")
    other.expect("$-1")
    watcher.send_lines("PING")
    watcher.expect("+PONG")


def seen_by(watcher: RawClient, count: int) -> list[str]:
    """Read ``count`` lines of MONITOR, and return the database and the command of each."""
    lines = [watcher.file.readline().decode() for _ in range(count)]
    pattern = r'\+\d+\.\d{6} \[(\d+) 127\.0\.0\.1:\d+\] (".*")\r\n'
    return [" ".join(match.groups()) for line in lines if (match := re.fullmatch(pattern, line))]


def test_monitor_shows_executed_commands_but_not_refused_or_discarded_ones(
    server: TCPServer,
) -> None:
    """As in Redis, admin commands such as CONFIG are not shown either."""
    watcher, other = RawClient(server), RawClient(server)
    watcher.send_lines("MONITOR")
    watcher.expect("+OK")

    other.send_lines("MULTI", "SET k v", "SELECT 1", "GET k", "EXEC", "CONFIG GET save", "NONSENSE")
    other.send_lines(
        "SET k v EX", "SUBSCRIBE c", "GET k", "UNSUBSCRIBE", "MULTI", "GET k", "DISCARD", "PING"
    )

    assert seen_by(watcher, 11) == [
        *('0 "MULTI"', '0 "SET" "k" "v"', '1 "SELECT" "1"', '1 "GET" "k"', '1 "EXEC"'),
        *('1 "SET" "k" "v" "EX"', '1 "SUBSCRIBE" "c"', '1 "UNSUBSCRIBE"', '1 "MULTI"'),
        *('1 "DISCARD"', '1 "PING"'),
    ]


def test_monitor_shows_a_blocking_command_as_soon_as_it_blocks(server: TCPServer) -> None:
    watcher, alone, behind, pusher = (
        RawClient(server),
        RawClient(server),
        RawClient(server),
        RawClient(server),
    )
    watcher.send_lines("MONITOR")
    watcher.expect("+OK")

    alone.send_lines("BLPOP a 0")
    assert seen_by(watcher, 1) == ['0 "BLPOP" "a" "0"']
    behind.send_lines("PING", "BLPOP b 0")
    assert seen_by(watcher, 2) == ['0 "PING"', '0 "BLPOP" "b" "0"']

    pusher.send_lines("RPUSH a x", "RPUSH b x", "ECHO end")
    assert seen_by(watcher, 3) == ['0 "RPUSH" "a" "x"', '0 "RPUSH" "b" "x"', '0 "ECHO" "end"']


def test_monitor_client_cannot_access_the_keyspace(server: TCPServer) -> None:
    """As in Redis, a second MONITOR gets no reply."""
    watcher = RawClient(server)
    watcher.send_lines("MONITOR", "MONITOR", "GET k", "PING")

    watcher.expect("+OK")
    assert watcher.file.readline() == b"-ERR Replica can't interact with the keyspace\r\n"
    watcher.expect("+PONG")
    assert seen_by(watcher, 1) == ['0 "PING"']


def test_long_argument_is_escaped_piece_by_piece_for_the_monitor_command(
    server: TCPServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Escaping 60 MB at once would stall all threads for seconds, and cause a failover."""
    lengths: list[int] = []

    def noted(arg: bytes) -> bytes:
        lengths.append(len(arg))
        return quoted(arg)

    monkeypatch.setattr(monitor, "quoted", noted)
    watcher, other = RawClient(server), RawClient(server)
    watcher.send_lines("MONITOR")
    watcher.expect("+OK")

    other.send_lines('ECHO "' + "x" * 50_000)

    assert watcher.file.readline().endswith(b' "ECHO" "\\"' + b"x" * 50_000 + b'"\r\n')
    assert max(lengths) == monitor.CHUNK_BYTES


def test_slowlog_redacts_passwords(clock: SteppedClock, server: TCPServer) -> None:
    with client_of(server) as client:
        client.config_set("slowlog-log-slower-than", 0)
        secret = "CONFIG SET timeout 0 requirepass"
        for line in ("ECHO a", f"{secret} b", "AUTH ann secret"):
            with suppress(redis.RedisError):
                client.execute_command(*line.split())
        client.config_set("slowlog-log-slower-than", 10_000)
        with ThreadPoolExecutor(1) as pool:
            waiting = pool.submit(client.execute_command, "WAIT 5 30")
            clock.advance_until(waiting.done, "WAIT has timed out")

        commands = [entry["command"].decode() for entry in client.slowlog_get()]
    shown = ["ECHO a", f"{secret} (redacted)", "AUTH (redacted) (redacted)"]
    assert commands[::-1][1:4] == shown
    assert not any("WAIT" in each for each in commands)


@pytest.mark.slow
def test_slowlog_records_scripts_with_their_client_name(server: TCPServer) -> None:
    with client_of(server) as client:
        client.client_setname("me")
        client.config_set("slowlog-log-slower-than", 0)
        client.eval("return 1", 0)
        client.pipeline().eval("return 2", 0).execute()
        client.config_set("slowlog-log-slower-than", 10_000)
        entries = {entry["command"]: entry["client_name"] for entry in client.slowlog_get(-1)}

    assert entries[b"EVAL return 1 0"] == entries[b"EVAL return 2 0"] == b"me"
    assert b"EXEC" not in entries


def test_slowlog_shows_a_served_blpop_as_the_client_sent_it(server: TCPServer) -> None:
    """The Raft log wraps BLPOP in an internal command, which the slow log must not show."""
    waiting = RawClient(server)
    waiting.send_lines("BLPOP l 0")
    with client_of(server) as client:
        eventually(lambda: client.info("clients")["blocked_clients"], "it waits")
        client.config_set("slowlog-log-slower-than", 0)
        client.rpush("l", "a")
        waiting.expect("*2 $1 l $1 a")

        assert b"BLPOP l 0" in [entry["command"] for entry in client.slowlog_get()]


def test_slowlog_shows_the_commands_of_a_transaction_instead_of_exec(server: TCPServer) -> None:
    with client_of(server) as client:
        client.config_set("slowlog-log-slower-than", 0)
        client.pipeline().sadd("s", 1).scard("s").execute()
        client.pipeline().select(3).get("k").execute()
        with client.pipeline() as pipeline:
            pipeline.watch("k")
        number = client.execute_command("SESSION OPEN")
        client.execute_command("SESSION", "DO", number, 1, 1, "SET", "k", "v")

        shown = [entry["command"] for entry in client.slowlog_get()]

    wanted = [b"SADD s 1", b"SCARD s", b"GET k", b"WATCH k", b"SET k v"]
    assert [each for each in reversed(shown) if each in wanted] == wanted
    assert not [each for each in shown if each.startswith((b"EXEC", b"VERSION"))]


def test_slowlog_omits_the_fast_commands_of_a_slow_transaction() -> None:
    store = KeyValueStore()
    writes = [(NO_ENVELOPE, [b"SET", b"%d" % each, b"v"]) for each in range(3)]
    log = store.local.slow_log
    log.clock, log.slower_than_s = Clock(iter([10.0, 11.0, 13.5, 15.0]).__next__), 2.0

    write(store, *encode_exec(writes))
    log.record(5.0, [encode_exec(writes)])

    assert [(entry.args[1], entry.duration_us) for entry in log.entries] == [(b"1", 2_500_000)]


def test_slowlog_shows_no_password_hash_for_acl_setuser(server: TCPServer) -> None:
    with client_of(server) as client:
        client.config_set("slowlog-log-slower-than", 0)
        client.execute_command("ACL", "SETUSER", "ann", ">open-sesame")

        shown = b"\n".join(entry["command"] for entry in client.slowlog_get())

    assert b"SYSTEM user ann 0 (redacted)" in shown
    assert hash_password(b"open-sesame").encode() not in shown


def test_slowlog_redacts_the_payload_of_internal_commands() -> None:
    log = SlowLog()
    for name in (b"JOB", b"CALLED", b"UNREAD"):
        log.record(1.0, [[name, b"id", b"\x03\x00set"]])

    shown = [b" ".join(entry.args) for entry in log.entries]
    assert shown == [b"JOB id (redacted)", b"CALLED id (redacted)", b"UNREAD id (redacted)"]


def test_looking_up_client_addresses_does_not_block_new_slowlog_entries() -> None:
    """The thread that applies Raft entries writes to the slow log."""
    log, long_key = SlowLog(), b"k" * 500
    log.record(1.0, [[b"SET", long_key, b"1"]], index=1)
    log.record(1.0, [[b"SET", b"a", b"1"]], index=2)
    log.record(1.0, [[b"FLUSHALL"]], index=3)

    def run() -> Iterator[Argv]:
        in_thread(lambda: log.record(1.0, [[b"SET", b"b", b"1"]], index=4)).result(WAIT_TIMEOUT_S)
        yield [b"SET", long_key, b"1"]
        yield [b"SET", b"a", b"another value"]
        yield [b"FLUSHALL"]

    log.attribute_to_clients(4, [(run(), "host:1", b"name")])

    assert [entry.address for entry in log.entries] == ["host:1", "", "host:1", ""]


def test_slowlog_keeps_only_the_newest_slow_commands(server: TCPServer) -> None:
    with client_of(server) as client:
        client.config_set("slowlog-log-slower-than", 0, "slowlog-max-len", 3)
        assert client.config_get("slowlog*") == {
            "slowlog-log-slower-than": "0",
            "slowlog-max-len": "3",
        }
        for number in range(5):
            client.get(f"key{number}")

        newest, *_ = entries = client.slowlog_get()
        assert [entry["command"] for entry in entries] == [b"GET key4", b"GET key3", b"GET key2"]
        assert newest["client_address"].startswith(b"127.0.0.1:")
        assert client.slowlog_len() == 3
        assert len(client.slowlog_get(1)) == 1

        client.config_set("slowlog-log-slower-than", -1)
        assert client.slowlog_reset()
        client.get("k")
        assert client.slowlog_len() == 0


def test_slowlog_get_rejects_extra_arguments(server: TCPServer) -> None:
    with client_of(server) as client, pytest.raises(redis.ResponseError, match="for 'GET'"):
        client.execute_command("SLOWLOG", "GET", "1", "2")


def test_latency_commands_report_spikes_once_a_threshold_is_set(server: TCPServer) -> None:
    with client_of(server) as client:
        client.get("k")
        assert client.execute_command("LATENCY LATEST") == []
        assert "latency-monitor-threshold" in client.execute_command("LATENCY DOCTOR")

        server.service.statistics.reads.spike_s = 0
        client.get("k")

        ((name, at_s, last_ms, longest_ms),) = client.execute_command("LATENCY LATEST")
        assert (name, last_ms) == ("read", longest_ms)
        assert client.execute_command("LATENCY HISTORY", "read") == [[at_s, last_ms]]
        assert "read: 1 spikes" in client.execute_command("LATENCY DOCTOR")
        assert client.execute_command("LATENCY HISTOGRAM", "read")["read"]["calls"] == 2
        assert client.execute_command("LATENCY RESET") == 1
        assert client.execute_command("LATENCY LATEST") == []


def test_slow_write_is_reported_in_the_server_log(
    clock: SteppedClock,
    server: TCPServer,
    node: PromptNode,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    apply = node.machine.apply

    def apply_slowly(entries: Sequence[Entry]) -> object:
        clock.skip(2 * SLOW_WRITE_S)
        return apply(entries)

    monkeypatch.setattr(node.machine, "apply", apply_slowly)

    with client_of(server) as client:
        client.set("k", "v")

    eventually(lambda: "slow writes=1 first=SET" in caplog.text, "it is logged")
