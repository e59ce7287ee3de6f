"""Dispatch for commands with subcommands, such as CONFIG.

Each such command has a table of subcommands, which drives HELP, the arity check and Redis' error
messages.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from kvstore.errors import BadRequestError
from kvstore.protocol.arguments import fits, printable, wrong_arity, wrong_subcommand
from kvstore.protocol.replies import Argv, Reply, SimpleString
from kvstore.service.client import Client


def check_words(argv: Argv, words_max: int) -> None:
    """Raise Redis' error for too many arguments. A negative arity gives only the minimum."""
    if len(argv) > words_max:
        raise wrong_subcommand(argv)


class Subcommand(NamedTuple):
    """A subcommand's spec and handler. ``arity`` includes the command name, as in the command table."""

    usage: str
    arity: int
    summary: str
    function: Callable[[Client, Argv], Reply]


class Subcommands:
    """A command handler that dispatches on the subcommand."""

    def __init__(self, name: str, *rows: Subcommand) -> None:
        self._name = name
        self._rows: Final = {row.usage.split()[0].encode(): row for row in rows}

    @property
    def words(self) -> list[str]:
        return [word.decode() for word in self._rows]

    def __call__(self, client: Client, argv: Argv) -> Reply:
        """Run the subcommand in ``argv[1]``. Raises KVError."""
        word = argv[1].upper()
        row = self._rows.get(word)
        if row is None and word == b"HELP":
            if len(argv) > 2:
                raise wrong_arity(f"{self._name}|{word.decode()}")
            return self._help()
        if row is None:
            raise BadRequestError(
                f"unknown subcommand '{printable(argv[1])}'. Try {self._name} HELP."
            )
        if not fits(row.arity, argv):
            raise wrong_arity(f"{self._name}|{word.decode()}")
        return row.function(client, argv)

    def _help(self) -> Reply:
        texts = [f"{self._name} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"]
        for row in self._rows.values():
            texts += (row.usage, f"    {row.summary}")
        return [SimpleString(text) for text in (*texts, "HELP", "    Prints this help.")]
