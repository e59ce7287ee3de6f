"""Dispatch for commands with subcommands, such as CONFIG, with Redis' error messages."""

from collections.abc import Mapping

from kvstore.node.client_state.client import Client
from kvstore.node.server_commands.registration import SUBCOMMAND_HANDLERS
from kvstore.protocol.arguments import (
    matches_arity,
    unknown_subcommand,
    wrong_arity,
    wrong_subcommand,
)
from kvstore.protocol.replies import Argv, Reply
from kvstore.store.commands.registry import COMMANDS


def check_max_args(argv: Argv, args_max: int) -> None:
    """Raise Redis' error if there are more than ``args_max`` arguments.

    For a command with optional arguments, the arity in the command table checks only the minimum.
    """
    if len(argv) > args_max:
        raise wrong_subcommand(argv)


def run_subcommand(
    command: str, client: Client, argv: Argv, alternatives: Mapping[bytes, str] | None = None
) -> Reply:
    """Run the subcommand in ``argv[1]``. Raises KVError.

    ``alternatives`` says what to use instead of subcommands that only Redis has.
    """
    table = COMMANDS[command].subcommand_table
    name = argv[1].upper()
    if name not in table.arities:
        advice = (alternatives or {}).get(name, f"Try {command} HELP.")
        raise unknown_subcommand(argv, advice)
    if not matches_arity(table.arities[name], argv):
        raise wrong_arity(f"{command}|{name.decode()}")
    if name == b"HELP":
        return table.help_reply(command)
    return SUBCOMMAND_HANDLERS[command][name](client, argv)
