"""The log writer compacts the log in steps."""

import threading
from pathlib import Path
from unittest import mock

from raft.driver import log_writer
from raft.driver.log_writer import LogWriter
from tests.raft.support.log_files import entries, open_log, segments, write_log


def test_log_compaction_releases_the_disk_lock_after_each_segment(tmp_path: Path) -> None:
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
