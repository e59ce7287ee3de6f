"""What is derived from a command's declaration."""

import os
import re
import sys
from pathlib import Path
from typing import Any

import pytest

from kvstore.manager.manager import SERVER_SCRIPT
from kvstore.node.access.users import new_user, with_rules
from kvstore.protocol.replies import OK, Argv, Reply
from kvstore.store.commands.registry import (
    has_absolute_expiry,
    keys_of,
    lookup,
    only_reads,
    wait_ms,
)
from kvstore.store.data.engine.command_declaration import CommandGroup
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.state.store import KeyValueStore
from tests.support.processes.cluster import STEADY_TIMERS, Cluster
from tests.support.program import ROOT, copy_program, run_program


def nothing(keys: Keyspace, argv: Argv) -> Reply:
    """Does nothing."""
    return None


def to_argv(line: str) -> Argv:
    return line.encode().split()


@pytest.mark.parametrize(
    ("usage", "arity", "request_", "keys"),
    [
        ("X", 1, "X", ""),
        ("X key field", 3, "X a b", "a"),
        ("X source destination member", 4, "X a b c", "a b"),
        ("X key [key ...]", -2, "X a b c", "a b c"),
        ("X key [key ...] timeout", -3, "X a b 1", "a b"),
        ("X key value [key value ...]", -3, "X a 1 b 2", "a b"),
        ("X subcommand [key]", -2, "X GET a", "a"),
        ("X destination numkeys key [key ...] [LIMIT n]", -4, "X a 2 b c LIMIT 1", "a b c"),
        ("X numkeys key value [key value ...] [NX]", -4, "X 2 a 1 b 2 NX", "a b"),
        ("X key <ONE a|TWO a b> [MORE]", -4, "X a ONE 1", "a"),
    ],
)
def test_command_arity_and_key_positions_are_derived_from_the_usage_string(
    usage: str, arity: int, request_: str, keys: str
) -> None:
    commands = CommandGroup("string")

    commands.read(usage, "1.0.0")(nothing)

    ((row, _),) = commands.declared
    assert (row.arity, keys_of(row, to_argv(request_))) == (arity, to_argv(keys))


def test_command_handler_receives_named_args_then_varargs_then_options() -> None:
    commands = CommandGroup("string")

    @commands.read("X key skipped new-key member [member ...]", "1.0.0", len)
    def function(keys: Keyspace, key: bytes, new_key: bytes, rest: Argv, count: int) -> Reply:
        """Return the arguments."""
        return [key, new_key, rest, count]

    ((_, do),) = commands.declared
    assert do(KeyValueStore().keys, to_argv("X a b c d e")) == [b"a", b"c", [b"d", b"e"], 6]


@pytest.mark.parametrize(
    ("usage", "notes", "text"),
    [
        ("X key filed count", "1.0.0", "no word for the parameter 'field'"),
        ("X key [field]", "1.0.0", "in brackets needs a parser"),
        ("X key field count", "1.0.0", "'count' .* is bytes"),
        ("x key", "1.0.0", "in capitals"),
        ("X key", "fast", "begin with a version"),
        ("X key", "1.0.0 fsat", "flag 'fsat'"),
        ("X key", "1.0.0 RW update", "flag '(RW|update)'"),
        ("X key", "1.0.0: RO acess", "'RO acess' of a key"),
        ("X source target", "1.0.0: RO access, RW insert", "Keys are called destination, "),
    ],
)
def test_invalid_command_declaration_is_rejected(usage: str, notes: str, text: str) -> None:
    with pytest.raises(TypeError, match=text):

        @CommandGroup("hash").read(usage, notes)
        def function(keys: Keyspace, key: bytes, field: bytes, count: int) -> Reply:
            """Does nothing."""
            return None


def test_command_handler_without_a_docstring_is_rejected() -> None:
    with pytest.raises(TypeError, match="needs a docstring"):
        CommandGroup("hash").read("X key", "1.0.0")(lambda keys, argv: None)


def test_one_docstring_can_provide_the_help_text_for_several_commands() -> None:
    commands = CommandGroup("string")

    @commands.write("A key", "1.0.0")
    @commands.write("B key", "1.0.0", level=7)
    @commands.read("C key", "1.0.0")
    def function(keys: Keyspace, key: bytes) -> Reply:
        """Does this,
        and that.

        B: The same.
        C: Almost
        the same.

        For readers of the code.
        """
        return None

    assert [(row.name, row.level, row.summary) for row, _ in commands.declared] == [
        ("A", 1, "Does this, and that."),
        ("B", 7, "The same."),
        ("C", 1, "Almost the same."),
    ]


@pytest.mark.parametrize(
    ("line", "keys"),
    [
        ("GEORADIUS a longitude latitude radius M STORE b", "a b"),
        ("GEORADIUS a 1 1 1 M STORE b STOREDIST store", "a store"),
        ("GEORADIUS store 1 1 1 M COUNT store", "store"),
        ("GEORADIUSBYMEMBER a store 1 M STORE b", "a b"),
        ("SORT a LIMIT x store STORE b", "a b"),
        ("SORT store BY store DESC", "store"),
        ("XREADGROUP GROUP streams streams COUNT x STREAMS a b > >", "a b"),
    ],
)
def test_keys_can_be_extracted_from_a_command_with_malformed_arguments(
    line: str, keys: str
) -> None:
    """ACL DRYRUN looks up the keys of a command without validating its arguments."""
    row = lookup(to_argv(line))

    assert keys_of(row, to_argv(line)) == to_argv(keys)
    assert only_reads(row, to_argv(line)) == (len(to_argv(keys)) == 1)


def test_acl_check_denies_a_sort_request_with_a_missing_pattern() -> None:
    user, argv = with_rules(new_user("ann"), [b"+@all", b"~k"]), to_argv("SORT k GET")

    assert user.denial(lookup(argv), argv) is not None


@pytest.mark.parametrize(
    ("line", "ms"),
    [
        *(("BLPOP a b 1.5", 1500), ("BLMPOP 2 1 a LEFT", 2000), ("LPOP a", None)),
        *(("XREAD STREAMS block 0", None), ("XREAD BLOCK 1 BLOCK 7 STREAMS a 0", 7)),
    ],
)
def test_blocking_timeout_is_extracted_from_the_command_arguments(
    line: str, ms: int | None
) -> None:
    assert wait_ms(to_argv(line)) == ms


@pytest.mark.parametrize(
    "line",
    [
        *("SET k exat EX{} 9", "GETEX k px{} 9", "INCREX k EX{} 9", "pexpire{} k 9 NX"),
        *("MSETEX 4 a 1 b 2 c 3 d 4 EX{} 9 NX", "HEXPIRE{} k 9 FIELDS 1 exat"),
        *(
            "HGETEX k EX{} 9 FIELDS 1 f",
            "HSETEX k FIELDS 1 f v PX{} 9",
            "SESSION DO 1 1 1 EXPIRE{} k 9",
        ),
    ],
)
def test_parser_distinguishes_absolute_expiry_times_from_relative_ones(line: str) -> None:
    assert [has_absolute_expiry(to_argv(line.format(at))) for at in ("", "AT")] == [False, True]


@pytest.mark.slow
def test_command_modules_can_be_imported_when_python_strips_docstrings() -> None:
    run_program(
        [sys.executable, "-B", "-OO", "-c", "import kvstore.store.commands.dispatch"],
        ROOT,
        os.environ,
    )


@pytest.mark.cluster
def test_example_command_in_the_contributing_guide_works_end_to_end(tmp_path: Path) -> None:
    guide = (ROOT / "CONTRIBUTING.md").read_text(encoding="utf-8")
    (code,) = re.findall(r"```python\n(@commands.*?)```", guide, re.DOTALL)
    with (copy_program(tmp_path) / "kvstore/store/data/basic_types/hashes.py").open(
        "a", encoding="utf-8"
    ) as file:
        file.write(code)
    script = "return redis.call('HSWAP', KEYS[1], 'a', 'b')"

    with (
        Cluster(*STEADY_TIMERS, server_script=tmp_path / SERVER_SCRIPT.name) as cluster,
        cluster.resp(cluster.secondaries()[0]) as client,
        cluster.resp(cluster.primary()) as feed,
    ):

        def ask(line: str) -> Any:
            return client.ask(*line.split())

        ask("HSET h a 1 b 2")
        feed.ask("FOLLOW", "h")
        assert ask("HSWAP h a b") == 1
        assert "b'h', b'hash'" in str(next(feed.replies()))
        assert [ask("MULTI"), ask("HSWAP h a b"), ask("EXEC")] == [OK, "QUEUED", [1]]
        assert client.ask("EVAL", script, "1", "h") == 1
        assert ask("HGET h a") == b"2"
        assert "Swaps the values" in str(ask("HELP HSWAP")) + str(ask("COMMAND DOCS HSWAP"))
        ask("ACL SETUSER ann on +@hash ~a* %R~h")
        assert ask("ACL DRYRUN ann HSWAP a a b") == OK
        assert "permissions" in str(ask("ACL DRYRUN ann HSWAP h a b"))
        cluster.await_in_sync()
    (tmp_path / "tables.py").write_bytes((ROOT / "docs" / "tables.py").read_bytes())
    show = "import tables; print(tables._commands_tables())"
    assert "`HSWAP key field other` | Swaps" in run_program(
        [sys.executable, "-c", show], tmp_path, os.environ
    )
