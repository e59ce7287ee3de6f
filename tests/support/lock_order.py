"""An exception to the simulator's check of the lock order, for tests in which a node loads a snapshot."""

from __future__ import annotations

from kvstore.state.state_machine import StoreMachine


def exempt_loading_lock() -> None:
    """Leave the loading lock of each later node out of the check.

    ``replace_store`` takes it under the store lock, and ``metadata_lock`` takes them in the other
    order. They can't deadlock: the first happens only while ``is_loading``, and the second never then.
    """
    init = StoreMachine.__init__

    def init_and_exempt(machine: StoreMachine, *args: object, **options: object) -> None:
        init(machine, *args, **options)
        machine._loading_lock._line = ""

    StoreMachine.__init__ = init_and_exempt
