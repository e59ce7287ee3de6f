"""The proxy's lists of commands agree with those of the node."""

import pytest

from kvstore.failover.commands import pack
from kvstore.failover.connection_state import ConnectionState
from kvstore.proxy.pool_rules import STATELESS, KeepReason, find_keep_reason, predict_state
from kvstore.store.commands import registry


def request(line: str) -> tuple[bytes, bytes]:
    words = line.encode().split()
    return words[0].upper(), pack(*words)


def test_clients_can_share_a_connection_for_all_data_commands_except_queue_pops():
    """If this fails for a new command, add the command to ``STATELESS`` in the pool's rules."""
    for name, spec in registry.COMMANDS.items():
        if spec.is_for_store and name not in ("ONCE", "SESSION"):
            reason = find_keep_reason(request(name), may_be_in_transaction=True)
            assert reason is (KeepReason.WORKER if "takes" in spec.flags else None), name


def test_every_command_that_the_proxy_treats_as_stateless_exists_on_the_node():
    assert {name.decode() for name in STATELESS} <= registry.COMMANDS.keys()


@pytest.mark.parametrize("line", ["SELECT", "SELECT x", "HELLO 3 AUTH ann", "CLIENT", "GET k"])
def test_proxy_does_not_remember_a_malformed_select_or_hello_command(line):
    assert predict_state(ConnectionState(0), request(line)) is None


def test_proxy_does_not_remember_a_login_before_the_node_has_accepted_it():
    state = ConnectionState(0)

    predicted = predict_state(state, request("hello 3 auth ann secret"))

    assert predicted.settings == [pack(b"AUTH", b"ann", b"secret"), pack(b"hello", b"3")]
    assert state.settings == []
