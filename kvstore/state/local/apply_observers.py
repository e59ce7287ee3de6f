"""Observers: the only way in which a node's subsystems learn what the log has changed.

Rule 1: an observer hears of a write's commands, and then once of its end. There is no begin, so
nothing can lack its end, and reads never reach an observer.
Rule 2: after each call of ``apply``, and after a snapshot install, every observer gets one record of
what else has changed (``AppliedChanges``).
Rule 3: observers belong to the node (``kvstore/state/local/local_state.py``), and outlive its store.

While no observer wants to hear of writes, modified keys are not tracked.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import pairwise
from typing import ClassVar, NamedTuple

from kvstore.data.engine.dirty_rows import ModifiedKeys
from kvstore.data.engine.execution_context import KeyspaceEvent
from kvstore.protocol.fast_path import FastPathSets
from kvstore.protocol.replies import Argv, Reply

log = logging.getLogger(__name__)


class ScriptResult(NamedTuple):
    """The outcome of a forwarded script request."""

    name: bytes
    replies: Sequence[bytes]
    entry_index: int  # of its REPLY or ANSWER in the log
    has_written: bool = False
    calls: bytes = b""  # as ``kvstore/scripts/call_observer.py`` encodes them


class AppliedChanges:
    """What one call of ``apply``, or a snapshot install, has changed beside keys."""

    __slots__ = (
        "_entry_starts",
        "events",
        "has_script_requests",
        "is_snapshot",
        "script_results",
        "system_keys",
        "term",
    )

    def __init__(self, *, is_snapshot: bool = False) -> None:
        self.is_snapshot = is_snapshot  # then anything may have changed
        self.term = 0  # of the last applied entry: no entry of an earlier term follows
        self.system_keys: list[bytes] = []  # the names of those that were set or deleted
        self.events: list[KeyspaceEvent] = []  # if the node collects them
        # Each entry's index, and the number of events before its own.
        self._entry_starts: list[tuple[int, int]] = []
        self.has_script_requests = False  # other nodes have forwarded new ones
        self.script_results: list[ScriptResult] = []

    def begin_entry(self, index: int) -> None:
        """Note that the next events belong to this entry."""
        self._entry_starts.append((index, len(self.events)))

    def events_by_entry(self) -> Iterator[tuple[int, Sequence[KeyspaceEvent]]]:
        """Yield each entry's index with its events."""
        for (index, start), (_, end) in pairwise([*self._entry_starts, (0, len(self.events))]):
            yield index, self.events[start:end]


class ApplyObserver:
    """Receives the changes that log entries make. A subclass overrides what it needs.

    All methods but ``on_applied`` are called with the store lock held. They must be quick, and may
    read the store, which is as the command left it. They may keep their arguments, except
    ``touched``, which is reused.
    """

    # Whether ``on_applied`` answers writes. It then comes last: before a writer gets its reply,
    # blocked clients must have been served, and caches invalidated.
    answers_writes: ClassVar[bool] = False

    def observes_writes(self) -> bool:
        """Whether it wants ``on_sets``, ``on_command`` and ``on_write_end`` from now on.

        Asked when observers come or go, after a snapshot install, and after a system key has
        changed. So an answer that depends on a system key changes at one command on all nodes.
        """
        return False

    def on_sets(self, index: int, sets: FastPathSets, revision: int) -> None:
        """Entry ``index`` set these keys of database 0. The last of them has this revision.

        Each is a whole write: no ``on_write_end`` follows.
        """

    def on_command(
        self, index: int, database: int, argv: Argv, reply: Reply, touched: ModifiedKeys
    ) -> None:
        """A command in entry ``index`` changed something. It may be an internal command.

        The one that changes the function libraries touches no key.
        """

    def on_write_end(self) -> None:
        """The commands since the last call, if any, were one atomic write, such as a transaction."""

    def on_state_replaced(self) -> None:
        """The observer must start over: a snapshot was installed, a backup restored, or it failed.

        After a snapshot from another node, entries may have been skipped. After a restore,
        revisions continue much later, and what followed the backup is gone. After a failure, it has
        missed some notifications.
        """

    def on_applied(self, changes: AppliedChanges) -> None:
        """Entries were applied, and the store lock is free again. Their writes are answered next."""


class SystemKeyObserver(ApplyObserver):
    """Calls a function after system keys with certain prefixes have changed, or may have."""

    def __init__(self, call: Callable[[], object], *prefixes: bytes) -> None:
        """Without ``prefixes``, only a snapshot install causes a call."""
        self._call = call
        self._prefixes = prefixes

    def on_applied(self, changes: AppliedChanges) -> None:
        names = changes.system_keys
        if changes.is_snapshot or (names and any(n.startswith(self._prefixes) for n in names)):
            self._call()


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
