"""A script that hits a server limit has no effect. One that fails by itself keeps its writes.

Each script first pops a job, so the length of the list shows whether its writes were kept.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

import pytest

from kvstore.errors import KVError
from kvstore.node.scripts.forward_encoding import OUTCOME_BYTES_MAX
from tests.cluster.limits.columns import COLUMNS, DISK_FULL, DISK_LOW, NO_LIMIT, NOEVICTION
from tests.cluster.limits.paths import Alone, InBatch
from tests.cluster.limits.servers import Store, running_store
from tests.support.processes.cluster import eventually
from tests.support.sampling import sample

pytest.importorskip("lupa")
pytestmark = pytest.mark.slow


class Limit(NamedTuple):
    """Lua code that hits a server limit, and a substring of the expected error."""

    code: str
    error: str
    column: str = NO_LIMIT


_MEMORY: Final = "a script may use 128 MiB"
_STACK: Final = "stack"
_FILL: Final = "local s = 'x' while true do s = s .. s end"
_MIB: Final = "local mib = string.rep(string.rep('x', 1024), 1024)"
_LARGE: Final = (
    f"{_MIB} local large = mib:rep(16) local a, b, c = large .. 1, large .. 2, large .. 3"
)

LIMITS: Final = {
    "memory": Limit(_FILL, _MEMORY),
    "memory for a table": Limit("local t = {} for i = 1, 1e9 do t[i] = i end", _MEMORY),
    "memory for rawset": Limit("local t = {} for i = 1, 1e9 do rawset(t, i, i) end", _MEMORY),
    "memory for a library": Limit(f"{_LARGE} cjson.encode({{a, b, c, a, b, c}})", _MEMORY),
    "memory for a call's reply": Limit(
        "redis.call('SETRANGE', 'long', 130 * 2^20, 'x') redis.pcall('GET', 'long')", _MEMORY
    ),
    "depth of calls": Limit("local function f() return 1 + f() end f()", _STACK),
    "depth of C calls": Limit("local function f() string.gsub('x', 'x', f) end f()", _STACK),
    "results of cmsgpack": Limit("cmsgpack.unpack(string.rep('x', 7500))", _STACK),
    "results of struct": Limit("struct.unpack(('b'):rep(7500), ('x'):rep(7500))", _STACK),
    "length of a key": Limit("redis.call('RPUSH', string.rep('k', 70000), job)", "a key may have"),
    "length of a pattern": Limit("redis.call('KEYS', ('a'):rep(5000))", "a pattern may have"),
    "length of a channel": Limit("redis.call('PUBLISH', ('c'):rep(5000), job)", "a channel may"),
    "random elements": Limit("redis.call('SRANDMEMBER', 'set', -1e6)", "can be drawn"),
    "time": Limit("while true do end", "took more than"),
    "size of the writes": Limit(
        f"{_MIB} for i = 1, 72 do redis.call('SET', 'k', mib) end", "bytes at most"
    ),
    "memory ceiling": Limit("redis.call('SETRANGE', 'k', 30 * 2^20, 'x')", "maxmemory", NOEVICTION),
    "disk": Limit("redis.call('SETRANGE', 'k', 30 * 2^20, 'x')", "almost full", DISK_LOW),
}
# These limits are hit after the script has returned, so it can't catch the errors.
REPLY_LIMITS: Final = {
    "memory for the reply": Limit(f"{_LARGE} return {{a, b, c, a, b, c}}", _MEMORY),
    "depth of the reply": Limit("for _ = 1, 200 do job = {job} end return job", _STACK),
}
_TAKE_SECONDS: Final = ("time", "memory for rawset", "memory for a library")
CATCHERS: Final = {
    "pcall": "pcall(function() {} end)",
    "xpcall": "xpcall(function() {} end, function() return 'handled' end)",
    "resume": "coroutine.resume(coroutine.create(function() {} end))",
    "wrap": "pcall(coroutine.wrap(function() {} end))",
}
OWN_ERRORS: Final = (
    "error('mine')",
    "error('not enough memory', 0)",
    "error('stack overflow')",
    "error({err = 'ERR not enough memory'})",
    "assert(false, 'stack overflow')",
    "return redis.error_reply('not enough memory')",
    "return job.x.y",
    "redis.call('INCR', 'set')",
    "unpack({}, 1, 9000)",
    "pcall(error, 'the job died of a stack overflow') error('again')",
    "coroutine.wrap(function() error('mine') end)()",
)
_POP: Final = "local job = redis.call('LPOP', 'jobs') "


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    with running_store(tmp_path_factory.mktemp("cluster"), nodes=3) as store:
        yield store


def reset(store: Store) -> None:
    store.reset(["RPUSH", "jobs", "a", "b"], ["SADD", "set", "1"])
    store.call_all(["CONFIG", "SET", "busy-reply-threshold", "0"])


def check_refused_whole(store: Store, limit: Limit, code: str) -> None:
    reset(store)
    if limit is LIMITS["time"]:
        store.call_all(["CONFIG", "SET", "busy-reply-threshold", "5000"])
    before = store.data()

    with COLUMNS[limit.column](store):
        reply = store.operator.ask("EVAL", _POP + code, "0")

    assert store.operator.call("LLEN", "jobs") == 2
    assert store.data() == before
    assert isinstance(reply, KVError) and limit.error in str(reply)


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.exhaustive if name in _TAKE_SECONDS else ())
        for name in LIMITS | REPLY_LIMITS
    ],
)
def test_script_that_exceeds_a_limit_has_no_effect(store: Store, name: str) -> None:
    limit = (LIMITS | REPLY_LIMITS)[name]

    check_refused_whole(store, limit, limit.code)


@pytest.mark.parametrize(
    "case", sample([f"{name}: {way}" for name in LIMITS for way in CATCHERS], every=17)
)
def test_script_that_hits_a_limit_has_no_effect_even_if_it_catches_the_error(
    store: Store, case: str
) -> None:
    name, way = case.split(": ")

    check_refused_whole(store, LIMITS[name], CATCHERS[way].format(LIMITS[name].code))


def test_script_whose_worker_crashes_has_no_effect(store: Store) -> None:
    reset(store)
    scheduler = store.nodes[0].server._service.scripts

    with Alone(store) as client:
        client.send(["EVAL", _POP + "while true do end", "0"])
        eventually(lambda: scheduler.running_step, "the script runs")
        scheduler._worker._process.kill()

        assert "Nothing of it was done" in str(client.next_reply())
    assert store.operator.call("LLEN", "jobs") == 2


@pytest.mark.parametrize("code", OWN_ERRORS)
def test_script_that_raises_its_own_error_keeps_its_earlier_writes(store: Store, code: str) -> None:
    reset(store)

    assert isinstance(store.operator.ask("EVAL", _POP + code, "0"), KVError)
    assert store.operator.call("LLEN", "jobs") == 1


def test_read_only_script_can_catch_the_error_for_an_overlong_pattern(store: Store) -> None:
    code = "return redis.pcall('KEYS', string.rep('k', 5000)).err"

    assert b"a pattern may have" in store.operator.call("EVAL", code, "0")


@pytest.mark.parametrize("node", [0, 1], ids=["primary", "secondary"])
@pytest.mark.parametrize("path", [Alone, InBatch])
def test_pipeline_continues_after_a_function_exceeds_the_call_depth_limit(
    cluster: Store, path: type[Alone], node: int
) -> None:
    code = LIMITS["depth of calls"].code
    library = f"#!lua name=jobs\nredis.register_function('f', function() {_POP} {code} end)"
    reset(cluster)
    cluster.call_all(["FUNCTION", "LOAD", library])
    count = ["EVAL", "return redis.call('INCR', 'count')", "0"]

    with path(cluster, node) as client:
        *_, aborted = client.exchange([["MULTI"], ["LPOP", "jobs"], ["EVAL", code, "0"], ["EXEC"]])
        first, refused, second = client.exchange([count, ["FCALL", "f", "0"], count])

    assert isinstance(aborted, KVError) and isinstance(refused, KVError)
    assert (first, second) == (1, 2)
    assert cluster.operator.call("LLEN", "jobs") == 2


def test_secondary_answers_a_read_only_evalsha_while_the_disk_is_full(cluster: Store) -> None:
    """If the script were forwarded, its long reply would have to pass through the Raft log."""
    value = b"x" * (2 * OUTCOME_BYTES_MAX)
    cluster.reset(["SET", "long", value])
    sha = cluster.operator.call("SCRIPT", "LOAD", "return redis.call('GET', KEYS[1])")
    request = "EVALSHA", sha, "1", "long"
    scheduler = cluster.nodes[1].server._service.scripts

    with Alone(cluster, 1) as client:
        eventually(lambda: client.exchange([request]) and scheduler._worker, "its worker starts")
        with COLUMNS[DISK_FULL](cluster):
            eventually(lambda: client.exchange([request]) == [value], "the script is answered")
