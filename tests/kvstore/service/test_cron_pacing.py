"""A backlog of expired or evicted keys is deleted in short batches, which yield to clients."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest
import redis

from kvstore.connections.listener import TCPServer
from kvstore.memory.eviction import BACKLOG_KEYS_MAX
from kvstore.persistence.state_machine import commands_in
from kvstore.service.proposals import EXPIRY_BACKLOG_KEYS_MAX
from kvstore.version import PROGRAM
from tests.raft.support.clock import SteppedClock, step_loop
from tests.support.in_process.prompt_node import PromptNode, agree_on, client_of
from tests.support.states import write

KEYS = 4000


@pytest.fixture
def client(node: PromptNode, server: TCPServer) -> Iterator[redis.Redis]:
    agree_on(node.store, PROGRAM.level)
    with client_of(server) as connected:
        yield connected


def make_backlog(kind: str, client: redis.Redis, clock: SteppedClock) -> int:
    """Make KEYS keys due for deletion. Returns how many of them one batch may take."""
    client.mset(dict.fromkeys(map(str, range(KEYS)), "v"))
    if kind == "eviction":
        client.config_set("maxmemory", 1, "maxmemory-policy", "allkeys-lru")
        return BACKLOG_KEYS_MAX
    with client.pipeline(transaction=False) as pipeline:
        for number in range(KEYS):
            pipeline.pexpire(str(number), 1)
        pipeline.execute()
    clock.skip(1)
    return EXPIRY_BACKLOG_KEYS_MAX


def run_cron(
    node: PromptNode, server: TCPServer, meanwhile: Callable[[], object] = lambda: None
) -> list[int]:
    """Run the cron once. Returns the number of keys that each batch has deleted."""
    counts = []
    for payloads in server.service.proposer.cron_payloads(lambda: None):
        before = sum(map(len, node.store.databases))
        node.propose(payloads)
        counts.append(before - sum(map(len, node.store.databases)))
        meanwhile()
    return counts


@pytest.mark.parametrize("kind", ["expiry", "eviction"])
@pytest.mark.parametrize("clients", ["none", "here", "elsewhere"])
@pytest.mark.slow
def test_expiry_and_eviction_yield_to_active_clients_after_each_batch(
    node: PromptNode,
    server: TCPServer,
    client: redis.Redis,
    clock: SteppedClock,
    *,
    kind: str,
    clients: str,
) -> None:
    batch_keys = make_backlog(kind, client, clock)
    step_loop(server.service.node.loop)  # requests are counted after their replies

    def meanwhile() -> None:
        if clients == "here":
            server.service.statistics.record_success("GET")
        node.driver.tracker.forwarded_bytes += clients == "elsewhere"

    counts = run_cron(node, server, meanwhile)

    assert counts == [batch_keys] * (KEYS // batch_keys if clients == "none" else 1)


def test_expiry_deletes_more_keys_at_a_time_when_background_work_gets_more_cpu(
    node: PromptNode, server: TCPServer, client: redis.Redis, clock: SteppedClock
) -> None:
    make_backlog("expiry", client, clock)

    def meanwhile() -> None:
        node.driver.tracker.forwarded_bytes += 1

    for share in (0.1, 1, 0.5):
        server.service.machine.background.share = share
        assert run_cron(node, server, meanwhile) == [share * EXPIRY_BACKLOG_KEYS_MAX]


def test_each_write_evicts_only_a_few_keys_after_maxmemory_is_lowered(
    node: PromptNode, client: redis.Redis, clock: SteppedClock
) -> None:
    make_backlog("eviction", client, clock)

    for number in range(20):
        client.set(f"n{number:03}", "v")

    evictions = [argv for data in node.entries for argv in commands_in(data) if argv[0] == b"EVICT"]
    assert 15 <= len(evictions) <= 40
    assert KEYS - 20 <= len(node.store) <= KEYS + 2


def test_eviction_keeps_memory_under_maxmemory_despite_ongoing_writes(
    node: PromptNode, server: TCPServer, client: redis.Redis, clock: SteppedClock
) -> None:
    client.config_set("maxmemory", 100_000, "maxmemory-policy", "allkeys-lru")
    for number in range(800):
        write(node.store, b"SET", b"%d" % number, b"v" * 4000)

    def meanwhile() -> None:
        node.driver.tracker.forwarded_bytes += 1

    assert len(run_cron(node, server, meanwhile)) > 1
    assert node.store.memory_bytes <= 100_000


def test_expiry_deletes_a_limited_number_of_keys_at_a_time_across_all_databases(
    node: PromptNode, server: TCPServer, client: redis.Redis, clock: SteppedClock
) -> None:
    with client.pipeline(transaction=False) as pipeline:
        for database in range(4):
            pipeline.execute_command("SELECT", database)
            for number in range(EXPIRY_BACKLOG_KEYS_MAX // 2):
                pipeline.set(str(number), "v", px=1)
        pipeline.execute()
    clock.skip(1)

    assert run_cron(node, server) == [EXPIRY_BACKLOG_KEYS_MAX] * 2


@pytest.mark.slow
@pytest.mark.parametrize("is_new_primary", [False, True])
def test_expiry_speeds_up_when_clients_set_many_ttls(
    node: PromptNode,
    server: TCPServer,
    client: redis.Redis,
    clock: SteppedClock,
    *,
    is_new_primary: bool,
) -> None:
    """A new primary does not count the TTLs that were set before its term."""
    run_cron(node, server)
    make_backlog("expiry", client, clock)
    node.driver.core.term += is_new_primary

    assert run_cron(node, server)[0] == (EXPIRY_BACKLOG_KEYS_MAX if is_new_primary else KEYS)
