"""``Command``: a valid request that carries its spec, its keys and its parsed options.

``parse_command`` (``kvstore/commands/dispatch.py``) makes one when a request arrives. It is still an
argv, so it passes through all code that takes one. A copy or a slice of it is a plain list, and so
is a command that was decoded from the log.

Rule 1: all that it carries follows from the arguments alone, and not from the time, the state or the
cluster level. A node that parses the arguments again must get the same.
Rule 2: nothing changes it or its options. It may be executed twice, as in a dry run or a retry.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from kvstore.protocol.batch_tag import BatchTag
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.keyless_command_checks import SESSION_PREFIX_ARGS
from kvstore.protocol.replies import Argv

_Options = TypeVar("_Options")


class Command(list[bytes]):
    """The arguments of a request that has passed every check that needs no state."""

    __slots__ = ("keys", "options", "spec", "tag")
    spec: CommandSpec  # its row of the command table
    keys: list[bytes]
    options: Any  # the result of ``spec.parse``; for SESSION DO, the Command inside
    tag: BatchTag | None  # set only if it was made from a ``TaggedArgv``


def options_of(argv: Argv, parse: Callable[[Argv], _Options]) -> _Options:
    """A request's options. ``parse`` is its command's parser, which runs unless it has run."""
    options: _Options = argv.options if type(argv) is Command else parse(argv)
    return options


def inner_command(session_do: Argv) -> Argv:
    """The command inside a SESSION DO."""
    return session_do.options if type(session_do) is Command else session_do[SESSION_PREFIX_ARGS:]
