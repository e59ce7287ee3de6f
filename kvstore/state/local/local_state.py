"""``LocalState``: what belongs to one node, and is neither replicated nor saved.

Rule: the store holds replicated state only, and refers to the node's ``LocalState`` for the rest. A
store from a snapshot is given the same object, so nothing is copied, and nothing can be forgotten.
``tests/kvstore/state/test_round_trip.py`` fails for a field of the store that is lost by a restart.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from kvstore.data.engine.dirty_rows import ModifiedKeys
from kvstore.data.engine.local_key_state import LocalKeyState
from kvstore.protocol.fast_path import FastPathSets
from kvstore.protocol.replies import Argv, Reply
from kvstore.state.local.apply_observers import AppliedChanges, ApplyObserver, notify_observers
from kvstore.state.local.slow_log import SlowLog


class LocalState(LocalKeyState):
    """A node's observers, slow log, caches and limits."""

    def __init__(self) -> None:
        super().__init__()
        # Both are replaced, under the store lock, when they change.
        self.observers: Sequence[ApplyObserver] = ()
        self.write_observers: Sequence[ApplyObserver] = ()  # those that want to hear of writes
        self.touched = ModifiedKeys()  # by the current command, if there are any of those
        self.changes = AppliedChanges()  # that the observers have yet to get
        self.collects_events = False  # keyspace notifications are on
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
