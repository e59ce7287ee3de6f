"""Maps the name of each command that does not touch keys to its handler.

Every module that uses ``@handles`` is imported here, which registers its handlers.
"""

from collections.abc import Mapping
from functools import partial
from typing import Final

from kvstore.node.server_commands import (  # noqa: F401
    acl_commands,
    acl_file_commands,
    admin_commands,
    client_commands,
    config_commands,
    connection_commands,
    diagnostic_commands,
    discovery_commands,
    follow_commands,
    function_commands,
    info,
    memory_commands,
    migration_commands,
    once_commands,
    pubsub_commands,
    script_commands,
    server_commands,
    tracking_commands,
    wait_commands,
)
from kvstore.node.server_commands.registration import COMMAND_HANDLERS, SUBCOMMAND_HANDLERS, Handler
from kvstore.node.server_commands.subcommands import run_subcommand

# By default, a command with subcommands just dispatches to them. A handler that is registered for
# the command itself, as for CLUSTER, overrides that default.
FUNCTIONS: Final[Mapping[str, Handler]] = {
    **{name: partial(run_subcommand, name) for name in SUBCOMMAND_HANDLERS},
    **COMMAND_HANDLERS,
}
