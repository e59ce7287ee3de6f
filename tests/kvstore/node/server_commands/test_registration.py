"""The declared server commands match the registered handlers."""

import pytest

from kvstore.node.execution.executor import _FINAL_COMMANDS
from kvstore.node.execution.multi import TRANSACTION_COMMANDS
from kvstore.node.server_commands.handler_table import FUNCTIONS
from kvstore.node.server_commands.pubsub_commands import SUBSCRIPTION_KINDS
from kvstore.node.server_commands.registration import SUBCOMMAND_HANDLERS, handles
from kvstore.store.commands import registry, server_command_specs

# These subcommands have no server handler, because the store or the batch session runs them.
WITHOUT_HANDLER = {"MEMORY": {b"USAGE"}, "ONCE": {b"ACK", b"NACK", b"BATCH", b"RESUME"}}


def test_every_declared_server_command_has_a_handler():
    local = {spec.name for spec in server_command_specs.TABLE if not spec.is_for_store}

    assert local - FUNCTIONS.keys() == {
        *TRANSACTION_COMMANDS,
        *SUBSCRIPTION_KINDS,
        *_FINAL_COMMANDS,
    }


def test_every_declared_subcommand_has_a_handler():
    for command, handlers in SUBCOMMAND_HANDLERS.items():
        declared = registry.COMMANDS[command].subcommand_table.arities.keys() - {b"HELP"}

        assert declared - handlers.keys() == WITHOUT_HANDLER.get(command, set()), command


@pytest.mark.parametrize(
    ("name", "says"),
    [
        ("PONG", "declare PONG"),
        ("CONFIG PUT", "declare CONFIG PUT"),
        ("CLUSTER MEET", "declare CLUSTER MEET"),
        ("PING", "has a handler already"),
        ("CONFIG GET", "has a handler already"),
    ],
)
def test_handler_cannot_be_registered_twice_or_for_an_unknown_command(name: str, says: str):
    with pytest.raises(AssertionError, match=says):
        handles(name)(lambda client, argv: None)
