"""The log writer judges whether the disk is fast, and compacts the log in steps."""

from __future__ import annotations

import threading
from pathlib import Path
from unittest import mock

from raft.core.ready import Ready
from raft.driver import log_writer
from raft.driver.log_writer import LogWriter
from tests.raft.support.clock import SteppedClock
from tests.raft.support.log_files import entries, open_log, segments, write_log


def test_compaction_removes_one_segment_for_each_hold_of_the_disk(tmp_path: Path) -> None:
    write_log(tmp_path, *([item] for item in entries(1, 40)), segment_bytes_max=400)
    writer, core = LogWriter.__new__(LogWriter), mock.Mock(**{"log.stable_index": 40})
    vars(writer).update(_core=core, _lock=threading.Lock(), _disk_lock=threading.Lock())
    counts = []

    def pause(_: float) -> None:
        assert not writer._disk_lock.locked()
        counts.append(len(starts) - len(segments(tmp_path)))

    with open_log(tmp_path) as writer._disk, mock.patch.object(log_writer, "time", sleep=pause):
        starts = writer._disk.segment_starts()
        writer.drop_before(starts[3] + 1)

    assert counts == [1, 2]
    assert core.compacted_to.call_args_list == [mock.call(start) for start in starts[1:4]]


def test_disk_counts_as_fast_after_a_fast_write_unless_it_has_stalled_lately() -> None:
    clock, disk, core = SteppedClock(), mock.Mock(), mock.Mock(**{"ready.return_value": None})
    writer = LogWriter(
        threading.Lock(), core, disk, mock.Mock(), mock.Mock(), clock, on_durable=lambda _: ()
    )

    def is_fast_after(took_s: float) -> bool:
        disk.append.side_effect = lambda *_: clock.skip(took_s)
        writer.write_inline(Ready(None, tuple(entries(1, 1)), ()))
        return writer.is_disk_fast

    assert [*map(is_fast_after, (0.0005, 0.002, 0.0005))] == [True, False, True]
    assert [*map(is_fast_after, (0.06, 0.0005))] == [False, False]
    clock.skip(log_writer.STALL_PENALTY_S)
    assert is_fast_after(0.0005)
