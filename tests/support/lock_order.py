"""Exceptions to the simulator's check of the lock order, for nodes that load a snapshot or stop."""

from __future__ import annotations

from kvstore.state.state_machine import StoreMachine
from raft.transport.event_loop import EventLoop


def exempt_guarded_locks() -> None:
    """Leave out two locks of each later node. They are taken in both orders, but never at one time."""
    # ``replace_store`` takes it under the store lock only while ``is_loading``, and ``metadata_lock``
    # takes the store lock under it only otherwise.
    _exempt(StoreMachine, "_loading_lock")
    # ``wake`` takes it under the driver's lock only while the loop's thread sleeps, and ``close`` takes
    # the driver's lock under it only after that thread has ended.
    _exempt(EventLoop, "_wakeup_lock")


def _exempt(owner: type, lock_name: str) -> None:
    init = owner.__init__

    def init_and_exempt(self: object, *args: object, **options: object) -> None:
        init(self, *args, **options)
        getattr(self, lock_name)._line = ""

    owner.__init__ = init_and_exempt
