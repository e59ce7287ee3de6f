"""Random commands give fresh results on each call, but the same results on every node."""

from queue import SimpleQueue

import pytest

from kvstore.node.access.users import default_user
from kvstore.node.connections.listener import TCPServer
from kvstore.node.scripts.script_request import ScriptRequest
from kvstore.protocol.replies import Argv
from kvstore.store.state.entry_payload import NO_ENVELOPE
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.transactions import ReadVersion, encode_exec
from kvstore.version import DRAWS_LEVEL
from tests.support.in_process.prompt_node import PromptNode, agree_on, client_of
from tests.support.processes.cluster import WAIT_TIMEOUT_S
from tests.support.states import NOW, write

_MEMBERS = [b"m%d" % number for number in range(100)]
# A script that pops a member and adds a new one, 50 times. Its empty pops are not logged.
_POPS = """
local drawn = {}
for i = 1, 50 do
  redis.call('SPOP', 'missing')
  redis.call('SPOP', 's', 0)
  drawn[i] = redis.call('SPOP', 's')
  redis.call('SADD', 's', 'new ' .. i .. ' ' .. ARGV[1])
end
return drawn
"""


def _pops_in_one_transaction(level: int) -> list[bytes]:
    """Return the members that 50 SPOPs take from a set that is refilled after each one."""
    store = KeyValueStore()
    agree_on(store, level)
    commands: list[Argv] = [[b"SADD", b"s", *_MEMBERS], [b"SPOP", b"s"], [b"DEL", b"s"]]
    replies = write(store, *encode_exec([(NO_ENVELOPE, argv) for argv in commands * 50]))
    assert isinstance(replies, list)
    return replies[1::3]


def test_repeated_spop_in_a_transaction_picks_different_members() -> None:
    assert len({*_pops_in_one_transaction(DRAWS_LEVEL)}) > 30


def test_spop_picks_the_same_member_as_version_0_6_during_an_upgrade() -> None:
    assert {*_pops_in_one_transaction(7)} == {b"m12"}


def test_spop_in_a_script_is_not_committed_if_a_cluster_upgrade_intervenes() -> None:
    """The script has seen the old feature level's random members, and the new level pops others."""
    store = KeyValueStore()
    agree_on(store, 7)
    write(store, b"SADD", b"s", *_MEMBERS)
    entry = encode_exec(
        [(NO_ENVELOPE, [b"SPOP", b"s"])], read_version=ReadVersion(store.revision, NOW)
    )
    agree_on(store, DRAWS_LEVEL)

    assert write(store, *entry) is None


@pytest.mark.slow
def test_spop_in_a_script_removes_the_members_that_it_returns(server: TCPServer) -> None:
    client = client_of(server)
    client.sadd("s", *_MEMBERS)
    client.function_load(
        f"#!lua name=pops\nredis.register_function('pops', function(_, ARGV) {_POPS} end)"
    )
    drawn = []
    for is_transaction in (False, True):
        with client.pipeline(transaction=is_transaction) as pipeline:
            pipeline.eval(_POPS, 0, f"a{is_transaction}").fcall("pops", 0, f"b{is_transaction}")
            drawn += [member for members in pipeline.execute() for member in members]

    assert len({*drawn}) == 200
    assert not {*drawn} & {*client.smembers("s")}


@pytest.mark.slow
@pytest.mark.parametrize(
    "call",
    [
        "local m = redis.call('SPOP', 's') redis.call('SADD', 's', m) return m",
        "return redis.call('SRANDMEMBER', 's')",
        "return redis.call('HRANDFIELD', 'h')",
        "return redis.call('ZRANDMEMBER', 'z')",
        "return redis.call('RANDOMKEY')",
    ],
)
def test_repeated_random_draws_in_scripts_give_different_results(
    server: TCPServer, call: str
) -> None:
    client = client_of(server)
    client.sadd("s", *_MEMBERS)
    client.hset("h", mapping=dict.fromkeys(_MEMBERS, 1))
    client.zadd("z", dict.fromkeys(_MEMBERS, 1))
    client.mset(dict.fromkeys(_MEMBERS, 1))
    loop = f"local function f() {call} end local t = {{}} for i = 1, 100 do t[i] = f() end return t"

    with client.pipeline(transaction=False) as pipeline:
        for _ in range(100):
            pipeline.eval(call, 0)
        # 100 draws from 100 values give 63 distinct ones on average.
        assert len({*pipeline.execute()}) > 35
    assert len({*client.eval(loop, 0)}) > 35


@pytest.mark.slow
@pytest.mark.parametrize("read", ["redis.call('SCAN', 0)", "redis.call('RANDOMKEY')"])
def test_expired_key_does_not_make_a_scripts_spop_return_the_wrong_members(
    server: TCPServer, node: PromptNode, read: str
) -> None:
    """The first script meets the expired key, which must not change the second's random seed."""
    write(node.store, b"SADD", b"s", *_MEMBERS, stamp_ms=0)
    write(node.store, b"SET", b"expired", b"1", b"PX", b"1", stamp_ms=0)
    ends: SimpleQueue[object] = SimpleQueue()
    runs = [
        [(NO_ENVELOPE, [b"EVAL", code.encode(), b"0"])]
        for code in (read, "return redis.call('SPOP', 's', 99)")
    ]

    server.service.scripts.submit(
        [
            ScriptRequest(
                run, default_user(), 2, {}, lambda end, _: ends.put(end), "", b"", began_s=0.0
            )
            for run in runs
        ]
    )
    _, popped = (ends.get(timeout=WAIT_TIMEOUT_S) for _ in runs)

    assert isinstance(popped, list)
    (left,) = client_of(server).smembers("s")
    assert left not in popped[0].data.split()
