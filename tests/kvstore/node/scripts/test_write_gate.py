"""Opening the write gate wakes the event loop if, and only if, the loop has held writes back."""

from unittest.mock import Mock

import pytest

from kvstore.node.scripts.write_gate import WriteGate


@pytest.mark.parametrize("held_count", [0, 1, 3])
def test_end_of_a_script_wakes_the_event_loop_only_if_writes_were_waiting(
    held_count: int,
) -> None:
    wake_loop = Mock()
    gate = WriteGate(wake_loop)
    assert not gate.holds_back_loop()
    gate.close()
    assert all(gate.holds_back_loop() for _ in range(held_count))
    wake_loop.assert_not_called()

    gate.open()

    assert wake_loop.call_count == min(held_count, 1)
    assert not gate.holds_back_loop()
