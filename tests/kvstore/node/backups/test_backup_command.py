"""``--backup-command``: when it runs, on which node, and what operators and clients see of it."""

import json
import shlex
import sys
import threading
from collections.abc import Sequence
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvstore.health.cluster_checks import summarize
from kvstore.health.reports import NodeReport
from kvstore.manager.backups import verify
from kvstore.manager.ports import find_free_ports
from kvstore.manager.status_table import _status_hints
from kvstore.node.backups import backup_command
from kvstore.node.backups.backup_schedule import BackupSchedule
from kvstore.node.peers.health_monitor import HealthMonitor
from kvstore.settings.config import ConfigError
from kvstore.settings.parsing import parse_settings
from kvstore.system.child_process import Outcome
from raft.core.membership import Identity
from tests.kvstore.node.backups.test_backup_schedule import status
from tests.kvstore.node.http.test_server import fetch, url
from tests.raft.support.clock import SteppedClock
from tests.support.processes.cluster import STEADY_TIMERS, Cluster
from tests.support.states import open_db

OLD, NEW = "kv-20200101T000000Z-c.backup", "kv-20200102T000000Z-c.backup"
NEW_UNIX_S = 1577923200


class Node:
    """The backup schedule of the secondary "b", in a cluster whose primary is "a"."""

    def __init__(self, folder: Path, command: str = f"{sys.executable} {{}} secret") -> None:
        flags = ["--backup-every=1h", "--backup-keep=1", f"--backup-to={folder}"]
        settings = parse_settings([*flags, f"--backup-command={command}"], {})
        self.service = Mock(settings=settings, health=HealthMonitor(Mock()), clock=SteppedClock())
        self.service.node.identity = Identity("c", "b", "b")
        self.set_primary("a")
        self.schedule = BackupSchedule(self.service)

    def set_primary(self, name: str) -> None:
        self.service.node.status.return_value = status("b", {"a": "up", "b": ""}, name)

    def poll(self) -> str:
        """Run the backup command to completion if it is due, and return the alarms."""
        self.schedule.copy_if_due()
        for thread in threading.enumerate():
            if thread.name == "backup-command":
                thread.join()
        self.schedule.update_state()
        return "".join(self.service.health.alarms.values())


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Replace the backup command with a mock that succeeds."""
    mock = Mock(return_value=Outcome(""))
    monkeypatch.setattr(backup_command, "run_supervised", mock)
    return mock


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("up", "up PATH"),
        ("az --file={} --name=kv", "az --file=PATH --name=kv"),
        ("curl -F file=@{};type=a/b url", "curl -F file=@PATH;type=a/b url"),
        ("cp {} {}.copy", "cp PATH PATH.copy"),
        ("""up '{"tags":{}}'""", """up '{"tags":{}}' PATH"""),
        ("sh -c 'cp $0 d; find d -exec rm {} +'", "sh -c 'cp $0 d; find d -exec rm {} +' PATH"),
    ],
)
def test_placeholder_in_the_post_backup_hook_is_replaced_with_the_backup_path(
    tmp_path: Path, run: Mock, command: str, expected: str
) -> None:
    (tmp_path / NEW).touch()

    Node(tmp_path, command).poll()

    assert run.call_args[0][0] == shlex.split(expected.replace("PATH", str(tmp_path / NEW)))


def test_backup_hook_does_not_run_twice_for_the_same_backup_after_a_restart(
    tmp_path: Path, run: Mock
) -> None:
    for name in (OLD, NEW, "kv-20990101T000000Z-c.backup", "kv-20200103T000000Z-other.backup"):
        (tmp_path / name).touch()

    for node in (Node(tmp_path), Node(tmp_path)):
        assert node.poll() == node.poll() == ""
        assert node.service.backup_state == (3600, "b", NEW_UNIX_S, False)

    run.assert_called_once_with([sys.executable, str(tmp_path / NEW), "secret"], 3600)


def test_post_backup_hook_is_retried_after_a_failure(
    tmp_path: Path, run: Mock, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / OLD).touch()
    node = Node(tmp_path)
    run.return_value = Outcome("exited with status 3", "a secret\n")

    alarm = node.poll()

    assert "exited with status 3" in alarm and "secret" not in alarm
    assert "backup command output: a secret" in caplog.messages
    assert node.service.backup_state == (3600, "b", None, True)
    assert node.poll() == alarm and run.call_count == 1

    (tmp_path / NEW).touch()  # a new backup is copied without the retry delay
    assert node.poll() == alarm and run.call_count == 2
    run.return_value = Outcome("")
    node.service.clock.advance(backup_command.RETRY_S)
    assert node.poll() == ""
    assert node.service.backup_state == (3600, "b", NEW_UNIX_S, False)


def test_failed_backup_hook_is_not_retried_after_another_node_takes_over_backups(
    tmp_path: Path, run: Mock
) -> None:
    (tmp_path / OLD).touch()
    node = Node(tmp_path)
    run.return_value = Outcome("exited with status 3")
    assert node.poll()

    node.set_primary("b")
    (tmp_path / NEW).touch()

    assert node.poll() == "" and run.call_count == 1
    assert node.service.backup_state.node_id == "a"


@pytest.mark.slow
def test_slow_post_backup_hook_does_not_block_the_next_backup(tmp_path: Path, run: Mock) -> None:
    """The hook then runs for the new backup, although this node has become the primary."""
    folder, may_end = tmp_path / "backups", threading.Event()
    folder.mkdir()
    (folder / OLD).touch()
    node = Node(folder)

    def hang(argv: Sequence[str], timeout_s: float) -> Outcome:
        may_end.wait()
        return Outcome("")

    run.side_effect = hang
    node.schedule.copy_if_due()
    with open_db(tmp_path) as db:
        node.service.machine.pause_saves = db.pause_saves
        node.service.machine.disk.configure_mock(
            measure=db.disk.measure, missing_bytes=db.disk.missing_bytes, grant=db.disk.grant
        )
        made = node.schedule.make_backup()
    node.set_primary("b")
    node.schedule.copy_if_due()
    may_end.set()
    node.poll()
    node.poll()

    assert (folder / OLD).exists()
    assert [call.args[0][1] for call in run.mock_calls] == [str(folder / OLD), str(made)]


def test_primary_warns_if_the_program_of_the_post_backup_hook_is_missing(tmp_path: Path) -> None:
    node = Node(tmp_path, "no-such-program")
    node.set_primary("b")

    assert "missing or not executable" in node.poll()


@pytest.mark.parametrize(
    ("first_line", "missing"),
    [
        ("#!/opt/gone/bin/python3.11", "/opt/gone/bin/python3.11"),
        ("#! /usr/bin/env no-such-python", "no-such-python"),
        ("#!/usr/bin/env -S sh -e", ""),
        ("#!/bin/sh -e", ""),
    ],
)
def test_standby_node_warns_if_the_upload_program_has_lost_its_interpreter(
    tmp_path: Path, first_line: str, missing: str
) -> None:
    (program := tmp_path / "upload").write_text(f"{first_line}\n")
    program.chmod(0o755)
    node = Node(tmp_path, str(program))
    node.set_primary("b")

    alarm = node.poll()

    assert f"is a script for {missing}, which is missing" in alarm if missing else not alarm


def test_backup_counts_as_successful_if_no_post_backup_hook_is_configured(tmp_path: Path) -> None:
    (tmp_path / NEW).touch()
    node = Node(tmp_path, "")

    assert node.poll() == ""
    assert node.service.backup_state == (3600, "b", NEW_UNIX_S, False)


def test_arguments_of_the_backup_hook_are_read_verbatim_from_a_toml_list(tmp_path: Path) -> None:
    args = ["up", "a b", "it's", "c,d", "", "$HOME"]
    (tmp_path / "kv.toml").write_text(f'backup-every = "1h"\nbackup-command = {json.dumps(args)}')
    flag = f"--config={tmp_path}/kv.toml"

    assert parse_settings([flag], {}).backup_command == tuple(args)
    assert parse_settings([flag, "--witness"], {}).backup_command == ()


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("up 'a", "quote is closed"),
        (" ", "expected a program"),
        ("up", "add --backup-every"),
        ("...", "the dots stand for a command"),
    ],
)
def test_configuration_error_explains_why_a_backup_hook_is_invalid(text: str, error: str) -> None:
    with pytest.raises(ConfigError, match=error):
        parse_settings([f"--backup-command={text}"], {})


def test_status_reports_the_newest_backup_that_any_node_knows() -> None:
    def hints(*ages_s: int | None) -> list[str]:
        nodes = [NodeReport("n", 1, backup_every_seconds=60, backup_age_seconds=s) for s in ages_s]
        return _status_hints(summarize(nodes, None, ()))

    assert hints(None, 9000, 61) == ["The last good backup is 1m1s old."]
    assert hints(None) == ["No node that answers knows of a good backup yet."]
    assert hints() == []


@pytest.mark.cluster
@pytest.mark.proof
def test_node_never_reveals_the_command_line_of_the_post_backup_hook(
    tmp_path: Path,
) -> None:
    code = "import shutil, sys; shutil.copy(sys.argv[2], sys.argv[1])"
    command = shlex.join([sys.executable, "-c", code, str(tmp_path / "off-site")])
    flags = ("--backup-every=1h", f"--backup-to={tmp_path}", f"--backup-command={command}")
    with Cluster(*STEADY_TIMERS, *flags, f"--http-port={find_free_ports(3)[0]}") as cluster:
        primary = cluster.primary()

        def row() -> NodeReport:
            return NodeReport(primary, 1).with_status_reply(cluster.status(primary) or {})

        cluster.eventually(lambda: row().backup_age_seconds is not None, "the backup is copied")

        assert "after entry" in verify(tmp_path / "off-site")
        metrics = fetch(url(cluster, primary, "/metrics"))[1].decode()
        assert "\nkv_backup_interval_seconds 3600.0\n" in metrics
        assert "\nkv_backup_age_seconds " in metrics and "+Inf\n" not in metrics
        assert "\nkv_backup_failed 0.0\n" in metrics
        with cluster.resp(primary) as client:
            seen = [client.ask(*c.split()) for c in ("CONFIG GET *", "INFO everything", "CLUSTER")]
            assert "shutil" not in repr(seen)
            assert isinstance(client.ask("CONFIG", "SET", "backup-command", "true"), Exception)
