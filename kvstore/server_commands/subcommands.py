"""Dispatch for commands with subcommands, such as CONFIG.

Each such command has a table of subcommands, which drives HELP, the arity check and Redis' error
messages.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Generic, NamedTuple, TypeVar

from kvstore.errors import BadRequestError
from kvstore.protocol.arguments import matches_arity, printable, wrong_arity, wrong_subcommand
from kvstore.protocol.replies import Argv, Reply, SimpleString

CallerT = TypeVar("CallerT")  # usually a ``Client``


def check_max_args(argv: Argv, args_max: int) -> None:
    """Raise Redis' error for too many arguments. A negative arity gives only the minimum."""
    if len(argv) > args_max:
        raise wrong_subcommand(argv)


class Subcommand(NamedTuple, Generic[CallerT]):
    """A subcommand's spec and handler. ``arity`` includes the command name, as in the command table."""

    usage: str
    arity: int
    summary: str
    function: Callable[[CallerT, Argv], Reply]


class SubcommandTable(Generic[CallerT]):
    """A command handler that dispatches on the subcommand."""

    def __init__(
        self,
        name: str,
        *subcommands: Subcommand[CallerT],
        alternatives: Mapping[bytes, str] | None = None,
    ) -> None:
        """``alternatives`` says what to use instead of subcommands that only Redis has."""
        self._name = name
        self._alternatives = alternatives or {}
        self._subcommands = {
            subcommand.usage.split()[0].encode(): subcommand for subcommand in subcommands
        }

    @property
    def names(self) -> list[str]:
        return [name.decode() for name in self._subcommands]

    def __call__(self, client: CallerT, argv: Argv) -> Reply:
        """Run the subcommand in ``argv[1]``. Raises KVError."""
        name = argv[1].upper()
        subcommand = self._subcommands.get(name)
        if subcommand is None and name == b"HELP":
            if len(argv) > 2:
                raise wrong_arity(f"{self._name}|{name.decode()}")
            return self._help()
        if subcommand is None:
            advice = self._alternatives.get(name, f"Try {self._name} HELP.")
            raise BadRequestError(f"unknown subcommand '{printable(argv[1])}'. {advice}")
        if not matches_arity(subcommand.arity, argv):
            raise wrong_arity(f"{self._name}|{name.decode()}")
        return subcommand.function(client, argv)

    def _help(self) -> Reply:
        texts = [f"{self._name} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"]
        for subcommand in self._subcommands.values():
            texts += (subcommand.usage, f"    {subcommand.summary}")
        return [SimpleString(text) for text in (*texts, "HELP", "    Prints this help.")]
