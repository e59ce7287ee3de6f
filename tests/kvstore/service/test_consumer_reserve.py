"""A full node refuses the producers of a queue, and keeps room for its workers."""

from __future__ import annotations

from unittest.mock import patch

import pytest
import redis

from kvstore.data.engine.keyspace import BACKLOG_ELEMENTS_MIN
from kvstore.data.table.key_table import UNSHARDED_KEYS_MAX
from kvstore.health.codes import Code
from kvstore.service.consumer_reserve import DISK_GROWTH_BYTES
from kvstore.state.store import KeyValueStore
from kvstore.version import PROGRAM
from raft.core.messages import DiskSpace
from tests.support.prompt_node import agree_on, client_of
from tests.support.states import flush, load, open_db, write, write_lines

LIMIT_BYTES = 1 << 20
RESERVE_BYTES = {"memory": LIMIT_BYTES // 4, "disk": DISK_GROWTH_BYTES}
REFUSED = r"maxmemory|almost full"
JOB = "x" * 20_000


@pytest.fixture(params=["memory", "disk"])
def resource(request):
    return request.param


@pytest.fixture
def r(server, node):
    agree_on(node.store, PROGRAM.level)
    with client_of(server) as client:
        yield client


@pytest.fixture
def set_full(r, node, clock, resource):
    """Makes the node full, or not, and lets it notice. The data must be just above LIMIT_BYTES."""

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


def test_producers_are_refused_whole_and_workers_are_not(r, node, set_full):
    fill(r, node, "LPUSH", "queue")
    set_full()
    before = node.store.state_hash

    with pytest.raises(redis.ResponseError, match=REFUSED):
        r.lpush("queue", "job")
    with pytest.raises(redis.ResponseError, match=REFUSED):
        r.pipeline().hset("job:1", "data", 1).rpush("ids", 1).execute()
    assert node.store.state_hash == before
    assert r.sadd("workers", "me")
    _, job = r.brpop("queue")
    assert r.pipeline().zadd("index", {"1": 1}).hset("unacked", "1", job).execute() == [1, 1]


@pytest.mark.slow
@pytest.mark.parametrize("shebang", ["", "#!lua\n"])
@pytest.mark.parametrize("call", ["call", "pcall"])
def test_script_that_pushes_is_refused_whole_and_another_is_not(r, node, set_full, shebang, call):
    pytest.importorskip("lupa")
    fill(r, node, "LPUSH", "queue")
    set_full()

    with pytest.raises(redis.ResponseError, match=REFUSED):
        r.eval(f"{shebang}redis.{call}('LPUSH', 'queue', redis.call('INCR', 'id'))", 0)
    assert r.eval(f"{shebang}return redis.{call}('INCR', 'id')", 0) == 1


def test_reserve_is_bounded(r, node, set_full, resource):
    fill(r, node, "LPUSH", "queue")
    set_full()

    with pytest.raises(redis.ResponseError, match=REFUSED):
        r.set("large", "x" * RESERVE_BYTES[resource])
    with pytest.raises(redis.ResponseError, match=REFUSED):
        for number in range(200):
            r.set(number, JOB)

    assert abs(node.store.memory_bytes - LIMIT_BYTES - RESERVE_BYTES[resource]) < 2 * len(JOB)


def test_reserve_admits_no_request_that_creates_more(r, node, set_full, resource):
    fill(r, node, "LPUSH", "queue")
    set_full()
    before, half = node.store.state_hash, "x" * (RESERVE_BYTES[resource] // 2)

    with pytest.raises(redis.ResponseError, match=REFUSED):
        r.setrange("large", 100 << 20, "x")
    with pytest.raises(redis.ResponseError, match=REFUSED):
        r.copy("queue", "copy")
    with pytest.raises(redis.ResponseError, match=REFUSED):
        r.pipeline().set("a", half).set("b", half).set("c", half).execute()
    assert node.store.state_hash == before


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
def test_script_that_creates_far_more_than_the_reserve_is_refused_whole(r, node, set_full, script):
    pytest.importorskip("lupa")
    fill(r, node, "LPUSH", "queue")
    set_full()
    before = node.store.state_hash

    with pytest.raises(redis.ResponseError, match=REFUSED):
        r.eval(script, 0, JOB)
    assert node.store.state_hash == before


WORKER = "redis.call('RPOPLPUSH', 'queue', 'active') return redis.call('SET', 'lock', ARGV[1])"


@pytest.mark.slow
def test_workers_get_through_after_producers_have_reached_the_ceiling(r, node, set_full):
    """A script that begins with a deletion passes admission, as in Redis."""
    pytest.importorskip("lupa")
    fill(r, node, "LPUSH", "queue")
    set_full()
    producer = "redis.call('DEL', 'none') redis.call('LPUSH', 'queue', ARGV[1])"
    for size_bytes in (1 << 20, 1 << 16, 1 << 12):
        with pytest.raises(redis.ResponseError, match=REFUSED):
            for _ in range(40):
                r.eval(producer, 0, "x" * size_bytes)

    assert r.eval(WORKER, 0, JOB)


@pytest.mark.slow
def test_workers_get_through_after_one_request_has_gone_beyond_the_ceiling(r, node, set_full):
    pytest.importorskip("lupa")
    r.lpush("queue", *[JOB] * 1000)
    set_full()

    assert r.eval(WORKER, 0, JOB)
    assert r.pipeline().zadd("index", {"1": 1}).hset("unacked", "1", JOB).execute() == [1, 1]


@pytest.mark.slow
def test_script_that_deletes_first_does_not_pass_the_guard_against_two_clusters(r, server):
    pytest.importorskip("lupa")
    server.service.health.set_alarm(Code.TWO_CLUSTERS, "there are two clusters")

    with pytest.raises(redis.RedisError, match="two clusters"):
        r.eval("redis.call('DEL', 'none') redis.call('SET', 'k', 1)", 0)
    assert not r.exists("k")


def test_memory_check_when_a_worker_frees_memory_meanwhile_then_finds_room(r, node, server):
    """The check runs on the cron's thread too, where an exception ends the process."""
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


def test_reserve_needs_a_backlog_and_outlasts_it_while_the_node_is_full(r, node, set_full):
    fill(r, node, "APPEND", "data")
    r.rpush("queue", *range(BACKLOG_ELEMENTS_MIN))
    set_full()
    r.delete("queue")
    set_full()
    assert r.set("result", 1)

    set_full(False)
    r.rpush("queue", *range(BACKLOG_ELEMENTS_MIN - 1))
    set_full()

    with pytest.raises(redis.ResponseError, match=REFUSED):
        r.set("result", 2)


@pytest.mark.slow
def test_backlog_among_many_keys_is_found_after_any_change_and_a_restart(tmp_path):
    store = KeyValueStore()
    agree_on(store, PROGRAM.level)
    write(store, b"MSET", *(b"%d" % (number // 2) for number in range(2 * UNSHARDED_KEYS_MAX + 2)))
    for line, has_backlog in (
        (f"HSET hash field {JOB}", False),
        (f"RPUSH queue {JOB}", True),
        ("RENAME queue other", True),
        ("COPY other queue", True),
        ("LPOP other", True),
        ("RENAME hash queue", False),
        (f"RPUSH list {JOB}", True),
        ("EXPIRE list 100", True),
    ):
        write_lines(store, line)
        assert store.keys.has_backlog() == has_backlog, line
    with open_db(tmp_path) as db:
        flush(store, db)

    assert load(tmp_path).keys.has_backlog()
