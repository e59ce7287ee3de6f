"""Those who follow the state: each command of the log that has changed a key, in its order.

The feed of changes, the caches of clients and the replicas of other makers are followers. While there
is none, to follow costs nothing.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Protocol

from kvstore.data.engine.dirty_rows import Touched
from kvstore.protocol.fast_path import PlainSets
from kvstore.protocol.replies import Argv, Reply

log = logging.getLogger(__name__)


class Follower(Protocol):
    """Hears what the log does to the keys.

    All methods but ``applied`` are called while the store lock is held, by the thread that applies:
    they have to be quick, and may read the store, which is as the command has left it. What they are
    given may be kept, but for ``touched``, which changes.
    """

    def on_sets(self, index: int, sets: PlainSets, revision: int) -> None:
        """Entry ``index`` has set these keys of database 0. The last of them has this revision."""

    def on_command(
        self, index: int, database: int, argv: Argv, reply: Reply, touched: Touched
    ) -> None:
        """A command in entry ``index`` has changed something. It may be one of the log's own.

        The one that changes the libraries of functions has touched no key.
        """

    def on_transaction(self, *, begins: bool) -> None:
        """The commands between two such calls belong together. Transactions may hold others."""

    def on_other_state(self) -> None:
        """Another state took the place of this one, another life of it begins, or this follower failed.

        The first comes from another node, and entries may have been left out. The second is a backup
        that was restored: revisions go on much later, and what came after the backup is no more. After
        the last, some of what it was told is missing.
        """

    def applied(self, index: int) -> None:
        """The entries up to this one were applied, and the store lock is free again."""


def tell(followers: Iterable[Follower], say: Callable[[Follower], None]) -> None:
    """Let each of them hear something. One that fails begins anew: it must not stop the log.

    Else all nodes would die of the same entry, and again after each restart.
    """
    for follower in followers:
        try:
            say(follower)
        except Exception:  # a bug, which ends what this one knows and nothing else
            log.exception(
                "%s failed at an entry of the log, and starts again", type(follower).__name__
            )
            with suppress(Exception):
                follower.on_other_state()
