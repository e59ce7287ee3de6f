"""``Command``: a valid request that carries its spec, its keys and its parsed options.

``parse_command`` (``kvstore/store/commands/dispatch.py``) makes a Command when a request arrives. It is a
list of arguments, so any code that takes an argv accepts it. A copy or a slice of it is a plain
list, and so is a command that was decoded from the log.

Rule 1: its attributes depend only on the arguments, not on the time, the state or the cluster
level. Another node that parses the same arguments must get the same result.

Rule 2: a Command and its options are never modified, because it may be executed twice, as in a dry
run or a retry.
"""

from collections.abc import Callable
from typing import Any

from kvstore.protocol.batch_tag import BatchTag
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.keyless_command_checks import SESSION_PREFIX_ARGS
from kvstore.protocol.replies import Argv


class Command(list[bytes]):
    """A command's arguments, after validation. Checks that depend on the data come later."""

    __slots__ = ("keys", "options", "spec", "tag")
    spec: CommandSpec  # the command's entry in the command table
    keys: list[bytes]
    # The parsed options, as returned by ``spec.parse``. For ``SESSION DO``, which wraps another
    # command, this attribute holds the wrapped ``Command``.
    options: Any
    # The command's id for safe retries. The attribute is set only for a command in an ``ONCE
    # BATCH``.
    tag: BatchTag | None


def options_of[OptionsT](argv: Argv, parse: Callable[[Argv], OptionsT]) -> OptionsT:
    """Return a request's parsed options. Calls ``parse`` unless ``argv`` is already parsed."""
    options: OptionsT = argv.options if type(argv) is Command else parse(argv)
    return options


def inner_command(session_do: Argv) -> Argv:
    """Return the command that a ``SESSION DO`` request wraps to make it safe to retry."""
    return session_do.options if type(session_do) is Command else session_do[SESSION_PREFIX_ARGS:]
