"""What a member of version 0.5.0 does not know is not written to its log."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from kvstore.commands.registry import COMMANDS, INTERNAL_TABLE, required_level
from kvstore.protocol.command import Command
from kvstore.version import PROGRAM

LEVEL: Final = 6
KNOWN: Final = {
    line.split()[0]: {*re.findall(r"\b[A-Z]+\b", line)}
    for line in Path(__file__).with_name("level_6.txt").read_text().splitlines()
    if line and line[0] != "#"
}


def new_words(row: Command) -> set[str]:
    """The name of the command, or those of its options that came later."""
    if row.name not in KNOWN:
        return {row.name}
    return {*re.findall(r"\b[A-Z]+\b", row.usage)} - KNOWN[row.name]


def level_of(row: Command, option: str) -> int:
    if row in INTERNAL_TABLE:
        return row.level
    words = [b"1"] * (abs(row.arity) - 2)
    return required_level([row.name.encode(), *words, option.encode()])


def test_write_that_level_6_does_not_know_names_a_higher_level() -> None:
    writes = [row for row in (*COMMANDS.values(), *INTERNAL_TABLE) if "write" in row.flags]
    unknown = [(row, word) for row in writes for word in new_words(row)]

    assert len(writes) > 100
    too_low = [(row.name, word) for row, word in unknown if level_of(row, word) <= LEVEL]
    assert not too_low, f"new writes and their new options need level={PROGRAM.level}"
