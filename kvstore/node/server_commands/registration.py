"""``@handles`` binds a function to the command or subcommand that it implements.

    @handles("CLIENT GETNAME")
    def _client_getname(client: Client, argv: Argv) -> Reply:

The usage, flags and help text are in ``kvstore/store/commands/server_command_specs.py``, because clients
and the state machine read them too (docs/adr/0031). The tables here change only during imports.
"""

from collections.abc import Callable
from typing import Final

from kvstore.node.client_state.client import Client
from kvstore.protocol.replies import Argv, Reply
from kvstore.store.commands.registry import COMMANDS

Handler = Callable[[Client, Argv], Reply]

COMMAND_HANDLERS: Final[dict[str, Handler]] = {}
SUBCOMMAND_HANDLERS: Final[dict[str, dict[bytes, Handler]]] = {}  # by command, then by subcommand


def handles[HandlerT: Handler](name: str) -> Callable[[HandlerT], HandlerT]:
    """Return a decorator that registers the handler of a command, such as "CONFIG GET"."""
    command, _, rest = name.partition(" ")
    subcommand = rest.encode()
    undeclared = f"declare {name} in kvstore/store/commands/server_command_specs.py"
    assert command in COMMANDS, undeclared

    def register(handler: HandlerT) -> HandlerT:
        if subcommand:
            assert subcommand in COMMANDS[command].subcommand_table.arities, undeclared
            registered = SUBCOMMAND_HANDLERS.setdefault(command, {}).setdefault(subcommand, handler)
        else:
            registered = COMMAND_HANDLERS.setdefault(command, handler)
        assert registered is handler, f"{name} has a handler already"
        return handler

    return register
