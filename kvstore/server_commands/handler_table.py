"""Maps the name of each command that does not touch keys to its handler.

Their specs are in ``kvstore/commands/server_command_specs.py``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from kvstore.client_state.client import Client
from kvstore.protocol.replies import Argv, Reply
from kvstore.server_commands import (
    acl_commands,
    admin_commands,
    connection_commands,
    diagnostic_commands,
    discovery_commands,
    follow_commands,
    function_commands,
    memory_commands,
    migration_commands,
    once_commands,
    pubsub_commands,
    script_commands,
    server_commands,
    wait_commands,
)
from kvstore.server_commands.top import command as top_command

FUNCTIONS: Final[Mapping[str, Callable[[Client, Argv], Reply]]] = {
    **acl_commands.FUNCTIONS,
    **connection_commands.FUNCTIONS,
    **server_commands.FUNCTIONS,
    **wait_commands.FUNCTIONS,
    **diagnostic_commands.FUNCTIONS,
    **top_command.FUNCTIONS,
    **memory_commands.FUNCTIONS,
    **admin_commands.FUNCTIONS,
    **discovery_commands.FUNCTIONS,
    **pubsub_commands.FUNCTIONS,
    **follow_commands.FUNCTIONS,
    **script_commands.FUNCTIONS,
    **function_commands.FUNCTIONS,
    **migration_commands.FUNCTIONS,
    **once_commands.FUNCTIONS,
}
