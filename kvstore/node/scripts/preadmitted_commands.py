"""The fast path for ``redis.call``: commands that need only a few checks at each call.

Normally ``ScriptRunner._admit`` fully validates each command that a script calls. For many
commands, most of those checks depend only on the command's name, and can be made in advance. This
module lists such commands. A call to one needs checks of only the number of arguments, the length
of the keys, and the ACL.

Rule: the fast path never refuses a call. If one of its checks fails, ``_admit`` runs and produces
the error.
"""

import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache
from typing import Final

from kvstore.protocol.command_spec import CommandSpec
from kvstore.store.commands.dispatch import COMMAND_FUNCTIONS
from kvstore.store.commands.key_stats import NO_TOUCH_COMMANDS
from kvstore.store.commands.registry import SPECS_BY_NAME


@dataclass(frozen=True, slots=True)
class PreadmittedCommand:
    """What the fast path of ``redis.call`` needs to know about a command, computed in advance."""

    spec: CommandSpec
    argc_min: int
    argc_max: int
    key_slice: slice  # selects the keys from argv
    touches: bool  # whether a call updates the keys' LRU/LFU data


PreadmittedCommands = Mapping[bytes, PreadmittedCommand]  # by name, in upper and in lower case


def _is_eligible(spec: CommandSpec) -> bool:
    """Whether scripts may call this command without a full check of its arguments first.

    It must be a command on keys whose implementation rejects invalid arguments by itself.
    """
    return (
        spec.name in COMMAND_FUNCTIONS
        and spec.function_validates
        and spec.first_key == 1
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


@cache  # The cache stays small, because callers pass only a few different sets of predicates.
def preadmitted_commands(*needs_check: Callable[[CommandSpec], bool]) -> PreadmittedCommands:
    """Return the commands that scripts may call without the full checks.

    Each function in ``needs_check`` is a predicate. A command is left out if any of them is true
    for it.
    """
    return {
        name: command
        for name, command in ELIGIBLE.items()
        if not any(applies_to(command.spec) for applies_to in needs_check)
    }
