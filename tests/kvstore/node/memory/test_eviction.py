"""Eviction: which keys are chosen, and that the data stays at its limit."""

from itertools import islice
from random import Random
from unittest.mock import Mock

import pytest
import redis

from kvstore.node.connections.listener import TCPServer
from kvstore.node.memory.eviction import Evictor
from kvstore.node.persistence.state_machine import commands_in
from kvstore.settings.config import MemoryPolicy
from kvstore.store.data.engine.lru_lfu_tracking import KeyAccessTracker
from kvstore.store.state.entry_payload import inline_envelope
from kvstore.store.state.store import KeyValueStore
from tests.support.in_process.prompt_node import PromptNode, client_of
from tests.support.states import NOW, read_one, write, write_lines

KEYS = 1000


def filled(*options: str) -> KeyValueStore:
    """Return a store with the keys 0 to 999, written in that order."""
    store = KeyValueStore()
    write(store, b"LEVEL", b"4", b"0.4.0")
    write_lines(store, *(f"SET {number} v {' '.join(options)}" for number in range(KEYS)))
    return store


def evictor_of(store: KeyValueStore, policy: MemoryPolicy) -> Evictor:
    store.context.local.key_access = KeyAccessTracker(is_lfu=policy.endswith("lfu"))
    return Evictor(policy, Random(1), store.context.local.key_access)


def evicted(store: KeyValueStore, evictor: Evictor, count: int) -> set[int]:
    """Evict enough to free the memory of ``count`` keys, and return the evicted keys."""
    wanted_bytes = count * store.keys.memory_usage(b"999")
    for chosen in list(evictor.choose(store.databases, wanted_bytes)):
        assert write(store, *inline_envelope(chosen)) == 1
    left = {int(key) for key in store.keys}
    return set(range(KEYS)) - left


def test_lru_eviction_spares_old_keys_that_were_read_recently() -> None:
    store = filled()
    evictor = evictor_of(store, "allkeys-lru")
    store.context.local.key_access.revision_times.record(store.keys.version(b"499"), NOW - 1000)
    store.context.local.key_access.record(0, (b"%d" % number for number in range(100)))

    gone = evicted(store, evictor, 300)

    assert 295 <= len(gone) <= 305
    assert len([number for number in gone if number < 100]) <= 5
    assert len([number for number in gone if number < 500]) > 200


def test_lru_eviction_still_spares_recently_read_keys_after_flushall() -> None:
    store = filled()
    evictor = evictor_of(store, "allkeys-lru")
    evicted(store, evictor, 1)
    write_lines(store, "FLUSHALL", *(f"SET {number} v" for number in range(100)))
    write_lines(store, *(f"SET new{number} v" for number in range(KEYS)))
    store.context.local.key_access.record(0, (b"%d" % number for number in range(100)))

    wanted_bytes = 300 * store.keys.memory_usage(b"new99")
    gone = [argv[1] for _, argv in evictor.choose(store.databases, wanted_bytes)]

    assert len({*gone}) == len(gone) >= 295
    assert len([key for key in gone if not key.startswith(b"new")]) <= 5


@pytest.mark.parametrize("policy", ["allkeys-lru", "volatile-ttl"])
def test_evicting_the_whole_keyspace_chooses_each_key_exactly_once(
    policy: MemoryPolicy,
) -> None:
    store = filled("PX", "100000")

    gone = [argv[1] for _, argv in evictor_of(store, policy).choose(store.databases, 10**9)]

    assert sorted(gone) == sorted(store.keys)


def test_lfu_eviction_spares_frequently_read_keys() -> None:
    store = filled()
    evictor = evictor_of(store, "allkeys-lfu")
    store.context.local.key_access.record(0, [b"%d" % number for number in range(200)] * 3)
    store.context.local.key_access.record(0, (b"%d" % number for number in range(200, KEYS)))

    assert len([number for number in evicted(store, evictor, 300) if number < 200]) <= 3


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["volatile-ttl", "allkeys-lfu"])
def test_eviction_spares_keys_that_the_policy_favors_while_new_keys_keep_arriving(
    policy: MemoryPolicy,
) -> None:
    store = filled("PX", "1000")
    evictor = evictor_of(store, policy)
    write_lines(store, *(f"PEXPIRE {number} 9000" for number in range(500)))
    store.context.local.key_access.record(0, [b"%d" % number for number in range(500)] * 5)

    for start in range(0, 2 * KEYS, 20):
        write_lines(store, *(f"SET {KEYS + start + at} v PX 1000" for at in range(20)))
        wanted_bytes = (len(store) - KEYS) * store.keys.memory_usage(b"%d" % (KEYS + start))
        for _, argv in [*evictor.choose(store.databases, wanted_bytes)]:
            write(store, *argv)

    assert sum(b"%d" % number in store.keys for number in range(500)) >= 498


def test_key_can_be_chosen_for_eviction_again_if_its_deletion_was_never_applied() -> None:
    store = filled()
    evictor = evictor_of(store, "allkeys-lru")

    for _ in range(2):
        assert len([*evictor.choose(store.databases, 10**9)]) == KEYS


@pytest.mark.parametrize("line", ["DEL 7", "FLUSHDB", "FLUSHALL"])
def test_lfu_counter_resets_when_a_key_is_deleted(line: str) -> None:
    store = filled()
    evictor_of(store, "allkeys-lfu")
    store.context.local.key_access.record(0, [b"7"] * 100)

    write_lines(store, line, "SET 7 v")

    assert read_one(store, [b"OBJECT", b"FREQ", b"7"], NOW) == 5


@pytest.mark.parametrize(
    ("line", "database", "key"), [("RENAME 7 x", 0, b"x"), ("MOVE 7 3", 3, b"7")]
)
def test_lfu_counter_follows_a_key_to_its_new_name(line: str, database: int, key: bytes) -> None:
    store = filled()
    evictor_of(store, "allkeys-lfu")
    store.context.local.key_access.record(0, [b"7"] * 101)

    write_lines(store, line)

    assert store.context.local.key_access.frequency(database, key) == 9


def test_lfu_eviction_does_not_prefer_new_keys_whose_writes_are_not_reported_yet() -> None:
    store = filled()
    evictor, uses = evictor_of(store, "allkeys-lfu"), store.context.local.key_access
    uses.revision_times.record(store.keys.version(b"799"), NOW - 100_000)
    uses.record(0, [b"%d" % number for number in range(800)])

    assert len([number for number in evicted(store, evictor, 100) if number >= 800]) < 35


def test_volatile_ttl_evicts_the_keys_that_expire_first() -> None:
    store = filled()
    write_lines(store, *(f"PEXPIRE {number} {10**6 - number}" for number in range(500)))

    gone = evicted(store, evictor_of(store, "volatile-ttl"), 100)

    assert max(gone) < 500
    assert sum(gone) / len(gone) > 350


@pytest.mark.parametrize("policy", ["volatile-lru", "volatile-lfu", "volatile-random"])
def test_volatile_policies_never_evict_keys_without_a_ttl(policy: MemoryPolicy) -> None:
    store = filled()
    write_lines(store, "PEXPIRE 7 100000", "PEXPIRE 8 100000")

    assert evicted(store, evictor_of(store, policy), 5) == {7, 8}


def test_allkeys_random_evicts_from_every_database() -> None:
    store = filled()
    write_lines(store, *(f"IN 5 SET {number} v" for number in range(KEYS)))

    gone = evicted(store, evictor_of(store, "allkeys-random"), 300)

    assert len(gone) > 50
    assert KEYS - len(store.databases[5]) > 50


@pytest.mark.parametrize("policy", ["allkeys-lru", "allkeys-lfu", "volatile-ttl"])
def test_eviction_takes_expired_keys_before_live_ones(policy: MemoryPolicy) -> None:
    store = filled("PX", "1000")
    write_lines(store, *(f"PEXPIRE {number} 2000" for number in range(500)))
    write(store, b"PURGE", stamp_ms=NOW + 1000)

    for _, argv in evictor_of(store, policy).choose(store.databases, 100_000):
        write(store, *argv, stamp_ms=NOW + 1000)

    assert len([key for key in store.keys if int(key) < 500]) > 480


def test_eviction_skips_a_key_that_was_rewritten_after_being_chosen() -> None:
    store = filled()
    ((_, argv),) = evictor_of(store, "allkeys-lru").choose(store.databases, 1)
    write(store, b"SET", argv[1], b"new")

    assert write(store, *argv) == 0
    assert read_one(store, [b"GET", argv[1]], NOW) == b"new"


def test_eviction_after_a_long_pause_does_not_sample_only_the_keys_from_before() -> None:
    store = filled()
    evictor = evictor_of(store, "allkeys-lru")
    evicted(store, evictor, 1)
    used = [*store.keys]
    write(store, b"MSET", *(b"new%d" % (n // 2) for n in range(10_000)), stamp_ms=NOW + 5000)
    store.context.local.key_access.record(0, used)

    gone = [argv[1] for _, argv in evictor.choose(store.databases, 3000)]

    assert len({*gone} & {*used}) <= 1


def test_lru_eviction_spares_keys_in_use_during_a_defragmentation() -> None:
    store = filled()
    write(store, b"MSET", *(arg for number in range(KEYS, 9000) for arg in (b"%d" % number, b"v")))
    evictor, used = evictor_of(store, "allkeys-lru"), [b"%d" % number for number in range(KEYS)]
    store.context.local.key_access.record(0, used)

    for _ in islice(store.keys.defragment(), 200):
        for _, argv in evictor.choose(store.databases, 1500):
            write(store, *argv)

    assert len(store) < 8000
    assert sum(key not in store.keys for key in used) <= 5


# ---- On a node ---------------------------------------------------------------------------------


@pytest.mark.slow
def test_eviction_keeps_data_near_maxmemory_under_continuous_writes(
    node: PromptNode, server: TCPServer
) -> None:
    with client_of(server) as client:
        client.config_set("maxmemory", 1_000_000, "maxmemory-policy", "allkeys-lru")
        client.set("hot", "1")

        for number in range(50):
            with client.pipeline(transaction=number % 2 == 0) as pipeline:
                for key in range(100):
                    pipeline.set(f"{number}:{key}", "v" * 400)
                assert pipeline.execute() == [True] * 100
            assert client.get("hot") == "1"
            assert node.store.memory_bytes < 1_000_000 + 100 * 600

        assert node.store.memory_bytes > 800_000
        assert client.info("stats")["evicted_keys"] > 3000


def test_primary_evicts_enough_for_the_writes_that_other_nodes_forward(
    node: PromptNode, server: TCPServer
) -> None:
    """Secondaries evict nothing themselves, so their writes could fill the primary's memory."""
    with client_of(server) as client:
        client.config_set("maxmemory", 1_000_000, "maxmemory-policy", "allkeys-lru")
    for number in range(2000):
        write(node.store, b"SET", b"%d" % number, b"v" * 3800)

    node.driver.tracker.forwarded_bytes = 2_000_000

    assert 950 <= len(server.service.memory.due_evictions(200)) <= 1050
    assert 250 <= len(server.service.memory.due_evictions(200)) <= 275, "what is done without them"


def test_writes_are_refused_at_maxmemory_when_no_key_is_evictable(server: TCPServer) -> None:
    with client_of(server) as client:
        client.config_set("maxmemory", 1000, "maxmemory-policy", "volatile-lru")
        client.set("a", "1" * 1000)

        with pytest.raises(redis.exceptions.OutOfMemoryError):
            client.set("b", "1")
        client.expire("a", 100)

        assert client.set("b", "1")
        assert client.keys() == ["b"]


def test_expired_keys_are_deleted_to_make_room_even_when_eviction_is_off(
    node: PromptNode, server: TCPServer
) -> None:
    names = [b"%d" % number for number in range(1700)]
    for name in names:
        write(node.store, b"SET", name, b"v", b"PX", b"1", stamp_ms=0)
    with client_of(server) as client:
        client.config_set("maxmemory", node.store.memory_bytes - 10_000)
        assert client.set("a", "1")
        counts = []
        for payloads in server.service.proposer.cron_payloads(lambda: None):
            commands = [argv for data in payloads for argv in commands_in(data)]
            counts += [len(argv) // 2 for argv in commands if argv[0] == b"PURGE"]
            node.propose(payloads)

        assert (sum(counts), max(counts)) == (len(names), 500)
        assert client.keys() == ["a"]


def test_write_above_maxmemory_is_refused_if_expired_keys_would_free_too_little(
    node: PromptNode, server: TCPServer
) -> None:
    write(node.store, b"SET", b"old", b"v", b"PX", b"1", stamp_ms=0)
    write(node.store, b"HSET", b"long", b"f", b"v" * 10_000, b"g", b"v")
    write(node.store, b"HPEXPIRE", b"long", b"1", b"FIELDS", b"1", b"g", stamp_ms=0)
    with client_of(server) as client:
        client.config_set("maxmemory", node.store.memory_bytes - 1000)

        with pytest.raises(redis.exceptions.OutOfMemoryError):
            client.set("a", "1")


def test_lowering_maxmemory_evicts_down_to_the_limit_without_writes(
    node: PromptNode, server: TCPServer
) -> None:
    for number in range(60):
        write(node.store, b"SET", b"%d" % number, b"v" * 100_000)
    with client_of(server) as client:
        client.config_set("maxmemory", 1_000_000, "maxmemory-policy", "allkeys-lru")

        for payloads in server.service.proposer.cron_payloads(lambda: None):
            node.propose(payloads)

    assert node.store.memory_bytes < 1_000_000


def test_no_key_is_evicted_while_a_migration_has_stopped_writes(
    node: PromptNode, server: TCPServer
) -> None:
    """EVICT is refused during a migration's pause, so endless retries would fill the disk."""
    write(node.store, b"SET", b"k", b"v" * 100_000)
    with client_of(server) as client:
        client.config_set("maxmemory", 10_000, "maxmemory-policy", "allkeys-lru")
        client.execute_command("HANDOVER", "STOP", 10_000)

    proposed = []
    for payloads in islice(server.service.proposer.cron_payloads(lambda: None), 3):
        proposed += [argv[0] for data in payloads for argv in commands_in(data)]
        node.propose(payloads)

    assert b"EVICT" not in proposed


def test_expired_keys_are_not_deleted_while_writes_are_paused(
    node: PromptNode, server: TCPServer
) -> None:
    """Redis pauses expiry too, so that a replica can catch up."""
    write(node.store, b"SET", b"old", b"v", b"PX", b"1", stamp_ms=0)
    server.service.pause_clients(60_000, only_writes=True)

    def proposed() -> set[bytes]:
        lots = islice(server.service.proposer.cron_payloads(lambda: None), 2)
        return {argv[0] for payloads in lots for data in payloads for argv in commands_in(data)}

    assert b"PURGE" not in proposed()
    server.service.pause_clients(None)
    assert b"PURGE" in proposed()


def test_many_small_keys_do_not_multiply_the_samples_for_large_ones(monkeypatch):
    store = filled()
    write_lines(store, *(f"SET large{number} {'v' * 20_000} EX 100" for number in range(300)))
    evictor, sampler = evictor_of(store, "volatile-lru"), store.keys.sampler(only_expiring=True)
    monkeypatch.setattr(sampler, "draw", Mock(wraps=sampler.draw))

    assert len(evictor.choose(store.databases, 200_000)) == 10
    assert sum(call.args[0] for call in sampler.draw.call_args_list) == 40
