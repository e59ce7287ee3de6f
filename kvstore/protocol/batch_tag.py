"""``BatchTag``, and the received command that carries one.

``kvstore/client_state/batch_session.py`` tags commands, and ``kvstore/state/batch_sessions.py`` checks
the tags.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple


class BatchTag(NamedTuple):
    """A command's place in a batch session."""

    session: int
    batch: int
    attempt: int
    position: int
    flags: int


# The flags of a BatchTag. Its reply is kept in RESP3;
IS_RESP3: Final = 1
# a write follows it in its batch, so a script's reply is kept even if the script only reads;
PRECEDES_WRITE: Final = 2
# it is tried for a blocked client, and does not count as executed unless it gets an element.
IS_BLOCKING: Final = 4


class TaggedArgv(list[bytes]):
    """A command of a batch, with its tag. A plain copy of it has none."""

    __slots__ = ("tag",)
    tag: BatchTag | None  # None for the EXEC of a transaction that need not be recorded


def tagged(argv: Iterable[bytes], tag: BatchTag | None) -> TaggedArgv:
    """A copy of the command with this tag. An ``__init__`` would take twice as long."""
    command = TaggedArgv(argv)
    command.tag = tag
    return command
