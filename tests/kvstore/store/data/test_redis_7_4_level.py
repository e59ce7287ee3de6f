"""Below level 12, commands on keys reply as the nodes of level 11 do, whose sessions keep replies."""

import pytest
import redis

from kvstore.version import REDIS_7_4_LEVEL
from tests.support.in_process.prompt_node import agree_on, client_of


@pytest.fixture
def level() -> int:
    return REDIS_7_4_LEVEL - 1


def test_replies_of_redis_7_4_begin_with_their_level(server, node) -> None:
    r = client_of(server)
    r.zadd("z", {"a": 0.1})
    r.rpush("l", "a")
    r.xadd("s", {"a": 1}, "1-0")
    r.xgroup_create("s", "g")
    r.xgroup_createconsumer("s", "g", "old")

    def ask() -> list[object]:
        r.xreadgroup("g", "new", {"s": ">"})
        return [
            r.eval("return redis.call('ZSCORE', 'z', 'a')", 0),
            r.object("encoding", "l"),
            [(each["name"], "inactive" in each) for each in r.xinfo_consumers("s", "g")],
        ]

    assert ask() == ["0.10000000000000001", "quicklist", [("old", False)]]
    with pytest.raises(redis.ResponseError, match="Invalid stream ID"):
        r.xread({"s": "+"})

    agree_on(node.store, REDIS_7_4_LEVEL)

    assert ask() == ["0.1", "listpack", [("new", True), ("old", True)]]
    assert r.xread({"s": "+"})


def test_zrank_withscore_stays_out_of_the_log_until_all_members_know_it(server, node) -> None:
    r = client_of(server)
    before = node.store.applied_index

    with pytest.raises(redis.ResponseError, match="member"):
        r.pipeline().zadd("z", {"a": 1}).zrank("z", "a", withscore=True).execute()

    assert node.store.applied_index == before
    assert r.pipeline().zadd("z", {"a": 1}).zrank("z", "a").execute() == [1, 0]
