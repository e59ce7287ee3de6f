"""A blocked client is served before a pipeline's next command, whichever keys scripts declare."""

from typing import Any

import pytest
import redis

from kvstore.node.connections.listener import TCPServer
from tests.support.in_process.prompt_node import PromptNode
from tests.support.processes.cluster import WAIT_TIMEOUT_S, Cluster, eventually

pytestmark = pytest.mark.slow

_CALL = "return redis.call(unpack(ARGV))"
_LIBRARY = f"#!lua name=calls\nredis.register_function('call', function(_, ARGV) {_CALL} end)"
_SCRIPT, _FUNCTION = ["EVAL", _CALL, "1", "other"], ["FCALL", "call", "1", "other"]
# Each case has a blocking command, a write that wakes it, and a command that could steal its
# element.
_KINDS = [
    ("BLPOP q 0", "RPUSH q x", "LPOP q"),
    ("BLMOVE q target LEFT LEFT 0", "RENAME source q", "LPOP q"),
    ("BZPOPMIN q 0", "ZADD q 1 x", "ZPOPMIN q"),
    (
        "XREADGROUP GROUP g c BLOCK 0 STREAMS s >",
        "XADD s * f v",
        "XREADGROUP GROUP g d STREAMS s >",
    ),
]


def _last_reply(port: int, blocks: str, requests: list[list[str]]) -> Any:
    """Pipeline the requests while another client is blocked, and return the last reply."""
    client: Any = redis.Redis(port=port, socket_timeout=WAIT_TIMEOUT_S)
    client.flushall()
    client.function_load(_LIBRARY, replace=True)
    client.rpush("source", "x")
    client.xgroup_create("s", "g", 0, mkstream=True)
    waiting, sender = (client.connection_pool.get_connection() for _ in range(2))
    waiting.send_command(*blocks.split())
    eventually(lambda: client.info()["blocked_clients"] == 1, "the client is blocked")
    # Once this write is answered, the blocked client is in its wait queue.
    client.set("barrier", 1)
    sender.send_packed_command(sender.pack_commands(requests))
    *_, last = (sender.read_response() for _ in requests)
    assert last or waiting.read_response()
    client.connection_pool.disconnect()
    return last


@pytest.fixture
def port(server: TCPServer) -> int:
    return int(server.socket.getsockname()[1])


@pytest.mark.parametrize(("blocks", "feeds", "takes"), _KINDS)
def test_pipelined_pop_cannot_steal_from_a_blocked_client_after_a_script_pushes(
    port: int, blocks: str, feeds: str, takes: str
) -> None:
    assert not _last_reply(port, blocks, [[*_SCRIPT, *feeds.split()], takes.split()])


@pytest.mark.parametrize(
    "requests",
    [
        [[*_FUNCTION, "RPUSH", "q", "x"], ["LPOP", "q"]],
        [["MULTI"], [*_SCRIPT, "RPUSH", "q", "x"], ["EXEC"], ["LPOP", "q"]],
        [["RPUSH", "q", "x"], [*_SCRIPT, "LPOP", "q"]],
        [["RENAME", "source", "q"], [*_FUNCTION, "LPOP", "q"]],
        [
            ["SELECT", "1"],
            ["RPUSH", "q", "x"],
            ["SELECT", "0"],
            ["SWAPDB", "0", "1"],
            ["LPOP", "q"],
        ],
    ],
)
def test_blocked_client_gets_a_new_element_before_a_pipelined_pop_does(
    port: int, requests: list[list[str]]
) -> None:
    assert _last_reply(port, "BLPOP q 0", requests) is None


def test_blocked_client_does_not_prevent_batching_of_unrelated_scripts(
    port: int, node: PromptNode
) -> None:
    counting = [[*_SCRIPT, "INCR", "undeclared"]] * 50

    assert _last_reply(port, "BLPOP q 0", counting) == 50
    assert len(node.entries) < 25


@pytest.mark.cluster
@pytest.mark.proof
def test_pipelined_pop_on_a_secondary_cannot_steal_from_a_blocked_client(trio: Cluster) -> None:
    port = trio.address(trio.secondaries()[0]).port
    for blocks, feeds, takes in _KINDS:
        assert not _last_reply(port, blocks, [[*_SCRIPT, *feeds.split()], takes.split()])
