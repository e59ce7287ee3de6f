"""Scripts see the revisions that the nodes will give their writes, and log the expiries they see."""

import pytest

from kvstore.version import COMMAND_REVISIONS_LEVEL, PROGRAM
from tests.support.in_process.prompt_node import client_of

pytestmark = pytest.mark.slow

# Commands that take one revision, or none, in ways on which the worker and the nodes must agree.
ODD_COMMANDS = [
    "redis.call('DEL', 'a'); redis.call('DEL', 'missing'); redis.call('DEL', 'b')",
    "redis.call('DEL', 'a'); redis.call('UNLINK', 'b'); redis.call('SELECT', 0)",
    "redis.call('SCAN', 0, 'COUNT', 100); redis.call('GET', 'expired')",
    "for _ = 1, 20 do redis.call('RANDOMKEY') end",
    "redis.call('KEYS', '*')",
    "redis.call('HGET', 'h', 'lease'); redis.call('HLEN', 'h')",
    "redis.call('SET', 'past', 1, 'PXAT', 1); redis.call('PUBLISH', 'news', 'x')",
]
LOOKS = [
    "redis.call('HEXISTS', 'h', 'lease')",
    "redis.call('HLEN', 'h')",
    "redis.call('HGETALL', 'h')",
    "redis.call('HSCAN', 'h', 0)",
    "redis.call('HTTL', 'h', 'FIELDS', 1, 'lease')",
    "redis.call('HDEL', 'h', 'lease')",
    "redis.call('HPERSIST', 'h', 'FIELDS', 1, 'lease')",
    "redis.call('SCAN', 0, 'COUNT', 100)",
    "redis.call('KEYS', '*')",
]


def fill(server, node, clock):
    """Return a client of a store with a key and a field that expired after the last entry."""
    r = client_of(server)
    r.mset({"a": 1, "b": 1})
    r.sadd("set", *range(100))
    r.hset("h", mapping={"lease": 1, "other": 1})
    r.hpexpire("h", 100, "lease")
    r.set("expired", 1, px=100)
    clock.skip(1)
    return r


def test_each_write_of_a_pipeline_with_a_script_has_its_own_version(server, node, clock):
    pipeline = fill(server, node, clock).pipeline(transaction=False)
    for write in (("SET", "k", 1), ("EVAL", "redis.call('INCR', 'k')", 0), ("SET", "k", 3)):
        pipeline.execute_command(*write).execute_command("GETS", "k")

    versions = [version for _, version in pipeline.execute()[1::2]]

    assert versions == sorted({*versions})
    assert versions[-1] == node.store.keys.version(b"k")


def test_each_write_of_a_script_has_its_own_version(server, node, clock):
    r = fill(server, node, clock)
    script = """
        redis.call('SET', 'k', 'first')
        local version = redis.call('GETS', 'k')[2]
        redis.call('SET', 'k', 'second')
        return version
    """

    assert r.eval(script, 0) == node.store.keys.version(b"k") - 1


@pytest.mark.parametrize("level", [COMMAND_REVISIONS_LEVEL - 1, PROGRAM.level])
@pytest.mark.parametrize("commands", ODD_COMMANDS)
def test_worker_and_nodes_count_revisions_alike(server, node, clock, commands, level):
    """The revision is the version that a script sees, and it also seeds SPOP."""
    r = fill(server, node, clock)
    script = f"""{commands}
        local popped = redis.call('SPOP', 'set', 50)
        return {{popped, redis.call('GETS', 'set')[2]}}
    """

    popped, version = r.eval(script, 0)

    assert version == node.store.keys.version(b"set")
    assert r.smembers("set").isdisjoint(popped)


@pytest.mark.parametrize("look", LOOKS)
def test_script_logs_its_time_if_it_has_seen_something_expired(server, node, clock, look):
    r = fill(server, node, clock)

    r.eval(look, 0)
    entries_count = len(node.entries)
    r.eval(look, 0)

    assert node.store.last_stamp_ms == node.stamp_ms()
    assert len(node.entries) == entries_count, "the second look needs no entry"
