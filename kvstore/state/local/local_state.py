"""``LocalState``: what belongs to one node, and is neither replicated nor saved.

Rule: the store holds replicated state only, and refers to the node's ``LocalState`` for the rest. A
store from a snapshot is given the same object, so nothing is copied, and nothing can be forgotten.
``tests/kvstore/state/test_round_trip.py`` fails for a field of the store that is lost by a restart.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Sequence
from operator import methodcaller
from typing import Any

from kvstore.data.engine.dirty_rows import ModifiedKeys
from kvstore.data.engine.local_key_state import LocalKeyState
from kvstore.protocol.fast_path import FastPathSets
from kvstore.protocol.replies import Argv, Reply
from kvstore.state.local.apply_observers import (
    AppliedChanges,
    ApplyObserver,
    SystemKeyHooks,
    notify_observers,
)
from kvstore.state.local.slow_log import SlowLog


class LocalState(LocalKeyState):
    """A node's observers, slow log, caches and limits."""

    def __init__(self) -> None:
        super().__init__()
        # Both are replaced, under the store lock, when they change.
        self.observers: Sequence[ApplyObserver] = ()
        self.write_observers: Sequence[ApplyObserver] = ()  # those that want to hear of writes
        self._lock = threading.Lock()  # held to change the next two
        self._subscribed: set[ApplyObserver] = set()
        self.subscribers: Sequence[ApplyObserver] = ()  # with the write observers, and in order
        self.system_key_hooks = SystemKeyHooks()
        self.touched = ModifiedKeys()  # by the current command, if there are any of those
        self.changes = AppliedChanges()  # that the observers have yet to get
        self.event_classes = ""  # of the keyspace notifications that are on
        self.slow_log = SlowLog()
        self.applied_command: Argv = ()  # whose result ``apply_steps`` has just yielded
        self.kept_replies_bytes_max = math.inf  # of batch sessions, under --max-memory
        # Entries that this node has proposed, in decoded form: the results of ``decode_payload``
        # by the payload, and those of ``decode_set_commands`` by the bytes of the SETs.
        self.decoded_writes: dict[bytes, tuple[int, Sequence[tuple[Any, Argv]]]] = {}
        self.decoded_sets: dict[bytes, FastPathSets] = {}

    @property
    def modified_keys(self) -> ModifiedKeys | None:
        """Where the databases record the keys that they modify; None if no observer needs that."""
        return self.touched if self.write_observers else None

    def set_subscribed(self, observer: ApplyObserver, is_subscribed: bool) -> None:
        """Begin or end an added observer's subscription. Any thread; needs no store lock."""
        with self._lock:
            if is_subscribed != (observer in self._subscribed):
                self._subscribed ^= {observer}
                self._list_subscribers_locked()

    def update_observers(self) -> None:
        """Ask the observers which of them want to hear of writes now. Needs the store lock."""
        self.write_observers = [each for each in self.observers if each.observes_writes()]
        with self._lock:
            self._list_subscribers_locked()

    def _list_subscribers_locked(self) -> None:
        subscribed = self._subscribed.union(self.write_observers)
        self.subscribers = [each for each in self.observers if each in subscribed]

    def notify_applied(self, changes: AppliedChanges) -> None:
        """Give a record of changes to those whom it concerns. The store lock must be free."""
        if changes.has_rare_news:
            # The hooks come first: whoever has lost a permission must get nothing from an observer.
            self.system_key_hooks.dispatch(changes)
            notify_observers(self.observers, methodcaller("on_applied", changes))
        elif self.subscribers:
            notify_observers(self.subscribers, methodcaller("on_applied", changes))

    def notify_command(self, index: int, database: int, argv: Argv, reply: Reply) -> None:
        """Tell the observers of a command in entry ``index``, and of the keys that it has touched."""
        touched = self.touched
        notify_observers(
            self.write_observers,
            lambda each: each.on_command(index, database, argv, reply, touched),
        )
        touched.clear()

    def take_changes(self) -> AppliedChanges:
        """Return the record of changes, and begin a new one."""
        changes, self.changes = self.changes, AppliedChanges()
        return changes
