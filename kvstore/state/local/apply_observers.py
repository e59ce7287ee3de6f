"""Observers: the only way in which a node's subsystems learn what the log has changed.

Rule 1: an observer hears of a write's commands, and then once of its end. There is no begin, so
nothing can lack its end, and reads never reach an observer.
Rule 2: after each call of ``apply``, the *subscribed* observers get one record of what else has
changed (``AppliedChanges``). An observer subscribes while it has a client, and does so before it reads
the state or proposes: then it misses no entry. One that observes writes is subscribed by that.
Rule 3: a record with rare news goes to all observers, after the hooks of its system keys.
Rule 4: observers are notified in the order in which they were added, whenever they have subscribed.
Rule 5: observers belong to the node (``kvstore/state/local/local_state.py``), and outlive its store.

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
from raft.core.entries import Entry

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
        "event_classes",
        "events",
        "has_script_requests",
        "is_new_term",
        "is_snapshot",
        "script_results",
        "system_keys",
        "term",
    )

    def __init__(self, *, is_snapshot: bool = False) -> None:
        self.is_snapshot = is_snapshot  # then anything may have changed
        self.term = 0  # of the last applied entry: no entry of an earlier term follows
        self.is_new_term = False
        self.system_keys: list[bytes] = []  # the names of those that were set or deleted
        self.events: list[KeyspaceEvent] = []
        self.event_classes = ""  # the setting when the entries were applied; "" collects no events
        # Each entry's index, and the number of events before its own.
        self._entry_starts: list[tuple[int, int]] = []
        self.has_script_requests = False  # other nodes have forwarded new ones
        self.script_results: list[ScriptResult] = []

    @property
    def has_rare_news(self) -> bool:
        """Whether even an observer without clients must hear of it."""
        return bool(
            self.is_snapshot or self.is_new_term or self.system_keys or self.has_script_requests
        )

    def track(self, entries: Iterable[Entry]) -> Iterator[Entry]:
        """Yield the entries to apply, and note which events belong to each."""
        for entry in entries:
            self._entry_starts.append((entry.index, len(self.events)))
            yield entry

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


class SystemKeyHooks:
    """The functions to call when system keys have changed, by the prefixes of their names."""

    def __init__(self) -> None:
        self._hooks: list[tuple[Callable[[], object], tuple[bytes, ...]]] = []

    def add(self, hook: Callable[[], object], *prefixes: bytes) -> None:
        """Call ``hook`` after such a key has changed, and after every snapshot install."""
        self._hooks.append((hook, prefixes))

    def dispatch(self, changes: AppliedChanges) -> None:
        """Call each hook that is concerned once, in the order in which they were added."""
        for hook, prefixes in self._hooks:
            if changes.is_snapshot or any(key.startswith(prefixes) for key in changes.system_keys):
                try:
                    hook()
                except Exception:  # a bug, which must not stop the log: see ``notify_observers``
                    log.exception("the hook of a system key failed at an entry of the log")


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
