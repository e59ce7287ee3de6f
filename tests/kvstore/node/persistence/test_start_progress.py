"""A starting node reports its progress in its log and in a file, and the manager waits for it."""

import logging
import os
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvstore.health.cluster_checks import ClusterStatus, summarize
from kvstore.health.long_steps import StepProgress
from kvstore.health.reports import NodeReport
from kvstore.manager.deadline import Deadline
from kvstore.node.persistence.load_progress import (
    FILE_NAME,
    LOG_INTERVAL_S,
    read_load_progress,
    report_load_progress,
)
from kvstore.node.server_commands.admin_commands import running_step
from tests.raft.support.clock import SteppedClock
from tests.support.states import open_db


def test_progress_file_shows_the_load_progress_until_startup_ends(tmp_path: Path) -> None:
    pid = os.getpid()
    (tmp_path / FILE_NAME).write_text(f"{pid} 1000000 2000000\n")
    with report_load_progress(tmp_path, SteppedClock()) as progress:
        assert read_load_progress(tmp_path, pid) == 0, "not what a killed process has left"
        progress(5, 100)
        progress(43, 100)

        assert read_load_progress(tmp_path, pid) == 0.43
        assert read_load_progress(tmp_path, pid + 1) is None
    assert not list(tmp_path.iterdir())


def test_load_progress_is_logged_periodically_even_without_a_progress_file(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    clock = SteppedClock()
    with caplog.at_level(logging.INFO), report_load_progress(tmp_path / "gone", clock) as progress:
        for loaded in range(1, 6):
            clock.skip(LOG_INTERVAL_S / 2)
            progress(loaded, 5)

    assert caplog.messages == [
        "loading the state percent=40 keys=2 total=5",
        "loading the state percent=80 keys=4 total=5",
    ]


def test_stop_request_aborts_loading_the_state_at_startup(tmp_path: Path) -> None:
    with (
        pytest.raises(SystemExit),
        report_load_progress(tmp_path, SteppedClock(), sys.exit) as report,
    ):
        report(5, 100)

    assert not list(tmp_path.iterdir())


def loading(share: float) -> ClusterStatus:
    return summarize([NodeReport("node1", 1, loading=share)], None, ())


def test_startup_deadline_is_extended_while_loading_makes_progress() -> None:
    clock = SteppedClock()
    deadline = Deadline(clock.now_s, 60)
    for share in (0.1, 0.2, 0.3):
        clock.skip(50)
        deadline.extend_on_progress(loading(share))
    assert not deadline.has_passed

    for share in (0.3, 0.1):
        clock.skip(31)
        deadline.extend_on_progress(loading(share))
    assert deadline.has_passed


@pytest.mark.parametrize(("backlogs", "has_passed"), [((9, 5, 2), False), ((9, 9, 12), True)])
def test_startup_deadline_is_extended_while_the_apply_backlog_shrinks(
    backlogs: tuple[int, ...], has_passed: bool
) -> None:
    clock = SteppedClock()
    deadline = Deadline(clock.now_s, 60)
    for backlog in backlogs:
        clock.skip(50)
        node = NodeReport("node1", 1, commit_index=backlog, applied_index=0, unready_reason="late")
        deadline.extend_on_progress(summarize([node], None, ()))

    assert deadline.has_passed is has_passed


def test_node_that_is_still_loading_is_not_reported_as_having_lost_quorum() -> None:
    assert not loading(0.5).has_lost_majority


def test_status_shows_the_progress_of_preparing_and_loading_a_snapshot(tmp_path: Path) -> None:
    with open_db(tmp_path) as db:
        machine = Mock(snapshot_progress=None, file_bytes=lambda: db.used_bytes)
        service = Mock(machine=machine, settings=Mock(data_dir=tmp_path))
        assert running_step(service) is None

        with db.pause_saves() as copy:
            copy.target.write_bytes(bytes(db.used_bytes // 4))
            assert running_step(service) == StepProgress("preparing", 0.25)

        machine.snapshot_progress = StepProgress("loading", 0.5)
        assert running_step(service) == StepProgress("loading", 0.5)
