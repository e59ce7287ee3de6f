"""``BatchTag``: a command's unique id, which keeps a retry from executing the command twice.

``kvstore/client_state/batch_session.py`` tags commands, and ``kvstore/state/batch_sessions.py``
checks the tags.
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
# Set if a write follows this command in its batch. On a retry, that write may already have
# happened, and running this command again could give a different reply. So its reply is stored,
# even if the command is a read-only script.
PRECEDES_WRITE: Final = 2
# Set for a blocking command, such as BLPOP. Such a command runs again and again until it finds an
# element. Only the run that pops an element counts as its one execution.
IS_BLOCKING: Final = 4


class TaggedArgv(list[bytes]):
    """A command's arguments together with its BatchTag. Copying the list loses the tag."""

    __slots__ = ("tag",)
    # The tag is None if a retry can safely run the command again. That is so for the EXEC of a
    # read-only transaction, unless a write follows in the same batch.
    tag: BatchTag | None


def tagged(argv: Iterable[bytes], tag: BatchTag | None) -> TaggedArgv:
    """Return a copy of the command, with ``tag`` attached.

    This function is twice as fast as giving ``TaggedArgv`` an ``__init__``.
    """
    command = TaggedArgv(argv)
    command.tag = tag
    return command
