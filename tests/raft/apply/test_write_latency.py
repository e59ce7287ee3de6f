"""Where the time of a slow write went."""

from __future__ import annotations

import pytest

from raft.apply.write_latency import MILESTONES_MAX, Milestones, Phases


def test_phases_when_asked_for_then_they_add_up(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = 0.0
    monkeypatch.setattr("time.monotonic", lambda: now_s)
    milestones = Milestones()
    now_s = 3.0
    milestones.written(7, began_s=1.0)
    now_s = 7.0
    milestones.committed(9)
    assert milestones.phases(6, began_s=0.5, ended_s=8.0) == Phases(0.5, 2.0, 4.0, 1.0)
    assert milestones.phases(8, began_s=0.5, ended_s=8.0) is None


def test_phases_when_a_majority_was_faster_than_this_disk_then_none_is_negative() -> None:
    milestones = Milestones()
    milestones.committed(3)
    milestones.written(3, began_s=0.0)
    phases = milestones.phases(3, began_s=0.0, ended_s=1e9)
    assert phases is not None
    assert min(phases) >= 0


def test_phases_when_the_entry_is_from_before_the_write_then_there_are_none() -> None:
    """A write that was refused has no entry. Its client may have written before, or never (index 0)."""
    milestones = Milestones()
    milestones.written(3, began_s=1.0)
    milestones.committed(3)

    assert milestones.phases(3, began_s=2.0, ended_s=9.0) is None
    assert milestones.phases(0, began_s=2.0, ended_s=9.0) is None


def test_phases_when_long_ago_then_they_are_forgotten() -> None:
    milestones = Milestones()
    for index in range(2 * MILESTONES_MAX):
        milestones.written(index, 0.0)
        milestones.committed(index)
    assert len(milestones._written) == MILESTONES_MAX
