"""Tests of the load generator, the result checks and the tables of ``benchmarks/traffic.py``."""

import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.harness import exchange_load
from benchmarks.harness.doc_tables import Figures, traffic_ratios_table, traffic_table
from benchmarks.harness.exchange_load import Steps, Subscriber, run_exchanges
from benchmarks.harness.session_load import set_in_sessions
from benchmarks.harness.systems import KVCluster, check_by_resp, missing_program
from benchmarks.harness.traffic_loads import LOADS, Load
from benchmarks.harness.workload import LoadError
from benchmarks.traffic import Run, summarize
from kvstore.protocol.resp import encode_request

Pair = tuple[socket.socket, socket.socket]  # the client's end and the server's

# ---- The load generator --------------------------------------------------------------------------


@pytest.fixture
def pair() -> Iterator[Pair]:
    client, server = socket.socketpair()
    with client, server:
        yield client, server


def _ping() -> Steps:
    yield [[b"PING"]]


def test_load_generator_fails_on_an_error_reply(pair: Pair) -> None:
    client, server = pair
    server.sendall(b"-ERR refused\r\n")

    with pytest.raises(LoadError, match="refused"):
        run_exchanges([client], _ping, 1)


def test_load_generator_fails_on_a_missing_delivery(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(exchange_load, "STALL_S_MAX", 0)
    client, server = pair
    server.sendall(b"+PONG\r\n")

    with pytest.raises(LoadError, match="1 of 1 requests and 0 of 1 deliveries"):
        run_exchanges([client], _ping, 1, deliveries=1)


def test_benchmark_subscriber_counts_only_complete_messages(pair: Pair) -> None:
    client, server = pair
    server.sendall(b"*3\r\n$9\r\nsubscribe\r\n$4\r\nnews\r\n:1\r\n")
    subscriber = Subscriber(client, b"news", b"hello")
    data = encode_request([b"message", b"news", b"hello"]) * 3

    server.sendall(data[:-1])
    assert subscriber.consume() == 2
    server.sendall(data[-1:])
    assert subscriber.consume() == 1


# ---- The loads -----------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    if missing := missing_program("redis-benchmark"):
        pytest.skip(missing)
    directory: Path = tmp_path_factory.mktemp("traffic")
    cluster = KVCluster(nodes=1)
    try:
        cluster.start(directory)
        yield cluster.port
    finally:
        cluster.stop()


@pytest.mark.cluster
@pytest.mark.parametrize("load", LOADS, ids=lambda load: load.name)
def test_every_benchmark_workload_passes_its_result_check(load: Load, port: int) -> None:
    with load.run(port, 100) as send:
        assert send().rps > 0


@pytest.mark.cluster
@pytest.mark.parametrize("name", ["set", "script-50c", "watch", "queue-stream", "session", "page"])
def test_benchmark_fails_if_its_workload_sent_nothing(name: str, port: int) -> None:
    (load,) = (load for load in LOADS if load.name == name)

    with pytest.raises(LoadError), load.run(port, 100):
        pass


@pytest.mark.cluster
def test_load_generator_really_stores_its_values_when_it_uses_sessions(port: int) -> None:
    set_in_sessions(port, connections=5, requests=50, keys=1, value=b"in a session")

    check_by_resp(port, 1, b"in a session", 50)


# ---- The tables ----------------------------------------------------------------------------------


def _load(own_generator_us: float, redis_generator_us: float) -> Figures:
    own, redis = Run(1000, 300, 200, own_generator_us), Run(4000, 30, 20, redis_generator_us)
    return {"title": "jobs", "systems": {"kv": own._asdict(), "always": redis._asdict()}}


@pytest.mark.parametrize(
    ("generator_us", "cells"),
    [
        ((10, 10), ["1,000 (300)", "4,000 (30.0)", "0.25"]),
        ((50, 50), ["1,000 (300)", "≥ 4,000 (30.0)", "≤ 0.25"]),
        ((250, 10), ["≥ 1,000 (300)", "4,000 (30.0)", "≥ 0.25"]),
        ((250, 250), ["≥ 1,000 (300)", "≥ 4,000 (30.0)", "unknown"]),
    ],
)
def test_throughput_is_a_lower_bound_if_the_load_generator_was_saturated(
    generator_us: tuple[float, float], cells: list[str]
) -> None:
    row = traffic_table({"loads": {"jobs": _load(*generator_us)}}).splitlines()[-1]

    assert [cell.strip() for cell in row.strip("|").split("|")] == ["jobs", *cells, "10.00"]


def test_benchmark_marks_its_ratio_as_an_upper_bound_if_redis_was_not_saturated() -> None:
    loads = {"queue-list": _load(10, 10), "queue-stream": _load(50, 50)}

    for load in loads.values():
        load["systems"]["everysec"] = load["systems"]["always"]

    rows = traffic_ratios_table({"loads": loads}).splitlines()[2:]

    assert [row.split("|")[2].strip() for row in rows] == ["0.25", "≤ 0.25"]


def test_benchmark_summary_uses_the_median_rate_but_the_mean_cpu_time() -> None:
    summary = summarize([Run(900, 10, 5, 1), Run(100, 70, 5, 1), Run(1000, 10, 5, 1)])

    assert (summary["rps"], summary["system_us"]) == (900, 30)
