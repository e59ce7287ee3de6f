"""INFO has the expected sections and fields, and their values are correct."""

from collections.abc import Iterator
from pathlib import Path

import pytest
import redis

from kvstore.node.connections.listener import TCPServer
from kvstore.node.feeds.output_buffers import ByteCounter
from kvstore.node.statistics.stats import OverLimitTimer
from kvstore.protocol.resp import encode_request
from kvstore.store.state.function_libraries import Function, Library, encode_libraries
from kvstore.store.state.system_keys import LIBRARIES
from raft.util.clock import Clock
from tests.raft.support.waits import WAIT_TIMEOUT_S, eventually, in_thread
from tests.support.in_process.prompt_node import PromptNode, blocked, client_of, connect
from tests.support.states import write

EXPORTER_FIELDS = Path(__file__).with_name("exporter_fields.txt")
DEFAULT = (
    *("Server", "Clients", "Memory", "Persistence", "Stats", "Replication", "CPU", "Modules"),
    *("Errorstats", "Raft", "Cluster", "Keyspace"),
)


@pytest.fixture
def client(server: TCPServer) -> Iterator[redis.Redis]:
    with client_of(server) as client:
        yield client


def titles(client: redis.Redis, *sections: str) -> list[str]:
    client.set_response_callback("INFO", lambda text, **_: text)
    text: str = client.execute_command("INFO", *sections)  # type: ignore[no-untyped-call]
    return [line.removeprefix("# ") for line in text.splitlines() if line.startswith("#")]


# ---- Sections ------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("asked", "shown"),
    [
        ("", DEFAULT),
        ("default", DEFAULT),
        ("SERVER cpu", ("Server", "CPU")),
        ("cpu server cpu", ("Server", "CPU")),
        ("nosuch", ()),
        ("nosuch server", ("Server",)),
        ("latencystats", ("Latencystats",)),
        ("default commandstats", (*DEFAULT[:8], "Commandstats", *DEFAULT[8:])),
    ],
)
def test_info_returns_the_requested_sections_in_standard_order(
    client: redis.Redis, asked: str, shown: tuple[str, ...]
) -> None:
    assert titles(client, *asked.split()) == [*shown]


@pytest.mark.parametrize("asked", ["all", "everything", "nosuch ALL"])
def test_info_all_includes_commandstats_and_latencystats(client: redis.Redis, asked: str) -> None:
    assert {*titles(client, *asked.split())} == {*DEFAULT, "Commandstats", "Latencystats"}


# ---- Fields that others read ---------------------------------------------------------------------


def test_info_has_every_redis_exporter_field_except_documented_omissions(
    client: redis.Redis, node: PromptNode
) -> None:
    lines = EXPORTER_FIELDS.read_text().splitlines()
    rows = [line.split(maxsplit=1) for line in lines if line and not line.startswith("#")]
    wanted = {name: reason for name, *reason in rows}
    found = {*client.info("everything")}
    node.is_leader = False
    # The fake node knows no master, so INFO omits these two fields.
    found |= {*client.info("everything"), "master_host", "master_port"}

    assert {name for name, reason in wanted.items() if not reason} <= found
    assert found.isdisjoint(name for name, reason in wanted.items() if reason)


# ---- What they say -------------------------------------------------------------------------------


def test_network_stats_count_request_and_reply_bytes(
    server: TCPServer,
) -> None:
    with connect(server) as sock:  # connect() sends a PING, so take the baseline after it
        traffic = server.service.statistics.traffic
        received_before, sent_before = traffic.received.totals(), traffic.sent.totals()
        sock.sendall(b"*2\r\n$4\r\nECHO\r\n$2\r\nab\r\n")
        assert sock.recv(100) == b"$2\r\nab\r\n"
        # Once this PING is answered, the reply to ECHO has been counted.
        sock.sendall(b"*1\r\n$4\r\nPING\r\n")
        assert sock.recv(100) == b"+PONG\r\n"

    received_bytes, receives_count = traffic.received.totals()
    assert received_bytes - received_before[0] == 22 + 14
    assert receives_count - received_before[1] == 2
    assert traffic.sent.totals()[0] - sent_before[0] >= 8


def test_network_stats_do_not_count_a_zero_byte_send() -> None:
    sent = ByteCounter()
    sent.record(0)
    sent.record(5)
    assert sent.totals() == (5, 1)


def test_info_counts_each_key_with_blocked_clients_once(
    server: TCPServer, client: redis.Redis
) -> None:
    client.xgroup_create("s", "g", mkstream=True)
    with connect(server) as first, connect(server) as second, connect(server) as consumer:
        first.sendall(encode_request(b"BLPOP a b 0".split()))
        second.sendall(encode_request(b"BLPOP b 0".split()))
        consumer.sendall(encode_request(b"XREADGROUP GROUP g c BLOCK 0 STREAMS s >".split()))
        eventually(lambda: blocked(server) == 3, "all three wait")
        clients = client.info("clients")

    assert (clients["total_blocking_keys"], clients["total_blocking_keys_on_nokey"]) == (3, 1)


def test_info_counts_a_blocked_client_until_it_is_served_or_disconnects(
    server: TCPServer, client: redis.Redis
) -> None:
    with connect(server) as forever, connect(server) as limited:
        forever.sendall(b"*3\r\n$5\r\nBLPOP\r\n$1\r\nq\r\n$1\r\n0\r\n")
        while blocked(server) < 1:  # so that this client is first in the queue
            pass
        limited.sendall(b"*3\r\n$5\r\nBLPOP\r\n$1\r\nq\r\n$2\r\n99\r\n")
        while blocked(server) < 2:
            pass
        clients = client.info("clients")
        assert (clients["blocked_clients"], clients["clients_in_timeout_table"]) == (2, 1)

        client.rpush("q", "a")
        assert forever.recv(100)
        while client.info("clients")["blocked_clients"] != 1:
            pass
    while client.info("clients")["blocked_clients"]:
        pass
    assert not server.service.blocked


def test_commandstats_has_a_line_per_known_subcommand(
    client: redis.Redis,
) -> None:
    client.set("a", "x")
    client.config_get("maxmemory")
    client.object("encoding", "a")
    with pytest.raises(redis.ResponseError):
        client.execute_command("CONFIG", "no:such")  # type: ignore[no-untyped-call]

    rows = client.info("commandstats")
    assert rows["cmdstat_config|get"]["calls"] == rows["cmdstat_object|encoding"]["calls"] == 1
    assert not any("no:such" in name for name in rows)


@pytest.mark.parametrize("is_primary", [True, False])
def test_commandstats_shows_the_mean_time_of_each_command_itself(
    server: TCPServer, client: redis.Redis, is_primary: bool
) -> None:
    """The node's clock stands still, so only the times that the test adds are measured."""
    service = server.service
    client.delete("a")
    client.incr("b")
    client.get("b")
    service.statistics.writes.record(16.0)
    times = service.machine.slow_log.command_times
    times.counts_applied = is_primary
    times.applied_s[b"del"] += 0.5
    times.counts[b"del"] += 1  # a call from a client of another node
    times.totals_s[b"GET"] += 0.125
    times.take()

    rows = client.info("commandstats")

    means = [rows[f"cmdstat_{name}"]["usec_per_call"] for name in ("del", "incrby", "get")]
    assert means == [250_000, 0, 125_000]
    assert (rows["cmdstat_del"]["calls"], rows["cmdstat_del"]["usec"]) == (1, 250_000)
    client.config_resetstat()
    client.delete("a")
    assert client.info("commandstats")["cmdstat_del"]["usec"] == 0


@pytest.mark.slow
def test_info_avg_ttl_is_the_mean_ttl_of_expiring_keys(client: redis.Redis) -> None:
    for number in range(200):
        client.set(f"short{number}", "", ex=1000)
        client.set(f"long{number}", "", exat=2**32)
    client.set("for ever", "")
    assert client.info("keyspace")["db0"]["expires"] == 400
    assert client.info("keyspace")["db0"]["avg_ttl"] > 10**11

    for number in range(200):
        client.delete(f"long{number}")
    assert 900_000 < client.info("keyspace")["db0"]["avg_ttl"] <= 1_000_000
    client.flushall()
    client.set("for ever", "")
    assert client.info("keyspace")["db0"]["avg_ttl"] == 0


def test_time_spent_above_maxmemory_adds_up_over_separate_periods() -> None:
    times = iter((1.0, 3.0, 6.0, 6.5, 6.5))
    excess = OverLimitTimer(Clock(lambda: next(times)))
    for is_too_much in (False, True, True, False, True):
        excess.sample(is_over_limit=is_too_much)
    assert (excess.current_s, excess.total_s) == (0.5, 2.5)

    excess.reset()
    assert excess.total_s == 0


def test_resetting_statistics_while_they_are_being_updated_does_not_crash() -> None:
    """CONFIG RESETSTAT may race with the sampling thread, and an exception there stops the node."""

    def read_clock() -> float:
        if has_begun:
            excess.reset()
        return 5.0

    has_begun = False
    excess = OverLimitTimer(Clock(read_clock))
    excess.sample(is_over_limit=True)
    has_begun = True

    excess.sample(is_over_limit=False)

    assert excess.current_s == 0


def test_errorstats_tolerates_scripts_adding_error_codes_concurrently(
    server: TCPServer,
) -> None:
    class ErrorCode(str):
        """An error code that adds another one while it is hashed."""

        __slots__ = ()
        __eq__ = str.__eq__

        def __hash__(self) -> int:
            passed[f"OTHER{len(passed)}"] = 1
            return super().__hash__()

    statistics = server.service.statistics
    passed = statistics.propagated_errors
    passed[ErrorCode("WRONGTYPE")] = 1
    statistics.record_error("GET", "ERR", 3)

    assert statistics.errors_by_code() == {"ERR": 3}


def test_script_cache_stats_do_not_need_the_store_lock(server: TCPServer, node: PromptNode) -> None:
    """ioredis sends INFO whenever it connects, so INFO must not wait for a busy store."""
    with node.machine.lock:
        usage = in_thread(server.service.scripts.cache.usage)
        assert usage.result(WAIT_TIMEOUT_S) == (0, 0)


def test_info_counts_libraries_and_functions(client: redis.Redis, node: PromptNode) -> None:
    found = [
        Library(b"one", b"code", [Function(b"a", [], None), Function(b"b", [], None)]),
        Library(b"two", b"code", [Function(b"c", [], None)]),
    ]
    write(node.store, b"SYSTEM", LIBRARIES, b"0", encode_libraries(found), stamp_ms=0)

    memory = client.info("memory")
    assert (memory["number_of_libraries"], memory["number_of_functions"]) == (2, 3)
