"""A backlog of expired or evicted keys is deleted in short batches, which yield to clients."""

from collections.abc import Callable, Iterator
from itertools import pairwise

import pytest
import redis

from kvstore.node.connections.listener import TCPServer
from kvstore.node.persistence.state_machine import commands_in
from kvstore.node.service.cleanup_pace import STEP_KEYS_MIN, STEP_S
from kvstore.store.data.keys import PURGED_FIELDS_MAX
from tests.raft.support.clock import SteppedClock
from tests.support.in_process.prompt_node import PromptNode, client_of
from tests.support.states import write

KEYS = 4000


@pytest.fixture
def client(server: TCPServer) -> Iterator[redis.Redis]:
    with client_of(server) as connected:
        yield connected


def make_backlog(kind: str, client: redis.Redis, clock: SteppedClock) -> None:
    """Make KEYS keys due for deletion."""
    client.mset(dict.fromkeys(map(str, range(KEYS)), "v"))
    if kind == "eviction":
        client.config_set("maxmemory", 1, "maxmemory-policy", "allkeys-lru")
        return
    with client.pipeline(transaction=False) as pipeline:
        for number in range(KEYS):
            pipeline.pexpire(str(number), 1)
        pipeline.execute()
    clock.skip(1)


def run_cron(
    node: PromptNode, server: TCPServer, meanwhile: Callable[[int], object] = lambda _: None
) -> list[int]:
    """Run the cron once. Returns the number of keys that each batch has deleted."""
    counts = []
    for payloads in server.service.proposer.cron_payloads(lambda: None):
        before = sum(map(len, node.store.databases))
        node.propose(payloads)
        counts.append(before - sum(map(len, node.store.databases)))
        meanwhile(counts[-1])
    return counts


def work(node: PromptNode, clock: SteppedClock, busy_s: float, idle_s: float = 0) -> None:
    """Let time pass, of which the node is busy for ``busy_s``."""
    node.loop.iterations_s += busy_s
    clock.skip(busy_s + idle_s)


@pytest.mark.parametrize("kind", ["expiry", "eviction"])
@pytest.mark.parametrize("step_keys", [300, 1000])
def test_steps_of_the_cleanup_grow_until_they_take_their_time(
    node, server, client, clock, kind, step_keys
):
    make_backlog(kind, client, clock)

    counts = run_cron(
        node, server, lambda count: work(node, clock, count / step_keys * STEP_S, STEP_S)
    )

    assert sum(counts) == KEYS
    assert counts[0] == STEP_KEYS_MIN
    assert step_keys - 1 <= counts[-2] <= max(counts) <= step_keys


@pytest.mark.parametrize("kind", ["expiry", "eviction"])
def test_cleanup_takes_one_small_step_a_run_beside_busy_clients(node, server, client, clock, kind):
    make_backlog(kind, client, clock)
    runs = []
    for _ in range(8):
        work(node, clock, 0.07, 0.03)
        runs.append(run_cron(node, server, lambda _: work(node, clock, 0.02)))

    assert runs[-4:] == [[STEP_KEYS_MIN]] * 4


@pytest.mark.parametrize("kind", ["expiry", "eviction"])
def test_cleanup_takes_the_smallest_steps_beside_clients_that_wait_during_a_step(
    node, server, client, clock, kind
):
    make_backlog(kind, client, clock)
    run_cron(node, server, lambda _: work(node, clock, 60))
    counts = []
    for _ in range(4):
        work(node, clock, busy_s=0.07, idle_s=0.03)
        counts += run_cron(node, server)

    assert counts == [STEP_KEYS_MIN] * 4


@pytest.mark.parametrize("kind", ["expiry", "eviction"])
def test_cleanup_takes_one_small_step_a_run_while_a_follower_lags(
    node, server, client, clock, monkeypatch, kind
):
    make_backlog(kind, client, clock)
    monkeypatch.setattr(type(node.internal), "has_lagging_follower", True, raising=False)

    assert [run_cron(node, server) for _ in range(3)] == [[STEP_KEYS_MIN]] * 3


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
    """The pace is only for a backlog. If it held for writes, a busy cache would refuse them."""
    client.config_set("maxmemory", 100_000, "maxmemory-policy", "allkeys-lru")
    for number in range(800):
        write(node.store, b"SET", b"%d" % number, b"v" * 4000)

    assert len(run_cron(node, server, lambda _: work(node, clock, 1))) > 1
    assert node.store.memory_bytes <= 100_000


def test_expiry_deletes_a_limited_number_of_keys_at_a_time_across_all_databases(
    node: PromptNode, server: TCPServer, client: redis.Redis, clock: SteppedClock
) -> None:
    with client.pipeline(transaction=False) as pipeline:
        for database in range(4):
            pipeline.execute_command("SELECT", database)
            for number in range(STEP_KEYS_MIN // 2):
                pipeline.set(str(number), "v", px=1)
        pipeline.execute()
    clock.skip(1)

    assert run_cron(node, server) == [STEP_KEYS_MIN] * 2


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

    assert run_cron(node, server)[0] == (STEP_KEYS_MIN if is_new_primary else KEYS)


def add_fields(client: redis.Redis, key: str, count: int, ttl_ms: int = 1) -> None:
    client.hset(key, "lasting", "v")  # Without it, the hash would expire as one key.
    pairs = (word for number in range(count) for word in (number, "v"))
    client.execute_command("HSETEX", key, "PX", ttl_ms, "FIELDS", count, *pairs)


def purge_beside_busy_clients(
    node: PromptNode, server: TCPServer, clock: SteppedClock, meanwhile: Callable[[], object] = int
) -> list[int]:
    """Run the cron once on a busy node. Returns the number of fields that each batch has removed."""
    local, totals = node.store.context.local, [0]

    def after_step(_: int) -> None:
        totals.append(local.expired_fields_count)
        meanwhile()

    work(node, clock, busy_s=60)
    run_cron(node, server, after_step)
    return [after - before for before, after in pairwise(totals)]


@pytest.mark.slow
@pytest.mark.parametrize("source", ["HSETEX", "COPY", "RESTORE"])
def test_busy_node_removes_hash_fields_as_fast_as_they_come_in_short_steps(
    node, server, client, clock, source
):
    add_fields(client, "template", PURGED_FIELDS_MAX, ttl_ms=30_000)
    run_cron(node, server)
    for key in "abc":
        if source == "HSETEX":
            add_fields(client, key, PURGED_FIELDS_MAX)
        elif source == "COPY":
            client.copy("template", key)
        else:
            client.restore(key, 0, client.dump("template"))

    assert purge_beside_busy_clients(node, server, clock) == [PURGED_FIELDS_MAX] * 4


@pytest.mark.slow
def test_step_grows_if_clients_add_more_hash_fields_during_one_than_it_removes(
    node, server, client, clock
):
    run_cron(node, server)
    add_fields(client, "old", 5 * PURGED_FIELDS_MAX)

    counts = purge_beside_busy_clients(
        node, server, clock, lambda: add_fields(client, "new", 2 * PURGED_FIELDS_MAX, 1000)
    )

    assert counts == [PURGED_FIELDS_MAX, 4 * PURGED_FIELDS_MAX]


def test_old_backlog_of_hash_fields_gets_one_step_a_run_beside_busy_clients(
    node, server, client, clock
):
    add_fields(client, "old", 2 * PURGED_FIELDS_MAX, ttl_ms=30_000)
    run_cron(node, server)

    assert purge_beside_busy_clients(node, server, clock) == [PURGED_FIELDS_MAX]


@pytest.mark.parametrize(("databases", "name_bytes"), [(16, 1), (1, 8192)], ids=["shared", "long"])
def test_busy_node_deletes_keys_as_fast_as_they_come_if_one_step_cannot_list_them(
    node, server, client, clock, databases, name_bytes
):
    run_cron(node, server)
    with client.pipeline(transaction=False) as pipeline:
        for database in reversed(range(databases)):
            pipeline.select(database)
            for number in range(1 if database else 300):
                pipeline.set(str(number).ljust(name_bytes), "v", px=1)
        pipeline.execute()

    purge_beside_busy_clients(node, server, clock)

    assert not any(map(len, node.store.databases))
