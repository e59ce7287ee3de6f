"""``--host *`` listens on IPv4 and IPv6, and IPv4 clients keep their addresses."""

import socket

import pytest

from kvstore.node.client_state.client_socket import ClientSocket
from kvstore.node.connections.connection_limit import accept_client
from kvstore.settings.parsing import parse_settings
from raft.transport.sockets import listen


@pytest.mark.parametrize(("has_ipv6", "host"), [(True, "::"), (False, "0.0.0.0")])
def test_node_bound_to_all_addresses_also_uses_ipv6_if_available(monkeypatch, has_ipv6, host):
    monkeypatch.setattr(socket, "has_dualstack_ipv6", lambda: has_ipv6)

    settings = parse_settings(["--host=*", "--join=127.0.0.1:6379,127.0.0.1:6380"], {})

    assert (settings.host, settings.advertise_host) == (host, "127.0.0.1")


def test_later_host_flag_overrides_an_earlier_asterisk():
    flags = ["--host=*", "--host=0.0.0.0", "--advertise-host=kv"]

    assert parse_settings(flags, {}).host == "0.0.0.0"


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this machine has no IPv6")
def test_ipv4_client_of_a_dual_stack_socket_keeps_its_plain_ipv4_address():
    with listen("::ffff:127.0.0.1", 0) as listening:
        port = listening.getsockname()[1]
        with socket.create_connection(("127.0.0.1", port)) as client:
            sock, address = accept_client(listening)
            with sock:
                seen = ClientSocket(sock, "", None)

                assert address == client.getsockname()
                assert seen.local_address == f"127.0.0.1:{port}"
                assert not seen.is_untrusted_remote
