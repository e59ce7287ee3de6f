"""A new write command or option requires a higher feature level, so old nodes never get it."""

import re
from pathlib import Path

import pytest

from kvstore.protocol.command_spec import CommandSpec
from kvstore.store.commands.registry import COMMANDS, INTERNAL_TABLE, required_cluster_level
from tests.raft.support.released import RELEASED
from tests.support.processes.older_server import PEERS
from tests.support.usages import requests


def known_at(level: int) -> dict[str, set[str]]:
    """Return the write commands that a released feature level has, each with its options."""
    lines = Path(__file__).with_name(f"level_{level}.txt").read_text().splitlines()
    return {line.split()[0]: options_in(line) for line in lines if line and line[0] != "#"}


def options_in(usage: str) -> set[str]:
    return {*re.findall(r"\b[A-Z]+\b", usage)}


def level_of(command: CommandSpec, option: str) -> int:
    """Return the lowest feature level that allows a request with this command name or option."""
    if command in INTERNAL_TABLE:
        return command.level
    with_option = [argv for argv in requests(command.usage) if option in argv]
    return min(required_cluster_level([*map(str.encode, argv)]) for argv in with_option)


@pytest.mark.parametrize("level", sorted({RELEASED[version].level for version in PEERS}))
def test_new_write_commands_are_marked_as_unsupported_by_each_released_level(level: int) -> None:
    known = known_at(level)
    writes = [each for each in (*COMMANDS.values(), *INTERNAL_TABLE) if "write" in each.flags]
    unknown = [
        (each, option)
        for each in writes
        for option in (
            options_in(each.usage) - known[each.name] if each.name in known else [each.name]
        )
    ]

    assert len(writes) > 100
    too_low = [(each.name, option) for each, option in unknown if level_of(each, option) <= level]
    assert not too_low, f"new writes and their new options need a level above {level}"
