"""``BatchTag``: a command's unique id, which keeps a retry from executing the command twice.

``kvstore/node/client_state/batch_session.py`` tags commands, and ``kvstore/store/state/batch_sessions.py``
checks the tags.
"""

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


# The bits of ``BatchTag.flags`` follow.
#
# Set if the client uses RESP3. The reply that is cached for a retry is then in RESP3 too.
IS_RESP3: Final = 1
# Set if a write follows this command in the same batch. This command's reply is then cached, even
# if the command is a read-only script. If a retry ran the command again, it could see the effect of
# that later write.
PRECEDES_WRITE: Final = 2
# Set for a blocking command, such as BLPOP. Such a command is run repeatedly until it finds an
# element. A run that finds nothing is not recorded as executed, so it does not stop the next run as
# a duplicate.
IS_BLOCKING: Final = 4


class TaggedArgv(list[bytes]):
    """A command's arguments, plus the id (``tag``) that lets a node recognize a retry.

    Copying the list loses the tag.
    """

    __slots__ = ("tag",)
    # The command's unique id. It is None for the EXEC of a read-only transaction, if no write
    # follows in the same batch. A retry can safely run such a transaction again.
    tag: BatchTag | None


def tagged(argv: Iterable[bytes], tag: BatchTag | None) -> TaggedArgv:
    """Return a copy of the command, with ``tag`` attached.

    A plain function does this twice as fast as a constructor would.
    """
    command = TaggedArgv(argv)
    command.tag = tag
    return command
