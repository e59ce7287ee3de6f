"""Which requests are part of a client library's handshake."""

import pytest

from kvstore.store.commands.handshake import Treatment, handshake_treatment


@pytest.mark.parametrize(
    ("argv", "treatment"),
    [
        ([b"hello"], Treatment.ALL),
        ([b"SELECT", b"1"], Treatment.ALL),
        ([b"client", b"setname", b"me"], Treatment.ALL),
        ([b"COMMAND", b"DOCS"], Treatment.ALLOWED_WHEN_FULL),
        ([b"ONCE", b"HELLO"], Treatment.DROPPED_IF_ABANDONED),
        ([b"CLIENT"], Treatment.NONE),
        ([b"CLIENT", b"KILL"], Treatment.NONE),
        ([b"CLIENT SETNAME"], Treatment.NONE),
        ([b"GET", b"AUTH"], Treatment.NONE),
    ],
)
def test_setup_commands_of_client_libraries_are_recognized_as_part_of_the_handshake(
    argv: list[bytes], treatment: Treatment
):
    assert handshake_treatment(argv) == treatment
