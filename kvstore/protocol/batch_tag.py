"""``BatchTag``, and the received command that carries one.

``kvstore/client_state/batch_session.py`` tags commands, and ``kvstore/state/batch_sessions.py`` checks
the tags.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple


class BatchTag(NamedTuple):
    """Identifies a command within a batch session, so that a retry does not execute it twice."""

    session: int
    batch: int
    attempt: int
    position: int
    flags: int


# The flags of a BatchTag follow. IS_RESP3: the command's reply is kept in RESP3, not RESP2.
IS_RESP3: Final = 1
# A write follows the command in its batch. A script's reply is then kept even if it only reads.
PRECEDES_WRITE: Final = 2
# The command is a blocking one. It counts as executed only once it has got an element.
IS_BLOCKING: Final = 4


class TaggedArgv(list[bytes]):
    """A command's arguments together with its BatchTag. Copying the list loses the tag."""

    __slots__ = ("tag",)
    tag: BatchTag | None  # None for an EXEC whose result the session need not record


def tagged(argv: Iterable[bytes], tag: BatchTag | None) -> TaggedArgv:
    """Return a copy of the command with this tag. This is twice as fast as an ``__init__``."""
    command = TaggedArgv(argv)
    command.tag = tag
    return command
