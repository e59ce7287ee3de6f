"""``BatchTag``, and the received command that carries one.

``kvstore/client_state/batch_session.py`` tags commands, and ``kvstore/state/batch_sessions.py`` checks
the tags.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple


class BatchTag(NamedTuple):
    """Identifies a command of a client, so that a retry does not execute it twice.

    In a *batch session*, a client sends its commands in numbered batches. ``attempt`` counts the
    retries of a batch, and ``position`` is the command's index within the batch.
    """

    session: int
    batch: int
    attempt: int
    position: int
    flags: int


# The flags of a BatchTag follow. IS_RESP3: the command's reply is kept in RESP3, not RESP2.
IS_RESP3: Final = 1
# A later command in the same batch is a write. A retry that ran this command again would see that
# write, so this command's reply is stored for the retry, even if it is a read-only script.
PRECEDES_WRITE: Final = 2
# The command is a blocking one, such as BLPOP. It is recorded as executed only once it has popped
# an element, so it can be tried again until then.
IS_BLOCKING: Final = 4


class TaggedArgv(list[bytes]):
    """A command's arguments together with its BatchTag. Copying the list loses the tag."""

    __slots__ = ("tag",)
    # None for an EXEC that only reads and has no write after it in its batch. A retry can simply
    # run such a transaction again.
    tag: BatchTag | None


def tagged(argv: Iterable[bytes], tag: BatchTag | None) -> TaggedArgv:
    """Return a copy of the command with this tag. This is twice as fast as an ``__init__``."""
    command = TaggedArgv(argv)
    command.tag = tag
    return command
