"""Which function does a command that is not about keys.

Their rows are in ``kvstore/commands/server_table.py``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from kvstore.protocol.replies import Argv, Reply
from kvstore.service import (
    acl_commands,
    cluster_commands,
    connection_commands,
    diagnosis_commands,
    discovery,
    feed_commands,
    function_commands,
    handover_commands,
    pubsub_commands,
    script_commands,
    server_commands,
    wait_commands,
)
from kvstore.service.clients import Client

FUNCTIONS: Final[Mapping[str, Callable[[Client, Argv], Reply]]] = {
    **acl_commands.FUNCTIONS,
    **connection_commands.FUNCTIONS,
    **server_commands.FUNCTIONS,
    **wait_commands.FUNCTIONS,
    **diagnosis_commands.FUNCTIONS,
    **cluster_commands.FUNCTIONS,
    **discovery.FUNCTIONS,
    **pubsub_commands.FUNCTIONS,
    **feed_commands.FUNCTIONS,
    **script_commands.FUNCTIONS,
    **function_commands.FUNCTIONS,
    **handover_commands.FUNCTIONS,
}
