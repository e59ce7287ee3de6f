"""The commands that client libraries send when they connect, and how a node treats each of them."""

from __future__ import annotations

from collections.abc import Mapping
from enum import Flag, auto
from typing import Final

from kvstore.protocol.replies import Argv


class Treatment(Flag):
    """The exceptions that a node makes for a command because it is part of a handshake."""

    NONE = 0
    # CLIENT PAUSE does not hold it, so that an operator can connect and end the pause.
    UNPAUSED = auto()
    # A node that is at --max-clients answers it on a reserved connection.
    ALLOWED_WHEN_FULL = auto()
    # It is not executed if its client has timed out and left.
    DROPPED_IF_ABANDONED = auto()
    ALL = UNPAUSED | ALLOWED_WHEN_FULL | DROPPED_IF_ABANDONED


# A command without a subcommand matches whatever arguments follow it.
_HANDSHAKE_COMMANDS: Final[Mapping[tuple[bytes, ...], Treatment]] = {
    (b"AUTH",): Treatment.ALL,
    (b"HELLO",): Treatment.ALL,
    (b"SELECT",): Treatment.ALL,
    (b"CLIENT", b"SETINFO"): Treatment.ALL,
    (b"CLIENT", b"SETNAME"): Treatment.ALL,
    (b"CLIENT", b"MAINT_NOTIFICATIONS"): Treatment.ALL,
    (b"CLIENT", b"ID"): Treatment.ALLOWED_WHEN_FULL,
    (b"COMMAND",): Treatment.ALLOWED_WHEN_FULL,
    (b"QUIT",): Treatment.ALLOWED_WHEN_FULL,
    (b"READONLY",): Treatment.DROPPED_IF_ABANDONED,
    (b"ONCE", b"FROM"): Treatment.DROPPED_IF_ABANDONED,
    (b"ONCE", b"HELLO"): Treatment.DROPPED_IF_ABANDONED,
    (b"ONCE", b"ID"): Treatment.DROPPED_IF_ABANDONED,
    (b"ONCE", b"NODES"): Treatment.DROPPED_IF_ABANDONED,
    (b"ONCE", b"PROBE"): Treatment.DROPPED_IF_ABANDONED,
    (b"ONCE", b"PROXY"): Treatment.DROPPED_IF_ABANDONED,
}


def handshake_treatment(argv: Argv) -> Treatment:
    """The treatment of a request, which need not be valid. NONE if it is no part of a handshake."""
    words = tuple(word.upper() for word in argv[:2])
    command = words[:1]
    if command in _HANDSHAKE_COMMANDS:
        return _HANDSHAKE_COMMANDS[command]
    return _HANDSHAKE_COMMANDS.get(words, Treatment.NONE)
