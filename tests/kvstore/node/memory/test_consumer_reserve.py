"""A full node refuses a queue's producers, but lets a worker put back the job that it took."""

from unittest.mock import patch

import pytest
import redis

from kvstore.health.codes import Code
from kvstore.node.memory.consumer_reserve import DISK_GROWTH_BYTES
from raft.core.messages import DiskSpace
from tests.support.in_process.prompt_node import client_of
from tests.support.sampling import sample
from tests.support.states import write, write_lines

LIMIT_BYTES = 1 << 20
RESERVE_BYTES = {"memory": LIMIT_BYTES // 4, "disk": DISK_GROWTH_BYTES}
REFUSED = r"maxmemory|almost full"
JOB = "x" * 20_000


@pytest.fixture(params=["memory", "disk"])
def resource(request):
    return request.param


@pytest.fixture
def r(server):
    with client_of(server) as client:
        yield client


@pytest.fixture
def set_full(r, node, clock, resource):
    """Return a function that makes the node's memory or disk full, or frees it again.

    For memory, the test must first fill the node to just above LIMIT_BYTES.
    """

    def set_full(is_full=True):
        if resource == "memory":
            r.config_set("maxmemory", LIMIT_BYTES * is_full)
        else:
            tracker = node.driver.tracker
            tracker.disk_space = DiskSpace.LOW if is_full else DiskSpace.PLENTY
            tracker.leader_disk_space = tracker.disk_space
        clock.advance(0.1)

    return set_full


def fill(r, node, *command):
    while node.store.memory_bytes <= LIMIT_BYTES:
        r.execute_command(*command, JOB)


def refused():
    return pytest.raises(redis.ResponseError, match=REFUSED)


@pytest.fixture
def producer(server):
    with client_of(server) as client:
        yield client


def test_node_out_of_space_refuses_writes_from_a_queue_producer(r, node, set_full):
    fill(r, node, "LPUSH", "queue")
    set_full()
    assert r.lpop("none") is None
    assert r.zpopmin("none") == []
    assert r.delete("none") == 0
    before = node.store.state_hash

    with refused():
        r.lpush("queue", "job")
    with refused():
        r.sadd("workers", "me")
    with refused():
        r.pipeline().hset("job:1", "data", 1).rpush("ids", 1).execute()
    assert node.store.state_hash == before


@pytest.mark.parametrize(
    "take",
    sample(
        [
            *("LPOP list", "rPoP list 2", "BRPOP list 1", "BLMPOP 1 1 list LEFT", "SPOP set"),
            *("RPOPLPUSH list active", "BLMOVE list active LEFT LEFT 1", "ZPOPMIN zset"),
            *("BZPOPMAX zset 1", "ZMPOP 1 zset MIN"),
        ],
        every=5,
        offset=2,
    ),
)
@pytest.mark.parametrize("is_taken_early", [False, True])
@pytest.mark.slow
def test_queue_consumer_can_requeue_a_job_when_the_node_is_out_of_space(
    r, producer, node, set_full, take, is_taken_early
):
    fill(r, node, "LPUSH", "queue")
    r.pipeline().rpush("list", "", "").sadd("set", 1).zadd("zset", {"1": 1}).execute()
    r.lpush("queue", JOB)
    set_full(not is_taken_early)
    r.execute_command(*take.split())
    set_full()

    with refused():
        producer.lpush("queue", "job")
    assert r.pipeline().zadd("index", {"1": 1}).hset("unacked", "1", JOB).execute() == [1, 1]
    assert r.llen("queue") and r.delete("none") == 0
    assert r.lpush("queue", JOB)
    assert r.pipeline().zrem("index", "1").hdel("unacked", "1").execute() == [1, 1]
    with refused():
        r.lpush("queue", JOB)


def test_node_out_of_space_limits_how_many_keys_a_queue_consumer_may_set(r, node, set_full):
    fill(r, node, "LPUSH", "queue")
    r.rpush("queue", "job")
    r.rpop("queue")
    assert r.set("a", 1)
    set_full()

    assert r.set("b", 1)
    with refused():
        r.set("c", 1)


def test_job_cannot_be_deleted_if_there_is_no_space_to_requeue_it(r, node, set_full):
    fill(r, node, "LPUSH", "queue")
    r.pipeline().zadd("unacked_index", {"1": 1, "2": 2}).hset(
        "unacked", mapping={"1": 1, "2": 2}
    ).execute()
    set_full()

    with refused():
        r.pipeline().zrem("unacked_index", "1").hdel("unacked", "1").execute()
    assert r.pipeline().zrem("unacked_index", "1").execute() == [1]
    assert r.pipeline().hdel("unacked", "1").zrem("unacked_index", "2").delete("x").execute() == [
        1,
        1,
        0,
    ]
    assert r.pipeline().zrem("due", "1").hdel("payloads", "1").execute() == [0, 0]


@pytest.mark.slow
@pytest.mark.parametrize("shebang", ["", "#!lua\n"])
@pytest.mark.parametrize("call", ["call", "pcall"])
def test_node_out_of_space_refuses_a_script_whose_first_write_adds_data(
    r, node, set_full, shebang, call
):
    """Dramatiq's scripts first write a heartbeat, and BullMQ's first move a job between lists."""
    pytest.importorskip("lupa")
    fill(r, node, "LPUSH", "queue")
    r.rpush("queue", "job")
    set_full()
    r.rpop("queue")
    before = node.store.state_hash

    with refused():
        r.eval(f"{shebang}redis.{call}('INCR', 'beats') redis.call('LPOP', 'queue')", 0)
    with refused():
        r.eval(f"{shebang}redis.call('RPOPLPUSH', 'queue', 'active') redis.{call}('INCR', 'n')", 0)
    with refused():  # BullMQ finishes a job and takes the next one with such a sequence.
        calls = "'LPOP', 'queue'", "'LMOVE', 'queue', 'active', 'LEFT', 'LEFT'", "'INCR', 'n'"
        r.eval(shebang + " ".join(f"redis.{call}({each})" for each in calls), 0)
    assert node.store.state_hash == before
    assert r.eval("redis.call('LPOP', 'queue') return redis.call('INCR', 'beats')", 0) == 1


@pytest.mark.slow
def test_queue_consumers_can_exceed_the_memory_or_disk_limit_only_slightly(
    r, node, set_full, resource
):
    r.rpush("small", *range(200))
    fill(r, node, "LPUSH", "queue")
    set_full()
    r.rpop("small")

    with refused():
        r.set("large", "x" * RESERVE_BYTES[resource])
    with refused():
        while r.rpop("small"):
            r.lpush("queue", JOB)

    assert abs(node.store.memory_bytes - LIMIT_BYTES - RESERVE_BYTES[resource]) < 2 * len(JOB)


def test_node_out_of_space_refuses_a_huge_write_even_right_after_a_pop(r, node, set_full, resource):
    fill(r, node, "LPUSH", "queue")
    r.rpush("queue", "job")
    set_full()
    r.rpop("queue")
    before, half = node.store.state_hash, "x" * (RESERVE_BYTES[resource] // 2)

    with refused():
        r.setrange("large", 100 << 20, "x")
    with refused():
        r.copy("queue", "copy")
    with refused():
        r.pipeline().set("a", half).set("b", half).set("c", half).execute()
    assert node.store.state_hash == before


@pytest.mark.parametrize("policy", ["volatile-lru", "volatile-ttl"])
@pytest.mark.parametrize("count", [1, 50, pytest.param(1500, marks=pytest.mark.slow)])
def test_push_is_refused_if_evicting_all_volatile_keys_would_not_free_enough(
    r, node, policy, count
):
    fill(r, node, "LPUSH", "queue")
    r.config_set("maxmemory", LIMIT_BYTES + 300 * count, "maxmemory-policy", policy)
    write_lines(node.store, *(f"SET page:{number} x EX 600" for number in range(count)))
    write(node.store, b"LPUSH", b"queue", b"x" * (300 * count + len(JOB)))

    with refused():
        r.lpush("queue", "job")


@pytest.mark.parametrize("count", [1, pytest.param(1500, marks=pytest.mark.slow)])
def test_push_is_accepted_above_maxmemory_if_eviction_can_make_room(r, node, count):
    """The keys that expire first are tiny, so they understate how much eviction can free."""
    write_lines(node.store, *(f"SET counter:{number} x EX 60" for number in range(count)))
    for number in range(200):
        r.set(number, JOB, ex=600)
    r.config_set("maxmemory", LIMIT_BYTES, "maxmemory-policy", "volatile-lru")

    assert r.lpush("queue", "job")


@pytest.mark.slow
@pytest.mark.parametrize(
    "script",
    [
        "redis.call('DEL', 'queue') redis.call('SETRANGE', 'large', 30 * 2^20, 'x')",
        "redis.call('DEL', 'queue') for n = 1, 1500 do redis.call('SET', n, ARGV[1]) end",
        "for n = 1, 1500 do redis.call('SET', n, ARGV[1]) end",
        "for n = 1, 9 do redis.call('DEL', 'x') redis.pcall('SETRANGE', n, 9 * 2^20, 'x') end",
    ],
)
def test_node_out_of_space_refuses_a_script_that_writes_a_lot_of_data(r, node, set_full, script):
    pytest.importorskip("lupa")
    fill(r, node, "LPUSH", "queue")
    set_full()
    before = node.store.state_hash

    with refused():
        r.eval(script, 0, JOB)
    assert node.store.state_hash == before


WORKER = "return redis.call('SET', 'active', redis.call('RPOP', 'queue') .. ARGV[1])"


@pytest.mark.slow
def test_producer_scripts_cannot_use_up_the_space_reserved_for_queue_consumers(r, node, set_full):
    """As in Redis, a full node admits a script whose first write is a deletion."""
    pytest.importorskip("lupa")
    fill(r, node, "LPUSH", "queue")
    set_full()
    producer = "redis.call('DEL', 'none') redis.call('LPUSH', 'queue', ARGV[1])"
    for size_bytes in (1 << 20, 1 << 16, 1 << 12):
        with refused():
            for _ in range(40):
                r.eval(producer, 0, "x" * size_bytes)

    assert r.eval(WORKER, 0, JOB)


@pytest.mark.slow
def test_queue_can_still_be_drained_after_one_huge_push_exceeds_the_space_limit(r, node, set_full):
    pytest.importorskip("lupa")
    r.lpush("queue", *[JOB] * 1000)
    set_full()

    assert r.eval(WORKER, 0, JOB)
    assert r.rpop("queue")
    assert r.pipeline().zadd("index", {"1": 1}).hset("unacked", "1", JOB).execute() == [1, 1]


@pytest.mark.slow
def test_script_that_starts_with_del_still_cannot_write_during_a_split_brain(r, server):
    pytest.importorskip("lupa")
    server.service.health.set_alarm(Code.TWO_CLUSTERS, "there are two clusters")

    with pytest.raises(redis.RedisError, match="two clusters"):
        r.eval("redis.call('DEL', 'none') redis.call('SET', 'k', 1)", 0)
    assert not r.exists("k")


def test_out_of_memory_check_notices_memory_freed_by_another_thread(r, node, server):
    """The cron thread runs this check too, and an exception there would end the process."""
    fill(r, node, "LPUSH", "queue")
    r.lpush("queue", JOB)
    r.set("lock", 1, ex=100)
    r.config_set("maxmemory", LIMIT_BYTES)
    machine = server.service.machine
    try_lock = machine.try_lock

    def pop_and_lock(timeout_s):
        write_lines(node.store, "LPOP queue 20")
        return try_lock(timeout_s)

    with patch.object(machine, "try_lock", pop_and_lock):
        assert not server.service.memory.is_out_of_memory


@pytest.mark.parametrize("has_pop_in_pipeline", [False, True])
def test_queue_consumer_cannot_bypass_the_space_limit_by_pipelining(
    r, node, set_full, has_pop_in_pipeline
):
    r.rpush("jobs", "small")
    fill(r, node, "LPUSH", "queue")
    set_full()
    pipeline = r.pipeline(transaction=False)
    (pipeline if has_pop_in_pipeline else r).lpop("jobs")
    for _ in range(20):
        pipeline.rpush("jobs", "new")

    pipeline.execute(raise_on_error=False)

    assert r.llen("jobs") == 2
