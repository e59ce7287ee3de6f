"""Tracks the keys of database 0 that change during a migration.

A node starts tracking when the migration tool first asks it for changed keys. The tool asks every
node, so no change is lost if one node dies. A node stops tracking by itself once the tool stops
asking.
"""

from collections import OrderedDict
from collections.abc import Iterable
from itertools import chain
from typing import Final, NamedTuple

from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.protocol.fast_path import FastPathSets
from kvstore.protocol.replies import Argv, Reply
from kvstore.store.data.engine.dirty_rows import ModifiedKeys
from kvstore.store.state.local.apply_observers import AppliedChanges, ApplyObserver

# A node stops recording changed keys if the migration tool has not asked for them for this long.
IDLE_TIMEOUT_S: Final = 60.0
NAMES_MAX: Final = 1_000_000  # the most keys to track, which takes about 200 MB
# Listing every key of a large FLUSHDB, FLUSHALL or SWAPDB as changed would stall the node. Above
# this many keys, the node discards its list of changes instead. The migration tool then has to
# compare all keys again.
EMPTIED_NAMES_MAX: Final = 50_000


class KeyChanges(NamedTuple):
    """The keys that changed after revision ``since``, up to and including ``revision``.

    A revision is a value of the store's write counter. Changes up to ``since`` are unknown.
    """

    since: int
    revision: int
    keys: list[bytes]


class ChangedKeys(ApplyObserver):
    """Records which keys change, as long as the migration tool keeps asking for that list."""

    def __init__(self, machine: StoreMachine) -> None:
        self._machine = machine
        # The store lock guards the fields below.
        self._is_tracking = False
        self._last_poll_s = 0.0
        self._since = 0  # all changes after this revision are recorded
        self._revisions = OrderedDict[bytes, int]()  # each key's last change, oldest first
        machine.add_observer(self)

    def changed_after(self, revision: int) -> KeyChanges:
        """Return the keys changed or deleted after this revision."""
        self._last_poll_s = self._machine.clock.now_s()
        with self._machine.lock:
            store = self._machine.store
            if not self._is_tracking:
                self._set_tracking(is_tracking=True)
            keys = []
            for key, changed in reversed(self._revisions.items()):
                if changed <= revision:
                    break
                keys.append(key)
            return KeyChanges(max(revision, self._since), store.revision, keys)

    def _set_tracking(self, *, is_tracking: bool) -> None:
        self._is_tracking = is_tracking
        self._reset()
        self._machine.store.update_observers()

    def _reset(self) -> None:
        self._since = self._machine.store.revision
        self._revisions.clear()

    def _record(self, keys: Iterable[bytes], revision: int) -> None:
        revisions = self._revisions
        for key in keys:
            revisions[key] = revision
            revisions.move_to_end(key)
        # Drop the oldest changes, which the migration tool has normally fetched long ago.
        # ``_since`` is sent to that tool, so it can see whether it has missed any.
        while len(revisions) > NAMES_MAX:
            _, self._since = revisions.popitem(last=False)

    # ---- ``ApplyObserver`` ----

    def observes_writes(self) -> bool:
        return self._is_tracking

    def on_sets(self, index: int, sets: FastPathSets, revision: int) -> None:
        self._record(sets.keys, revision)

    def on_command(
        self, index: int, database: int, argv: Argv, reply: Reply, touched: ModifiedKeys
    ) -> None:
        revision = self._machine.store.revision
        self._record((key for number, key in touched.keys if number == 0), revision)
        if 0 not in touched.emptied:
            return
        if sum(map(len, touched.emptied.values())) > EMPTIED_NAMES_MAX:
            self._reset()
        # Database 0, the only one that is migrated, was flushed or swapped. ``touched.emptied``
        # lists the keys that each affected database had before the command. Record all of them as
        # changed, because after SWAPDB the other database's keys are in database 0.
        else:
            self._record(chain.from_iterable(touched.emptied.values()), revision)

    def on_state_replaced(self) -> None:
        self._reset()

    def on_applied(self, changes: AppliedChanges) -> None:
        if self._is_tracking and not self._is_polled():
            with self._machine.lock:
                if not self._is_polled():  # check again under the lock
                    self._set_tracking(is_tracking=False)

    def _is_polled(self) -> bool:
        return self._machine.clock.now_s() - self._last_poll_s <= IDLE_TIMEOUT_S
