"""A command that a script calls without the usual checks has the same outcome as with them."""

import math
import random
from collections.abc import Sequence
from dataclasses import dataclass
from unittest.mock import patch

import pytest

from kvstore.node.scripts import runner
from kvstore.node.scripts.preadmitted_commands import ELIGIBLE
from kvstore.node.scripts.runner import ScriptRunner
from kvstore.node.scripts.worker_cache_sync import SentRows
from kvstore.node.scripts.worker_protocol import ScriptBatchHeader
from kvstore.protocol.keyless_command_checks import KEY_BYTES_MAX
from kvstore.protocol.replies import Argv
from kvstore.store.state.store import KeyValueStore
from kvstore.version import OLDEST_PEER, PROGRAM
from tests.support.states import NOW, write

pytest.importorskip("lupa")

SCRIPT = b"return redis.pcall(unpack(ARGV))"
# These commands return different replies from run to run, so they cannot be compared.
RANDOM_READS = (b"HRANDFIELD", b"SRANDMEMBER", b"ZRANDMEMBER")
KEYS = (b"string", b"hash", b"list", b"set", b"zset", b"stream", b"missing")
ARGS = (*KEYS, b"0", b"1", b"1", b"2", b"-1", b"*", b"1.5", b"LEFT", b"NX", b"EX", b"FIELDS")
SETUP = ("SET string 1", "HSET hash 1 1", "RPUSH list 1 2", "SADD set 1 2", "ZADD zset 1 1")


@dataclass(frozen=True)
class Conditions:
    """The settings that stay the same while one script runs."""

    command: bytes = b"EVALSHA"
    shebang: bytes = b""
    permissions: bytes = b"~* &* +@all"
    rejection: bytes = b""
    level: int = PROGRAM.level
    touches: bytes = b"1"


def run_calls(calls: Sequence[Argv], conditions: Conditions) -> list[Argv]:
    """Run one script for each call, and return the replies, the writes and the call statistics."""
    store = KeyValueStore()
    write(store, b"LEVEL", b"%d" % conditions.level, b"test")
    for command in (*SETUP, "XADD stream 1-1 1 1"):
        write(store, *command.encode().split())
    sent = SentRows(store)
    rows = [*sent.changed_rows(), *sent.unsent_rows({0: ARGS})]
    header = ScriptBatchHeader(
        revision=store.revision,
        clock_offset_ms=0,
        level=conditions.level,
        rejection=conditions.rejection.decode(),
        forgets_scripts=False,
        forgets_rows=b"ALL",
        scripts_count=1,
        rows_count=len(rows),
        unix_us=0,
        time_digit=0,
        wants_argv=True,
        growth_bytes_max=0,
    )
    request = [b"2", b"1 " * len(calls), conditions.permissions, conditions.touches, b"0"]
    scripts = [[conditions.command, b"sha", b"0", *argv] for argv in calls]
    worker = ScriptRunner(lambda query: sent.answer_query(query[0]), lambda _: None, "7.0.0")
    code = [b"sha", conditions.shebang + SCRIPT]
    with patch.object(runner, "SCRIPT_BATCH_S", math.inf):
        return worker.run_batch(NOW, [header.encode(), code, *rows, request, *scripts])[1:]


def some_calls(rng: random.Random) -> list[Argv]:
    """Return a random call of each command that may skip checks. Many have invalid arguments."""
    calls: list[Argv] = []
    for name, command in ELIGIBLE.items():
        if name.upper() not in RANDOM_READS:
            argv = [name, rng.choice(KEYS), *rng.choices(ARGS, k=command.argc_min + 2)]
            if rng.random() < 0.02:
                argv[rng.choice((1, 2))] = b"x" * (KEY_BYTES_MAX + 1)
            calls.append(argv[: command.argc_min + rng.choice((-1, 0, 0, 0, 0, 1, 2))])
    rng.shuffle(calls)
    return calls


@pytest.mark.slow
@pytest.mark.parametrize(
    "conditions",
    [
        Conditions(),
        Conditions(touches=b"0"),
        Conditions(command=b"EVALSHA_RO"),
        Conditions(shebang=b"#!lua flags=no-writes\n"),
        Conditions(rejection=b"OOM no memory"),
        Conditions(rejection=b"OOM no memory", shebang=b"#!lua flags=allow-oom\n"),
        Conditions(permissions=b"~s* %R~hash %W~list +@all -@sortedset"),
        Conditions(level=OLDEST_PEER.level),
    ],
)
def test_skipping_redundant_checks_does_not_change_the_results_of_a_script(
    conditions: Conditions,
) -> None:
    calls = some_calls(random.Random(repr(conditions)))

    found = run_calls(calls, conditions)
    with patch.object(runner, "preadmitted_commands", lambda *_: {}):
        wanted = run_calls(calls, conditions)

    assert len(found[0]) == len(calls)
    assert found == wanted


@pytest.mark.parametrize("permissions", [b"~* &* +@all", b"~s* ~list +@all -@dangerous"])
def test_script_does_not_validate_the_arguments_of_common_commands_twice(
    permissions: bytes,
) -> None:
    commands = ("XADD stream MAXLEN ~ 9 * a 1", "rpoplpush list s2", "SET s3 1 PX 9", "EXISTS s3")
    calls = [command.encode().split() for command in commands]

    with patch.object(runner, "validate_args") as validate_args:
        replies, *_ = run_calls(calls, Conditions(permissions=permissions))

    assert [reply[:1] for reply in replies] == [b"$", b"$", b"+", b":"]
    validate_args.assert_not_called()
