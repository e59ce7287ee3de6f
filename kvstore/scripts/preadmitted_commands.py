"""The commands whose admission in a script is decided ahead, by their name alone.

``ScriptRunner._admit`` has all checks of a ``redis.call``. For most commands, most of them have the
same outcome at each call, and the command's function begins with the validation of its arguments
anyway. What remains for each call is the number of arguments, the length of the keys, and the ACL.

Rule: the shortcut only skips checks that would pass. Every refusal comes from ``_admit``.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache
from typing import Final

from kvstore.commands.dispatch import COMMAND_FUNCTIONS
from kvstore.commands.key_stats import NO_TOUCH_COMMANDS
from kvstore.commands.registry import SPECS_BY_NAME
from kvstore.protocol.command_spec import CommandSpec


@dataclass(frozen=True, slots=True)
class PreadmittedCommand:
    """What a call needs of a command's spec, computed once."""

    spec: CommandSpec
    argc_min: int
    argc_max: int
    key_slice: slice  # of argv
    touches: bool  # whether a call counts as key access


PreadmittedCommands = Mapping[bytes, PreadmittedCommand]  # by name, in upper and in lower case


def _is_eligible(spec: CommandSpec) -> bool:
    """Whether a command is on keys, and only its function inspects the arguments."""
    return (
        spec.name in COMMAND_FUNCTIONS
        and spec.function_validates
        and spec.first_key == 1
        and "primary" not in spec.flags
        and not (spec.more_keys or spec.subcommands or spec.wait_ms)
    )


ELIGIBLE: Final[PreadmittedCommands] = {
    name: PreadmittedCommand(
        spec,
        abs(spec.arity),
        spec.arity if spec.arity > 0 else sys.maxsize,
        slice(spec.first_key, spec.last_key + 1 or None, spec.key_step),
        spec.name not in NO_TOUCH_COMMANDS,
    )
    for name, spec in SPECS_BY_NAME.items()
    if _is_eligible(spec)
}


@cache  # There are only a few combinations of conditions.
def preadmitted_commands(*needs_check: Callable[[CommandSpec], bool]) -> PreadmittedCommands:
    """Return the eligible commands for which none of these functions demands a check."""
    return {
        name: command
        for name, command in ELIGIBLE.items()
        if not any(applies_to(command.spec) for applies_to in needs_check)
    }
