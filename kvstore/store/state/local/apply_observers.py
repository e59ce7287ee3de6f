"""Observers: the only way in which a node's subsystems learn what the log has changed.

Rule 1: a *write* is one command or a whole transaction. An observer is notified of each of its
commands, and then once of its end. The start of a write is not announced, because an error could
then leave an observer with a start but no end. Reads never reach an observer.

Rule 2: each call of ``apply`` produces an ``AppliedChanges`` record, with keyspace events, script
results and the like. The record goes only to the observers that are *subscribed* at that time.

- An observer subscribes only while it has clients to serve, so that an idle one costs nothing.
- It subscribes before it reads the state or proposes a write, so that it misses no entry.
- An observer whose ``observes_writes`` returns True counts as subscribed.

Rule 3: after a rare event, the record goes to all observers, subscribed or not. Examples are a
snapshot, a new term, and a change to a *system key* (cluster metadata, such as an ACL user). The
hooks for the changed system keys are called first. A record with keyspace events or pub/sub messages
goes to all observers too.

Rule 4: observers are notified in the order in which they were added. When they subscribed does not
matter.

Rule 5: observers belong to the node (``kvstore/store/state/local/local_state.py``), so they survive when
a snapshot replaces the store.

Modified keys are tracked only while some observer wants to be notified of writes.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import pairwise
from typing import ClassVar, NamedTuple

from kvstore.protocol.fast_path import FastPathSets
from kvstore.protocol.replies import Argv, Reply
from kvstore.store.data.engine.dirty_rows import ModifiedKeys
from kvstore.store.data.engine.execution_context import PubSubEvent
from raft.core.entries import Entry

log = logging.getLogger(__name__)


class ScriptResult(NamedTuple):
    """The outcome of a forwarded script request."""

    name: bytes
    replies: Sequence[bytes]
    entry_index: int  # the index of the log entry that carried this result
    has_written: bool = False
    # The Redis commands that the scripts called, for statistics and MONITOR.
    # ``kvstore/node/scripts/call_observer.py`` encodes them.
    calls: bytes = b""


class AppliedChanges:
    """The side effects of applying some log entries, or of installing a snapshot.

    Examples are keyspace events, script results and changes to cluster metadata. The writes
    themselves are reported through ``ApplyObserver.on_command``.
    """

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
        self.is_snapshot = is_snapshot  # after a snapshot, anything may have changed
        # The term of the last applied entry. Terms never decrease along the log. So a proposal from
        # an earlier term is either applied already, or lost for good.
        self.term = 0
        self.is_new_term = False
        self.system_keys: list[bytes] = []  # the names of the system keys that were set or deleted
        # The keyspace events, the published messages and the changes of subscriptions, in the order
        # of the log.
        self.events: list[PubSubEvent] = []
        # The value of notify-keyspace-events while the entries were applied. If it is empty, no
        # keyspace events are collected.
        self.event_classes = ""
        # For each entry, its log index and the position of its first event in ``events``.
        self._entry_starts: list[tuple[int, int]] = []
        # Whether these entries hold forwarded scripts for the primary to run.
        self.has_script_requests = False
        self.script_results: list[ScriptResult] = []

    @property
    def has_rare_news(self) -> bool:
        """Whether something infrequent has happened, such as a snapshot or a new term.

        If so, every ``ApplyObserver`` is notified, even one that has not subscribed.
        """
        return bool(
            self.is_snapshot or self.is_new_term or self.system_keys or self.has_script_requests
        )

    def track(self, entries: Iterable[Entry]) -> Iterator[Entry]:
        """Yield ``entries``, and record where each one's events and messages begin in ``events``.

        The caller must apply each entry before it takes the next.
        """
        for entry in entries:
            self._entry_starts.append((entry.index, len(self.events)))
            yield entry

    def events_by_entry(self) -> Iterator[tuple[int, Sequence[PubSubEvent]]]:
        """Yield each applied entry's log index, with its keyspace events and messages."""
        for (index, start), (_, end) in pairwise([*self._entry_starts, (0, len(self.events))]):
            yield index, self.events[start:end]


class ApplyObserver:
    """Receives the changes that log entries make. A subclass overrides the methods that it needs.

    All methods but ``on_applied`` are called with the store lock held, so they must be quick. They
    may read the store, and see it as the command left it. They may keep references to their
    arguments, except ``touched``, which is reused.
    """

    # True for an observer that replies to the clients whose writes were applied. It is notified
    # last. Blocked clients must be served, and client-side caches invalidated, before a writer gets
    # its reply.
    answers_writes: ClassVar[bool] = False

    def observes_writes(self) -> bool:
        """Return whether to call ``on_sets``, ``on_command`` and ``on_write_end`` from now on.

        The store asks when an observer is added or removed, and after installing a snapshot. It
        also asks right after a SYSTEM command has changed a system key (cluster metadata). So the
        answer can depend on such a key, and change at the same log position on all nodes.
        """
        return False

    def on_sets(self, index: int, sets: FastPathSets, revision: int) -> None:
        """Handle log entry ``index``, which holds only ``SET key value`` commands in database 0.

        ``revision`` is the store's write counter after the last SET. ``on_command`` and
        ``on_write_end`` are not called for these SETs.
        """

    def on_command(
        self, index: int, database: int, argv: Argv, reply: Reply, touched: ModifiedKeys
    ) -> None:
        """Handle a command, possibly an internal one, that changed something in entry ``index``.

        ``touched`` has the modified keys. It is empty for a change to the function libraries.
        """

    def on_write_end(self) -> None:
        """Handle the end of a single write command, or of a whole transaction."""

    def on_state_replaced(self) -> None:
        """Discard all that was derived from earlier notifications, because changes were missed.

        This is called in three cases:

        - A snapshot from another node was installed.
        - A backup was restored. Writes made after the backup are gone, and ``store.revision`` jumps
          ahead.
        - This observer raised an exception.
        """

    def on_applied(self, changes: AppliedChanges) -> None:
        """Handle the changes of the entries that were just applied.

        This is called without the store lock, and before the clients that wrote get their replies.
        """


class SystemKeyHooks:
    """Callbacks for changes to system keys, which hold cluster metadata such as ACL users."""

    def __init__(self) -> None:
        self._hooks: list[tuple[Callable[[], object], tuple[bytes, ...]]] = []

    def add(self, hook: Callable[[], object], *prefixes: bytes) -> None:
        """Call ``hook`` whenever a cluster metadata key with one of these prefixes changes.

        It is also called after a snapshot is installed, because any key may have changed.
        """
        self._hooks.append((hook, prefixes))

    def dispatch(self, changes: AppliedChanges) -> None:
        """Call each hook whose keys have changed. If a snapshot was installed, call all hooks.

        Each is called once, in the order of registration.
        """
        for hook, prefixes in self._hooks:
            if changes.is_snapshot or any(key.startswith(prefixes) for key in changes.system_keys):
                try:
                    hook()
                except Exception:  # a bug in a hook must not keep the node from applying the log
                    log.exception("the hook of a system key failed at an entry of the log")


def notify_observers(
    observers: Iterable[ApplyObserver], notify: Callable[[ApplyObserver], None]
) -> None:
    """Call ``notify`` on each observer. If one raises an exception, log it and reset that observer.

    The exception must not propagate. All nodes would crash at the same log entry, and again after
    each restart.
    """
    for observer in observers:
        try:
            notify(observer)
        except Exception:  # a bug in this observer; reset it, and go on with the others
            log.exception(
                "%s failed at an entry of the log, and starts again", type(observer).__name__
            )
            with suppress(Exception):
                observer.on_state_replaced()
