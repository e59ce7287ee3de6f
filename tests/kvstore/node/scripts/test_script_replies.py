"""The replies that a script sees match what every node later applies from the log.

A script runs before its writes enter the log. So every node must reproduce the same results, such
as the members that SPOP took and the id that XADD chose.
"""

import json
import random
from concurrent.futures import ThreadPoolExecutor
from itertools import chain

import pytest

from kvstore.node.connections.listener import TCPServer
from kvstore.protocol.replies import Double, NullArray, Pairs, Reply, SimpleString
from kvstore.store.state.entry_payload import decode_payload
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.transactions import decode_exec
from kvstore.version import PROGRAM
from tests.support.in_process.prompt_node import PromptNode, agree_on, client_of

# This script runs the commands that it is given as JSON, and returns their replies.
_SCRIPT = """
local replies = {}
for i, argv in ipairs(cjson.decode(ARGV[1])) do
  replies[i] = redis.pcall(unpack(argv))
end
return cjson.encode(replies)
"""
_COMMANDS = (
    *("SPOP set# 3", "SPOP set#", "SPOP set#", "SADD set# ? ? ? ?", "SADD set# ? ? ? ?"),
    *(
        "XADD stream# * a ?",
        "XADD stream# MAXLEN 5 * a ?",
        "ZADD zset# 1 ? 2 ? 3 ?",
        "ZPOPMIN zset#",
    ),
    *("ZPOPMAX zset# 2", "RPUSH list# ? ?", "LPOP list# 1", "LMOVE list# list# LEFT RIGHT"),
    *("HSET hash# ? ?", "HINCRBY hash# ? 1", "HGETDEL hash# FIELDS 1 ?", "CAS string# 0 ?"),
    *("SET string# ? GET", "XREADGROUP GROUP g c COUNT 1 STREAMS stream# >", "INCR number#"),
    *("XGROUP CREATE stream# g 0 MKSTREAM", "XAUTOCLAIM stream# g d 0 0 COUNT 1"),
    *("DEL string#", "SMOVE set# set# ?", "COPY set# set# REPLACE", "SRANDMEMBER set# 2"),
)


def _some_commands(rng: random.Random) -> list[list[str]]:
    found = []
    for _ in range(rng.randrange(1, 8)):
        args = rng.choice(_COMMANDS).replace("#", "{}").split()
        found.append(
            [
                f"{rng.randrange(90):-<100}" if arg == "?" else arg.format(rng.randrange(2))
                for arg in args
            ]
        )
    return found


def _in_json(reply: Reply) -> object:
    """Convert a reply as Lua and then ``cjson.encode`` would."""
    match reply:
        case None | NullArray():
            return False
        case SimpleString():
            return {"ok": str(reply)}
        case Double():
            return reply.digits().decode()
        case bytes():
            return reply.decode()
        case Pairs():
            return [*map(_in_json, reply.flat())]
        case list() | tuple():
            return [*map(_in_json, reply)] or {}
    return reply


def _replayed(entries: list[bytes]) -> dict[str, list[tuple[list[str], object]]]:
    """Apply the entries to a new store, and return the commands and replies of each transaction.

    The result is keyed by the marker key that each transaction sets first.
    """
    store = KeyValueStore()
    agree_on(store, PROGRAM.level)
    found: dict[str, list[tuple[list[str], object]]] = {}
    for entry in entries:
        results = store.apply(store.applied_index + 1, entry)
        for (_, argv), (replies, _) in zip(decode_payload(entry)[1], results, strict=True):
            if argv[0] != b"EXEC" or replies is None:
                continue  # not a script, or scripts that hit a conflict and ran again
            assert isinstance(replies, list)
            for (_, script), of_script in zip(decode_exec(argv).commands, replies, strict=True):
                assert isinstance(of_script, list)
                commands = [[*map(bytes.decode, args)] for _, args in decode_exec(script).commands]
                mark, *done = zip(commands, map(_in_json, of_script), strict=True)
                found[mark[0][1]] = done
    return found


@pytest.mark.slow
def test_replaying_the_raft_log_reproduces_the_results_of_scripts(
    server: TCPServer, node: PromptNode
) -> None:
    reported: dict[str, list[tuple[list[str], object]]] = {}

    def run(number: int) -> None:
        rng = random.Random(number)
        with client_of(server) as client:
            for turn in range(40):
                mark = f"{number}.{turn}"
                scripts = [_some_commands(rng) for _ in range(rng.randrange(1, 4))]
                scripts[0].insert(0, ["SET", mark, ""])
                with client.pipeline() as transaction:
                    for commands in scripts:
                        transaction.eval(_SCRIPT, 0, json.dumps(commands))
                    replies = [
                        reply for text in transaction.execute() for reply in json.loads(text)
                    ]
                reported[mark] = [*zip(chain(*scripts), replies, strict=True)][1:]
                client.spop("set0")

    with ThreadPoolExecutor(5) as threads:
        for future in [threads.submit(run, number) for number in range(5)]:
            future.result()
        done = _replayed(node.entries)

    assert done.keys() == reported.keys()
    for mark, writes in done.items():
        rest = iter(reported[mark])
        for write in writes:
            # The log omits commands that changed nothing, so this checks for a subsequence.
            assert write in rest, mark
    assert sum(map(len, done.values())) > 300
