"""Attributes and methods of ``KeyValueStore`` that exist only for backward compatibility.

Programs written against earlier releases use them, but the server does not. They all concern
node-local state. Such programs may also register observers in the style of version 0.7.0, with a
method ``on_transaction``. ``_ObserverAdapter`` translates today's notifications for those
observers.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any

from kvstore.data.engine.dirty_rows import ModifiedKeys
from kvstore.protocol.fast_path import FastPathSets
from kvstore.protocol.replies import Argv, Reply
from kvstore.state.local.apply_observers import ApplyObserver, ScriptResult
from kvstore.state.local.local_state import LocalState
from kvstore.state.local.slow_log import SlowLog


class ReleasedMembers(ABC):
    """A mixin that keeps ``KeyValueStore`` compatible with programs written for version 0.7.0."""

    local: LocalState
    stream: Any
    change_keeper: Any = None

    @property
    @abstractmethod
    def keeps_changes(self) -> bool: ...

    @abstractmethod
    def update_observers(self) -> None: ...

    @cached_property
    def _adapter(self) -> _ObserverAdapter:
        adapter = _ObserverAdapter(self)
        self.local.observers = (*self.local.observers, adapter)
        return adapter

    @property
    def observers(self) -> Sequence[Any]:
        return self._adapter.observers

    @observers.setter
    def observers(self, observers: Sequence[Any]) -> None:
        self._adapter.observers = observers

    def set_observers(self, observers: Sequence[Any]) -> None:
        """Replace the observers that are notified of applied commands."""
        self.observers = observers
        self.update_observers()

    def add_observer(self, observer: Any) -> None:
        self.set_observers([*self.observers, observer])

    def remove_observer(self, observer: Any) -> None:
        self.set_observers([each for each in self.observers if each is not observer])

    def set_change_keeper(self, keeper: Any) -> None:
        """Register the object that records key changes for the FOLLOW command.

        Recording starts only when some client first uses FOLLOW.
        """
        self.change_keeper = keeper
        self.set_observers(self.observers)

    @property
    def on_stream(self) -> Callable[[], None]:
        """The callback for when the replication stream for Redis replicas begins or ends."""
        return self._adapter.on_stream

    @on_stream.setter
    def on_stream(self, call: Callable[[], None]) -> None:
        self._adapter.on_stream = call

    @property
    def slow_log(self) -> SlowLog:
        return self.local.slow_log

    @slow_log.setter
    def slow_log(self, slow_log: SlowLog) -> None:
        self.local.slow_log = slow_log

    @property
    def has_blocked_clients(self) -> bool:
        return self.local.has_blocked_clients

    @property
    def script_results(self) -> list[ScriptResult]:
        return self.local.changes.script_results

    @script_results.setter
    def script_results(self, results: list[ScriptResult]) -> None:
        self.local.changes.script_results = results

    def take_script_results(self) -> Sequence[ScriptResult] | None:
        """Return the results of forwarded scripts that were applied since the last call.

        Return None if neither a result nor a new script request was applied.
        """
        changes = self.local.take_changes()
        has_news = changes.has_script_requests or changes.script_results
        return changes.script_results if has_news else None


class _ObserverAdapter(ApplyObserver):
    """Adapts ``ApplyObserver`` calls to the callback interface of version 0.7.0."""

    def __init__(self, store: ReleasedMembers) -> None:
        self.observers: Sequence[Any] = ()
        self.on_stream: Callable[[], None] = lambda: None
        self._store = store
        self._stream = store.stream
        self._is_in_write = False

    def observes_writes(self) -> bool:
        store, keeper = self._store, self._store.change_keeper
        if store.stream is not self._stream:
            self._stream = store.stream
            self.on_stream()
        if keeper is not None and keeper not in self.observers and store.keeps_changes:
            self.observers = [*self.observers, keeper]
            keeper.on_state_replaced()
        return bool(self.observers)

    def on_sets(self, index: int, sets: FastPathSets, revision: int) -> None:
        for each in self.observers:
            each.on_sets(index, sets, revision)

    def on_command(
        self, index: int, database: int, argv: Argv, reply: Reply, touched: ModifiedKeys
    ) -> None:
        self._set_in_write(is_in_write=True)
        for each in self.observers:
            each.on_command(index, database, argv, reply, touched)

    def on_write_end(self) -> None:
        self._set_in_write(is_in_write=False)

    def _set_in_write(self, *, is_in_write: bool) -> None:
        if is_in_write != self._is_in_write:
            self._is_in_write = is_in_write
            for each in self.observers:
                each.on_transaction(begins=is_in_write)

    def on_state_replaced(self) -> None:
        for each in self.observers:
            each.on_state_replaced()
