"""The classification of the errors that a node sends."""

import pytest

from kvstore.client.login import Login
from kvstore.client.repl import error_advice
from kvstore.errors import NO_DATA_AT_WITNESS, UNKNOWN_AT_WITNESS, AccessError
from kvstore.node.access.access_control import _NO_PASSWORD_ERROR
from kvstore.node.connections.connection_limit import TOO_MANY_CLIENTS
from kvstore.protocol.error_kinds import ErrorKind, error_kind


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (f"ERR {TOO_MANY_CLIENTS}", ErrorKind.TOO_MANY_CLIENTS),
        (NO_DATA_AT_WITNESS, ErrorKind.WITNESS_HAS_NO_DATA),
        (AccessError(UNKNOWN_AT_WITNESS), ErrorKind.WITNESS_HAS_NO_USERS),
        (_NO_PASSWORD_ERROR, ErrorKind.NODE_HAS_NO_PASSWORD),
        ("NOAUTH this port speaks TLS: use rediss://", ErrorKind.TLS_REQUIRED),
        ("ERR unknown subcommand 'PROXY'. Try HELP ONCE.", ErrorKind.UNKNOWN_SUBCOMMAND),
        ("unknown command 'this port speaks TLS'", ErrorKind.UNKNOWN_COMMAND),
        ("NOPERM User TLS has no permissions to run the 'cluster' command", ErrorKind.OTHER),
        ("EXPIRED says a script", ErrorKind.OTHER),
        (None, ErrorKind.OTHER),
    ],
)
def test_each_error_message_of_a_node_is_classified_correctly(error, kind):
    assert error_kind(error) is kind


def test_user_is_not_advised_to_log_in_when_a_tls_file_is_missing(tmp_path):
    with pytest.raises(AccessError) as caught:
        Login(speaks_tls=True, authority=tmp_path / "missing")._tls_context()

    assert not list(error_advice([b"GET"], caught.value))
