"""Tracks the keys of database 0 that change during a migration.

The migration tool polls for them, and each node that it asks starts tracking. So if one node dies,
another has the changes too. No cleanup is needed: a node that is no longer polled stops tracking.
"""

from __future__ import annotations

import time
from collections import OrderedDict
from collections.abc import Iterable
from itertools import chain
from typing import Final, NamedTuple

from kvstore.data.engine.dirty_rows import Touched
from kvstore.protocol.fast_path import PlainSets
from kvstore.protocol.replies import Argv, Reply
from kvstore.state.state_machine import StoreMachine

SILENCE_S: Final = 60.0  # without a poll, until tracking stops
NAMES_MAX: Final = 1_000_000  # some 200 MB


class Changed(NamedTuple):
    """The keys changed after ``since``, up to ``revision``. Earlier changes are unknown."""

    since: int
    revision: int
    keys: list[bytes]


class ChangedKeys:
    """An ``ApplyObserver`` that records changed keys while a migration polls for them."""

    def __init__(self, machine: StoreMachine) -> None:
        self._machine = machine
        # The store lock guards the fields below.
        self._asked_s = 0.0
        self._since = 0  # the revision after which all changes are here
        self._revisions = OrderedDict[bytes, int]()  # each key's last change, oldest first

    def after(self, revision: int) -> Changed:
        """Return the keys changed or deleted after this revision."""
        self._asked_s = time.monotonic()
        with self._machine.lock:
            store = self._machine.store
            if self not in store.followers:
                store.add_follower(self)
                self._forget()
            keys = []
            for key, changed in reversed(self._revisions.items()):
                if changed <= revision:
                    break
                keys.append(key)
            return Changed(max(revision, self._since), store.revision, keys)

    def _forget(self) -> None:
        self._since = self._machine.store.revision
        self._revisions.clear()

    def _note(self, keys: Iterable[bytes], revision: int) -> None:
        revisions = self._revisions
        for key in keys:
            revisions[key] = revision
            revisions.move_to_end(key)
        while len(revisions) > NAMES_MAX:  # drop the oldest, which were reported long ago
            _, self._since = revisions.popitem(last=False)

    # ---- ``ApplyObserver`` ----

    def on_sets(self, index: int, sets: PlainSets, revision: int) -> None:
        self._note(sets.keys, revision)

    def on_command(
        self, index: int, database: int, argv: Argv, reply: Reply, touched: Touched
    ) -> None:
        revision = self._machine.store.revision
        self._note((key for number, key in touched.keys if number == 0), revision)
        if 0 in touched.emptied:  # it may now have another database's keys
            self._note(chain.from_iterable(touched.emptied.values()), revision)

    def on_transaction(self, *, begins: bool) -> None:
        pass

    def on_other_state(self) -> None:
        self._forget()

    def applied(self, index: int) -> None:
        if not self._is_asked():
            with self._machine.lock:
                if not self._is_asked():  # check again under the lock
                    self._machine.store.drop_follower(self)
                    self._revisions.clear()

    def _is_asked(self) -> bool:
        return time.monotonic() - self._asked_s <= SILENCE_S
