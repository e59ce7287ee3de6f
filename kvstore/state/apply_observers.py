"""Observers that are notified, in log order, of each applied command that changed a key.

The change feed, client-side caching and Redis replicas are observers. While there is none, this
costs nothing.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Protocol

from kvstore.data.engine.dirty_rows import ModifiedKeys
from kvstore.protocol.fast_path import FastPathSets
from kvstore.protocol.replies import Argv, Reply

log = logging.getLogger(__name__)


class ApplyObserver(Protocol):
    """Receives the changes that log entries make to keys.

    All methods but ``on_applied`` are called by the applying thread with the store lock held. They
    must be quick, and may read the store, which is as the command left it. They may keep their
    arguments, except ``touched``, which is reused.
    """

    def on_sets(self, index: int, sets: FastPathSets, revision: int) -> None:
        """Entry ``index`` set these keys of database 0. The last of them has this revision."""

    def on_command(
        self, index: int, database: int, argv: Argv, reply: Reply, touched: ModifiedKeys
    ) -> None:
        """A command in entry ``index`` changed something. It may be an internal command.

        The one that changes the function libraries touches no key.
        """

    def on_transaction(self, *, begins: bool) -> None:
        """Marks the beginning or end of a transaction. Transactions may be nested."""

    def on_state_replaced(self) -> None:
        """The observer must start over: a snapshot was installed, a backup restored, or it failed.

        After a snapshot from another node, entries may have been skipped. After a restore,
        revisions continue much later, and what followed the backup is gone. After a failure, it has
        missed some notifications.
        """

    def on_applied(self, index: int) -> None:
        """The entries up to this one were applied, and the store lock is free again."""


def notify_observers(
    observers: Iterable[ApplyObserver], notify: Callable[[ApplyObserver], None]
) -> None:
    """Call ``notify`` on each observer. One that raises is reset: it must not stop the log.

    Else all nodes would die of the same entry, and again after each restart.
    """
    for observer in observers:
        try:
            notify(observer)
        except Exception:  # a bug, which only costs this observer its state
            log.exception(
                "%s failed at an entry of the log, and starts again", type(observer).__name__
            )
            with suppress(Exception):
                observer.on_state_replaced()
