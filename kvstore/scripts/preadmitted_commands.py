"""The commands whose admission in a script is decided ahead, by their name alone.

``ScriptRunner._admit`` has all checks of a ``redis.call``. For most commands, most of them have the
same outcome at each call, and the command's function begins with the validation of its arguments
anyway. What remains for each call is the number of arguments, the length of the keys, and the ACL.

Rule: these tables only skip checks that would pass. Every refusal comes from ``_admit``.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from dataclasses import dataclass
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
    """Whether scripts may call a command on keys, and only its function inspects the arguments."""
    return (
        spec.name in COMMAND_FUNCTIONS
        and spec.function_validates
        and spec.first_key == 1
        and spec.flags.isdisjoint({"noscript", "primary"})
        and not (spec.more_keys or spec.subcommands or spec.wait_ms)
    )


# For a script that may write, while writes are not rejected.
READS_AND_WRITES: Final[PreadmittedCommands] = {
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
READS: Final[PreadmittedCommands] = {
    name: command for name, command in READS_AND_WRITES.items() if "write" not in command.spec.flags
}
