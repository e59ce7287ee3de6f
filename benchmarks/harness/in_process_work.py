"""The work whose instructions ``benchmarks/costs.py`` counts: applying commands, and ``redis.call``.

    PYTHONPATH=CHECKOUT python -P benchmarks/harness/in_process_work.py OPERATION...

It runs with the code of either checkout. So it imports nothing of ``benchmarks``, and uses only
interfaces that both have. Each operation calls getppid(2) three times, as a mark for callgrind
and strace: the count between the last two marks, less that between the first two, is the cost of
COUNT operations.
"""

import gc
import hashlib
import os
import sys
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from kvstore.errors import KVError
from kvstore.node.scripts.worker_protocol import ScriptBatchHeader
from kvstore.protocol.replies import Argv, Reply
from kvstore.store.commands.dispatch import COMMAND_FUNCTIONS
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.state.entry_payload import NO_ENVELOPE, encode_batch, encode_payload
from kvstore.store.state.store import KeyValueStore
from kvstore.version import PROGRAM

COUNT: Final = 500  # of each operation
WARM_UP: Final = 100  # operations, in which CPython specializes its bytecode
ELEMENTS: Final = 1000  # in a collection at the start
ENTRY_COMMANDS: Final = 10  # a script of BullMQ makes 6 to 11 writes
NOW_MS: Final = 1_800_000_000_000


def _count_difference(baseline: Callable[[], object], work: Callable[[], Any]) -> Any:
    """Run both between marks, and return the result of ``work``."""
    # As in a node, the garbage collector ignores what was there at the start.
    gc.collect()
    gc.freeze()
    os.getppid()
    baseline()
    os.getppid()
    result = work()
    os.getppid()
    return result


# ---- Applying commands ---------------------------------------------------------------------------


class Command(NamedTuple):
    """A command to apply, and those that prepare its keys.

    ``{n}`` counts the commands from 1, and ``{new}`` from ELEMENTS + 1. A command in ``setup`` is
    repeated ELEMENTS times if it has a number.
    """

    text: str
    setup: tuple[str, ...] = ()


_JOB: Final = "HSET job:{n} name mail data " + "x" * 100 + " opts - timestamp 1800000000000 delay 0"
_WAITING: Final = "LPUSH wait job:{n}"
_DELAYED: Final = "ZADD delayed 18000000{n:05} job:{n}"
_EVENT: Final = "XADD events {n}-0 event waiting jobId {n}"
_GROUP: Final = "XGROUP CREATE events workers 0"

COLLECTION_COMMANDS: Final = {
    "HSET": Command("HSET job:{n} processedOn 1800000000001", (_JOB,)),
    "HINCRBY": Command("HINCRBY job:{n} attempts 1", (_JOB,)),
    "LPUSH": Command("LPUSH wait job:{new}", (_WAITING,)),
    "LMOVE": Command("LMOVE wait active RIGHT LEFT", (_WAITING,)),
    "LREM": Command("LREM wait -1 job:{n}", (_WAITING,)),
    "ZADD": Command("ZADD delayed 18000000{new:05} job:{new}", (_DELAYED,)),
    "ZPOPMIN": Command("ZPOPMIN delayed", (_DELAYED,)),
    "XADD": Command(f"XADD events MAXLEN ~ {ELEMENTS} * event waiting jobId {{new}}", (_EVENT,)),
    "XREADGROUP": Command(
        "XREADGROUP GROUP workers one COUNT 1 STREAMS events >", (_EVENT, _GROUP)
    ),
    "XACK": Command(
        "XACK events workers {n}-0",
        (_EVENT, _GROUP, "XREADGROUP GROUP workers one STREAMS events >"),
    ),
}
COMMANDS: Final = COLLECTION_COMMANDS | {
    "INCR": Command("INCR id"),
    "SET-EX": Command("SET lock:{n} 0123456789abcdef EX 30"),
    "DEL": Command("DEL lock:{n}", ("SET lock:{n} 0123456789abcdef",)),
}


def _entries(text: str, numbers: range) -> list[bytes]:
    """Encode the command with each of these numbers as the payloads of log entries."""
    writes = [(NO_ENVELOPE, text.format(n=n, new=ELEMENTS + n).encode().split()) for n in numbers]
    return [
        encode_batch(NOW_MS + numbers[at], writes[at : at + ENTRY_COMMANDS])
        for at in range(0, len(writes), ENTRY_COMMANDS)
    ]


def apply_command(command: Command) -> None:
    """Apply COUNT commands between marks, as a secondary does: it decodes their entries."""
    store = KeyValueStore()

    def apply(entries: Sequence[bytes]) -> list[list[tuple[Reply, int]]]:
        return [store.apply(store.applied_index + 1, data) for data in entries]

    apply([encode_payload(NOW_MS, [b"LEVEL", b"%d" % PROGRAM.level, b"costs"])])
    for text in command.setup:
        apply(_entries(text, range(1, 1 + (ELEMENTS if "{n" in text else 1))))
    apply(_entries(command.text, range(1, 1 + WARM_UP)))
    entries = _entries(command.text, range(1 + WARM_UP, 1 + WARM_UP + COUNT))
    for results in _count_difference(lambda: None, lambda: apply(entries)):
        for reply, _ in results:
            assert reply and not isinstance(reply, KVError), f"{command.text}: {reply!r}"


# ---- redis.call ----------------------------------------------------------------------------------

REDIS_CALL: Final = "redis.call"

# Two reads and three writes, as BullMQ sends them.
_SCRIPT: Final = b"""
local call = redis.call
for n = 1, tonumber(ARGV[1]) do
  call("EXISTS", KEYS[1])
  call("HGET", KEYS[1], "name")
  call("HSET", KEYS[1], "processedOn", "1800000000001")
  call("ZADD", KEYS[2], n, "job:1")
  call("XADD", KEYS[3], "MAXLEN", "~", 10000, "*", "event", "waiting", "jobId", "1")
end
return 1
"""
_STUB_REPLIES: Final = {"EXISTS": 1, "HGET": b"mail", "HSET": 1, "ZADD": 1, "XADD": b"1-0"}
_STUB_WRITES: Final = ("HSET", "ZADD", "XADD")


def _stub(name: str) -> Callable[[Keyspace, Argv], Reply]:
    """Return a command function that only replies, and takes a revision if it is a write."""
    reply = _STUB_REPLIES[name]

    def write(keys: Keyspace, _: Argv) -> Reply:
        keys.context.revision = keys.context.next_revision
        return reply

    return write if name in _STUB_WRITES else lambda _keys, _argv: reply


def _script_batch(loops: int, *, is_first: bool = False) -> list[Argv]:
    """Return a batch that runs the script once: see ``kvstore/node/scripts/worker_protocol.py``."""
    sha = hashlib.sha1(_SCRIPT).hexdigest().encode()
    scripts = [[sha, _SCRIPT]] if is_first else []
    header = ScriptBatchHeader(
        rejection="",
        forgets_rows=b"ALL" if is_first else b"CHANGED",
        revision=1,
        clock_offset_ms=0,
        level=PROGRAM.level,
        forgets_scripts=False,
        scripts_count=len(scripts),
        rows_count=0,
        unix_us=NOW_MS * 1000,
        time_digit=0,
        wants_argv=False,
        growth_bytes_max=0,
    )
    request = [b"2", b"1", b"~* &* +@all", b"1", b"0"]
    command = [b"EVALSHA", sha, b"3", b"job:1", b"delayed", b"events", b"%d" % loops]
    return [header.encode(), *scripts, request, command]


def call_from_script() -> None:
    """Make COUNT calls between marks. Their commands are stubs for the rest of the process."""
    COMMAND_FUNCTIONS.update({name: _stub(name) for name in _STUB_REPLIES})  # type: ignore[attr-defined]
    # The runner is imported only now, because it may copy the functions.
    from kvstore.node.scripts.runner import ScriptRunner

    def query_server(query: Sequence[Argv]) -> Sequence[Argv]:
        raise AssertionError(f"a command ran in place of its stub, and asked for {query}")

    runner = ScriptRunner(query_server, lambda _step: None, "7.0.0")
    loops = COUNT // len(_STUB_REPLIES)
    without_calls, with_calls = _script_batch(0), _script_batch(loops)
    for batch in (_script_batch(loops, is_first=True), *[without_calls] * 10):
        runner.run_batch(NOW_MS, batch)
    _, replies, *rest = _count_difference(
        lambda: runner.run_batch(NOW_MS, without_calls),
        lambda: runner.run_batch(NOW_MS, with_calls),
    )
    assert [*replies] == [b":1\r\n"], replies
    assert sum(row[0].decode() in _STUB_WRITES for row in rest) >= loops * len(_STUB_WRITES), rest


OPERATIONS: Final = (*COMMANDS, REDIS_CALL)  # in the order in which they must run

if __name__ == "__main__":
    for operation in sys.argv[1:]:
        if operation == REDIS_CALL:
            call_from_script()
        else:
            apply_command(COMMANDS[operation])
