"""Which requests are part of a client library's handshake."""

from __future__ import annotations

import pytest

from kvstore.commands.handshake import Treatment, handshake_treatment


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
def test_handshake_requests_are_recognized_by_command_and_subcommand(
    argv: list[bytes], treatment: Treatment
):
    assert handshake_treatment(argv) == treatment
