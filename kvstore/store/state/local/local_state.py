"""``LocalState``: the state that belongs to one node, and is neither replicated nor saved.

Rule: the store holds only replicated state, and refers to the node's ``LocalState`` for the rest.
When a snapshot replaces the store, the new store gets the same ``LocalState``. So the node's
observers and caches need not be copied over one by one, where it would be easy to forget one.

``tests/kvstore/store/state/test_round_trip.py`` fails if a field of the store does not survive a restart.
"""

import math
import threading
from collections.abc import Sequence
from operator import methodcaller
from typing import Any

from kvstore.protocol.fast_path import FastPathSets
from kvstore.protocol.replies import Argv, Reply
from kvstore.store.data.engine.dirty_rows import ModifiedKeys
from kvstore.store.data.engine.local_key_state import LocalKeyState
from kvstore.store.state.local.apply_observers import (
    AppliedChanges,
    ApplyObserver,
    SystemKeyHooks,
    notify_observers,
)
from kvstore.store.state.local.slow_log import SlowLog


class LocalState(LocalKeyState):
    """A node's unreplicated state: its slow log, caches, limits and ``ApplyObserver`` objects."""

    def __init__(self) -> None:
        super().__init__()
        # These two lists are never changed in place. They are replaced, under the store lock.
        self.observers: Sequence[ApplyObserver] = ()
        # Those of ``observers`` that are notified of every write command.
        self.write_observers: Sequence[ApplyObserver] = ()
        self._lock = threading.Lock()  # guards changes to _subscribed and subscribers
        self._subscribed: set[ApplyObserver] = set()
        # The observers whose ``on_applied`` is called after every apply: all ``write_observers``,
        # and those that have asked with ``set_subscribed``. The order is that of ``observers``.
        self.subscribers: Sequence[ApplyObserver] = ()
        self.system_key_hooks = SystemKeyHooks()
        # The keys that the current command has modified. Filled only if there are write observers.
        self.touched = ModifiedKeys()
        # Collects keyspace events, script results and the like while entries are applied. They are
        # passed to the observers afterwards.
        self.changes = AppliedChanges()
        self.event_classes = ""  # the value of notify-keyspace-events
        self.slow_log = SlowLog()
        # The command whose result ``apply_steps`` has just yielded.
        self.applied_command: Argv = ()
        self.entry_bytes = 0  # the size of the log entry that is being applied
        # The size limit for the replies that are stored for retries of ``ONCE BATCH``. It is
        # derived from --max-memory.
        self.kept_replies_bytes_max = math.inf
        # Two caches that save decoding the entries that this node has proposed itself.
        # ``decoded_writes`` maps a payload to the result of ``decode_payload``. ``decoded_sets``
        # maps the RESP bytes of plain SETs to their parsed form.
        self.decoded_writes: dict[bytes, tuple[int, Sequence[tuple[Any, Argv]]]] = {}
        self.decoded_sets: dict[bytes, FastPathSets] = {}

    @property
    def modified_keys(self) -> ModifiedKeys | None:
        """The collector for the keys that a command modifies, or None if nothing needs them."""
        return self.touched if self.write_observers else None

    def set_subscribed(self, observer: ApplyObserver, is_subscribed: bool) -> None:
        """Subscribe or unsubscribe one of ``observers``. Thread-safe, and needs no store lock."""
        with self._lock:
            if is_subscribed != (observer in self._subscribed):
                self._subscribed ^= {observer}
                self._list_subscribers_locked()

    def update_observers(self) -> None:
        """Ask each observer whether it wants to be notified of writes. Needs the store lock."""
        self.write_observers = [each for each in self.observers if each.observes_writes()]
        with self._lock:
            self._list_subscribers_locked()

    def _list_subscribers_locked(self) -> None:
        subscribed = self._subscribed.union(self.write_observers)
        self.subscribers = [each for each in self.observers if each in subscribed]

    def notify_applied(self, changes: AppliedChanges) -> None:
        """Call the hooks for changed system keys, and then the observers' ``on_applied``.

        The caller must not hold the store lock.
        """
        if changes.has_rare_news:
            # Put ACL changes into effect before calling ``on_applied``. Otherwise a client that has
            # just lost its permission could still get a notification.
            self.system_key_hooks.dispatch(changes)
            notify_observers(self.observers, methodcaller("on_applied", changes))
        elif observers := self.observers if changes.events else self.subscribers:
            notify_observers(observers, methodcaller("on_applied", changes))

    def notify_command(self, index: int, database: int, argv: Argv, reply: Reply) -> None:
        """Notify ``write_observers`` that a command was applied, and which keys it modified."""
        touched = self.touched
        notify_observers(
            self.write_observers,
            lambda each: each.on_command(index, database, argv, reply, touched),
        )
        touched.clear()

    def take_changes(self) -> AppliedChanges:
        """Return the ``AppliedChanges`` collected so far, and start collecting into a new one."""
        changes, self.changes = self.changes, AppliedChanges()
        return changes
