"""The hard memory limit refuses a transaction or script as a whole, or not at all."""

import random
from collections.abc import Iterator
from itertools import islice

import pytest
import redis

from kvstore.errors import OutOfMemoryError
from kvstore.protocol.batch_tag import BatchTag
from kvstore.protocol.replies import OK
from kvstore.store.commands import registry
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.state import dry_run
from kvstore.store.state.dry_run import DryRun
from kvstore.store.state.entry_payload import (
    NO_ENVELOPE,
    Envelope,
    encode_batch,
    split_envelope,
)
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.transactions import encode_exec
from kvstore.version import ATOMIC_REFUSALS_LEVEL, PROGRAM
from tests.compatibility.redis_replies.histories import random_writes
from tests.support.in_process.prompt_node import agree_on, client_of
from tests.support.states import NOW, apply_one, small_blocks, state, write, write_lines

MIB = 1 << 20
MB = 1_000_000


def new_store(level=PROGRAM.level):
    store = KeyValueStore()
    agree_on(store, level)
    return store


def apply_within(store, headroom_bytes, command):
    """Apply one write with a memory limit ``headroom_bytes`` above the data, or none if None."""
    limit = 0 if headroom_bytes is None else max(1, store.keys.data_bytes + headroom_bytes)
    return apply_one(store, encode_batch(NOW, [command], memory_limit=limit))


def transaction(*lines):
    return NO_ENVELOPE, encode_exec(split_envelope(line.encode().split()) for line in lines)


# ---- Random transactions of all writes ----------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_transaction_dry_run_predicts_memory_use_without_changing_the_store(seed):
    rng = random.Random(seed)
    writes = random_writes(rng, seed)
    with small_blocks():
        store = new_store()
        for _ in range(250):
            queued, before = [*islice(writes, rng.randint(1, 8))], state(store)
            with DryRun(store.keys, NOW) as trial:
                trial.run(queued, 0, ())
                predicted_bytes = trial._overlay.databases[0].data_bytes
            assert state(store) == before

            apply_within(store, None, (NO_ENVELOPE, encode_exec(queued)))

            assert store.keys.data_bytes == predicted_bytes, queued


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_transaction_under_a_memory_limit_applies_fully_or_not_at_all(seed, monkeypatch):
    """The exemption for small writes is turned off, so that these tiny commands hit the limit."""
    monkeypatch.setattr("kvstore.store.data.engine.keyspace.SMALL_KEPT_BYTES_MAX", 0)
    monkeypatch.setattr(dry_run, "SMALL_KEPT_BYTES_MAX", 0)
    rng = random.Random(seed)
    writes, refused_count = random_writes(rng, seed), 0
    with small_blocks():
        limited, free = new_store(), new_store()
        for _ in range(400):
            command = NO_ENVELOPE, encode_exec(islice(writes, rng.randint(1, 8)))

            reply = apply_within(limited, rng.choice((-500, 0, 100, 500, 5000)), command)

            if isinstance(reply, OutOfMemoryError):
                refused_count += 1
                free.skip(free.applied_index + 1)
            else:
                assert repr(reply) == repr(apply_within(free, None, command))
            assert limited.state_hash == free.state_hash, command
    assert 10 < refused_count < 300


@pytest.mark.slow
def test_every_command_that_reserves_memory_is_flagged_in_the_command_table(monkeypatch):
    """A command without the flag could run out of memory in the middle of a transaction."""
    asking, store = set(), new_store()

    def require_memory(keys, kept_bytes, temporary_bytes=0):
        if kept_bytes > 0 or temporary_bytes > 0:
            asking.add(registry.lookup(command[1]).name)

    monkeypatch.setattr(Keyspace, "require_memory", require_memory)
    for command in islice(random_writes(random.Random(1), 1), 10_000):
        apply_within(store, None, command)

    assert {"COPY", "SETBIT", "ZUNIONSTORE"} <= asking
    assert asking <= {spec.name for spec in registry.TABLE if "amplifies" in spec.flags}


# ---- Chosen transactions ------------------------------------------------------------------------


@pytest.fixture
def store():
    """Return a store with the keys ``small`` and ``big``, which has 1 MB."""
    store = new_store()
    write_lines(store, "SET small 1", f"SETRANGE big {MB} x")
    return store


@pytest.mark.parametrize(
    "lines",
    [
        ("COPY big copy", "DEL big"),
        ("DEL small", "COPY big copy"),
        ("DEL small", "COPY big copy DB 1", "FLUSHALL"),
        ("RENAME big other", "COPY other big"),
        ("SETBIT a 2000000 1", "SETBIT b 2000000 1", "SETBIT c 2000000 1"),
        ("DEL small", *(f"SETRANGE {number} 1000 x" for number in range(1000))),
    ],
    ids=lambda lines: lines[1],
)
def test_transaction_over_the_memory_limit_changes_nothing(store, lines):
    before = store.state_hash, store.revision

    assert isinstance(apply_within(store, MB // 2, transaction(*lines)), OutOfMemoryError)
    assert (store.state_hash, store.revision) == before


@pytest.mark.parametrize("headroom_bytes", [0, -MB // 2])
@pytest.mark.parametrize("deletion", ["DEL big", "SET big x", "FLUSHDB", "PEXPIREAT big 1"])
def test_transaction_can_reuse_the_memory_that_it_frees_even_when_memory_is_full(
    store, deletion, headroom_bytes
):
    replies = apply_within(store, headroom_bytes, transaction(deletion, "SETRANGE new 900000 x"))

    assert replies[1] == 900_001


def test_transaction_is_not_refused_for_memory_that_its_arguments_already_occupy(store):
    command = transaction("DEL small", "SET a " + "x" * MB, "SETBIT b 1 1")

    assert apply_within(store, MB // 10, command) == [1, OK, 0]


def test_transaction_that_cannot_run_out_of_memory_midway_needs_no_trial_run(store, monkeypatch):
    monkeypatch.setattr(dry_run, "DryRun", None)

    assert apply_within(store, 2 * MB, transaction("GET small", "COPY big copy", "DEL big")) == [
        *(b"1", 1, 1)
    ]


def test_log_below_level_10_continues_a_transaction_after_an_oom_error():
    store = new_store(ATOMIC_REFUSALS_LEVEL - 1)

    refused, stored = apply_within(store, 0, transaction(f"SETRANGE a {MB} x", "SET b 1"))

    assert (type(refused), stored) == (OutOfMemoryError, OK)


# ---- Sessions -----------------------------------------------------------------------------------


@pytest.mark.parametrize("is_queued", [False, True])
def test_write_retried_after_an_oom_error_runs_exactly_once(store, is_queued):
    write(store, b"SESSION", b"OPEN", b"7")
    line = "SESSION DO 7 1 1 COPY big copy REPLACE"
    command = transaction("DEL none", line) if is_queued else split_envelope(line.encode().split())
    before = store.state_hash

    assert isinstance(apply_within(store, 0, command), OutOfMemoryError)
    assert store.state_hash == before
    assert not isinstance(apply_within(store, 2 * MB, command), OutOfMemoryError)
    write(store, b"DEL", b"copy")
    assert not isinstance(apply_within(store, 0, command), OutOfMemoryError)
    assert b"copy" not in store.keys


@pytest.mark.parametrize(
    "lines",
    [
        ("SESSION DO 7 4000 4000 DEL small", "SESSION DO 7 5000 1 COPY big copy"),
        ("SESSION DO 7 1 1 DEL small", "SESSION DO 7 1 1 DEL big", "COPY big copy"),
        ("SESSION DO 7 1 1 DEL none", "SESSION DO 7 1 1 DEL big", "SETRANGE a 900000 x"),
        ("SESSION DO 7 5 5 DEL small", "SESSION DO 7 2 1 DEL big", "SETRANGE a 900000 x"),
        ("SESSION CLOSE 7", "SESSION DO 7 1 1 DEL big", "DEL small", "SETRANGE a 900000 x"),
    ],
    ids=["window moves", "copy", "serial twice", "serial forgotten", "closed"],
)
def test_transaction_that_runs_out_of_memory_leaves_client_sessions_unchanged(store, lines):
    write(store, b"SESSION", b"OPEN", b"7")
    before = store.state_hash

    assert isinstance(apply_within(store, MB // 2, transaction(*lines)), OutOfMemoryError)
    assert store.state_hash == before


def test_oom_error_of_a_transaction_is_not_cached_for_retries(store):
    """A cached reply would mark the transaction as executed, so a retry could never succeed."""
    tag = BatchTag(session=1, batch=NOW * 10**6, attempt=0, position=0, flags=0)
    _, argv = transaction("DEL small", "COPY big copy")
    before = store.state_hash

    assert isinstance(apply_within(store, 0, (Envelope(batch_tag=tag), argv)), OutOfMemoryError)
    assert store.state_hash == before


# ---- On a node ----------------------------------------------------------------------------------


@pytest.fixture
def limited(server) -> Iterator[redis.Redis]:
    """Yield a client of a node whose hard memory limit is 17 MiB."""
    pytest.importorskip("lupa")
    with client_of(server) as client:
        client.config_set("maxmemory", MIB)
        client.set("job", 1)
        yield client


def test_oom_rejected_transaction_gets_execabort_with_the_cause(limited):
    with pytest.raises(redis.exceptions.ExecAbortError, match=r"because of: OOM .* it needs about"):
        limited.pipeline().delete("job").setrange("a", 20 * MB, "x").execute()

    assert limited.keys() == ["job"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "body",
    [
        "for i = 1, 6 do redis.call('SETRANGE', i, 5e6, 'x') end",
        "for i = 1, 6 do redis.pcall('SETRANGE', i, 5e6, 'x') end",
        "for i = 1, 20 do redis.call('SET', i, string.rep('x', 1e6)) end",
        "redis.call('SETRANGE', 'a', 2e7, 'x') redis.call('DEL', 'a')",
    ],
)
def test_script_that_needs_too_much_memory_changes_nothing(limited, node, body):
    before = node.store.state_hash

    with pytest.raises(redis.exceptions.OutOfMemoryError, match="it needs about"):
        limited.eval(f"redis.call('DEL', 'job') {body}", 0)
    assert node.store.state_hash == before


@pytest.mark.slow
def test_script_may_reuse_the_memory_that_it_has_freed(limited):
    limited.eval("for i = 1, 6 do redis.call('SETRANGE', i, 5e6, 'x') redis.call('DEL', i) end", 0)
    limited.eval("redis.call('SET', 'a', ARGV[1])", 0, "x" * 18 * MIB)
    limited.config_set("maxmemory", MIB + 1)

    assert limited.eval("redis.call('DEL', 'a') return redis.call('SETRANGE', 'b', 17e6, 'x')", 0)


@pytest.mark.slow
def test_script_cannot_bypass_the_hard_memory_limit_by_starting_with_del(limited, node):
    """Redis lets a script write without limit after its first write. This server does not."""
    add, value = "redis.call('DEL', 'none') redis.call('SET', KEYS[1], ARGV[1])", "x" * MB

    with pytest.raises(redis.exceptions.OutOfMemoryError):
        for number in range(20):
            limited.eval(add, 1, number, value)

    assert 16 * MIB < node.store.keys.data_bytes <= 17 * MIB


@pytest.mark.slow
def test_oom_rejected_script_does_not_affect_the_rest_of_its_pipeline(limited):
    count, make = "return redis.call('INCR', 'n')", "redis.call('SETRANGE', KEYS[1], 2e7, 'x')"
    scripts = limited.pipeline(transaction=False)
    scripts.eval(count, 0).eval("redis.call('INCR', 'n') " + make, 1, "a").eval(count, 0)
    scripts.eval("#!lua flags=allow-oom\n" + make, 1, "b")

    first, refused, second, allowed = scripts.execute(raise_on_error=False)

    assert (first, type(refused), second, allowed) == (1, redis.OutOfMemoryError, 2, None)
    assert sorted(limited.keys()) == ["b", "job", "n"]


@pytest.mark.slow
@pytest.mark.parametrize("is_script", [False, True])
def test_eviction_frees_enough_memory_to_retry_an_oom_rejected_request(
    limited, server, node, clock, is_script
):
    def send():
        if is_script:
            return limited.eval("for i = 1, 2 do redis.call('SETRANGE', -i, 12e6, 'x') end", 0)
        return limited.pipeline().setrange(-1, 12 * MB, "x").setrange(-2, 12 * MB, "x").execute()

    limited.config_set("maxmemory", 40 * MIB, "maxmemory-policy", "allkeys-lru")
    for number in range(38):
        limited.setrange(number, MIB, "x")

    for _ in range(2):
        assert limited.exists(*range(38)) == 38, "the first refusal evicts nothing"
        clock.skip(1)
        with pytest.raises(redis.ResponseError, match="try again"):
            send()
        for payloads in server.service.proposer.cron_payloads(lambda: None):
            node.propose(payloads)
    send()

    assert limited.exists(-1, -2) == 2
