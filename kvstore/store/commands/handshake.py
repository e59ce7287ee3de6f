"""The commands that client libraries send when they connect, and how a node treats each of them."""

from collections.abc import Mapping
from enum import Flag, auto
from typing import Final

from kvstore.protocol.replies import Argv


class Treatment(Flag):
    """Special rules for commands such as AUTH and HELLO, which clients send while connecting."""

    NONE = 0
    # CLIENT PAUSE does not delay the command, so that an operator can connect and end the pause.
    UNPAUSED = auto()
    # A node that has reached --max-clients still answers the command, on a reserved connection.
    ALLOWED_WHEN_FULL = auto()
    # A handshake command with this flag is skipped if its client has already timed out and
    # disconnected.
    DROPPED_IF_ABANDONED = auto()
    ALL = UNPAUSED | ALLOWED_WHEN_FULL | DROPPED_IF_ABANDONED


# The keys are (command,) or (command, subcommand). A key such as (b"AUTH",) matches AUTH with any
# arguments.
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
    (b"ONCE", b"POSITIONS"): Treatment.DROPPED_IF_ABANDONED,
    (b"ONCE", b"PROBE"): Treatment.DROPPED_IF_ABANDONED,
    (b"ONCE", b"PROXY"): Treatment.DROPPED_IF_ABANDONED,
}


def handshake_treatment(argv: Argv) -> Treatment:
    """Return the rules for a handshake command such as AUTH or HELLO; NONE for other commands.

    The request does not have to be validated first.
    """
    words = tuple(word.upper() for word in argv[:2])
    command = words[:1]
    if command in _HANDSHAKE_COMMANDS:
        return _HANDSHAKE_COMMANDS[command]
    return _HANDSHAKE_COMMANDS.get(words, Treatment.NONE)
