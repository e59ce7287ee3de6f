"""What nodes and the proxy send to a fake systemd and journal. ``make lab`` uses the real ones."""

import json
import logging
import os
import re
import secrets
import socket
import subprocess
import sys
from contextlib import contextmanager

import pytest

from kvstore.manager.manager import SERVER_SCRIPT
from kvstore.manager.ports import find_free_ports
from kvstore.system.journal import JournalFormatter
from kvstore.system.sd_notify import show_status
from tests.support.processes.cluster import SHORT_TIMERS, WAIT_TIMEOUT_S, eventually
from tests.support.program import ROOT

NODE, PROXY = (SERVER_SCRIPT,), ("-m", "kvstore.proxy")


class Systemd:
    """A fake systemd: a socket for notifications, and a file in place of the journal."""

    def __init__(self, directory):
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.socket.bind(f"\0{(name := secrets.token_hex(8))}")
        self.socket.settimeout(WAIT_TIMEOUT_S)
        self.journal = directory / "journal"
        self.journal.touch()
        stream = "{0.st_dev}:{0.st_ino}".format(self.journal.stat())
        self.variables = {"NOTIFY_SOCKET": f"@{name}", "JOURNAL_STREAM": stream}

    @contextmanager
    def running(self, *arguments, **variables):
        env = {**os.environ, "PYTHONPATH": str(ROOT), **self.variables, **variables}
        with self.journal.open("a") as journal:
            command = [sys.executable, *map(str, arguments)]
            process = subprocess.Popen(command, stderr=journal, env=env, cwd=self.journal.parent)
        try:
            yield process
        finally:
            process.kill()
            process.wait()

    def await_status(self, pattern):
        """Wait for a status line that matches ``pattern``, and return the lines before it."""
        seen = []
        while not (seen and re.match(pattern, seen[-1])):
            seen += re.findall("(?m)^STATUS=(.*)", self.socket.recv(4096).decode())
        return seen[:-1]

    def await_line(self, text):
        def find():
            return next((e for e in self.journal.read_text().splitlines() if text in e), None)

        return eventually(find, f"the journal has {text!r}")


@pytest.fixture
def systemd(tmp_path):
    with (systemd := Systemd(tmp_path)).socket:
        yield systemd


def test_each_line_of_a_traceback_has_the_priority():
    record = logging.LogRecord("kv", logging.ERROR, "", 0, "failed", (), (OSError, OSError(), None))

    assert JournalFormatter(logging.Formatter()).format(record) == "<3>failed\n<3>OSError"


def test_status_text_cannot_forge_a_notification(systemd, monkeypatch):
    monkeypatch.setenv("NOTIFY_SOCKET", systemd.variables["NOTIFY_SOCKET"])

    show_status("a\nMAINPID=1 " + "\N{SNOWMAN}" * 5000)

    assert re.fullmatch(rb"STATUS=a MAINPID=1 [^\n]{9,4000}", systemd.socket.recv(9999))


@pytest.mark.slow
@pytest.mark.parametrize(
    "program", [(*NODE, "--port=x"), (*PROXY, "--endpoints=a:x")], ids=["node", "proxy"]
)
def test_wrong_settings_are_an_error_in_the_journal(systemd, program):
    with systemd.running(*program) as process:
        assert process.wait(WAIT_TIMEOUT_S) == 2

    assert re.fullmatch(r"(<3>.*\n)+", systemd.journal.read_text())


@pytest.mark.cluster
def test_journal_gets_priorities_and_no_times_but_a_logfile_stays_as_it_is(systemd, tmp_path):
    (port,) = find_free_ports(1)
    (tmp_path / "redis.conf").write_text("logfile file\n")

    with systemd.running(*NODE, "redis.conf", f"--port={port}", "--fsync=no"):
        assert systemd.await_line("Ready to") == "<6>INFO main Ready to accept connections"
        assert systemd.await_line("--fsync").startswith("<4>WARNING main ")
        assert re.match(r"\d{4}-\S+ INFO main starting", (tmp_path / "file").read_text())


@pytest.mark.cluster
def test_json_in_the_journal_keeps_its_fields(systemd):
    (port,) = find_free_ports(1)

    with systemd.running(*NODE, "--primary", f"--port={port}", "--log-format=json"):
        fields = json.loads(systemd.await_line("Ready to").removeprefix("<6>"))

    assert [*fields] == ["time", "level", "thread", "message"]


@pytest.mark.cluster
@pytest.mark.parametrize(
    ("other", "start"), [({}, "<6>INFO "), ({"JOURNAL_STREAM": "1:2"}, r"\d{4}-")]
)
@pytest.mark.parametrize(
    "program", [(*NODE, "--primary"), (*PROXY, "--endpoints={}")], ids=["node", "proxy"]
)
def test_only_the_journal_itself_gets_its_format(systemd, program, other, start):
    port, absent = find_free_ports(2)
    arguments = (str(each).format(f"127.0.0.1:{absent}") for each in program)

    with systemd.running(*arguments, f"--port={port}", **other):
        assert re.match(start, systemd.await_line(str(port)))


@pytest.mark.cluster
def test_status_line_follows_a_node_from_its_start_to_its_stop(systemd):
    ports = find_free_ports(2)
    join = ",".join(f"127.0.0.1:{port}" for port in ports)

    def node(port):
        flags = "--bootstrap-expect=2", f"--join={join}", f"--data-dir={port}", f"--port={port}"
        return *NODE, *SHORT_TIMERS, *flags, "--cluster-secret-file=secret"

    (systemd.journal.parent / "secret").write_text("sixteen letters or more")
    with systemd.running(*node(ports[0])) as first:
        assert systemd.await_status("Starting: .*wait") == []

        with systemd.running(*node(ports[1]), NOTIFY_SOCKET=""):
            systemd.await_status(r"Ready, as (primary|secondary)\. Healthy")
        systemd.await_status("Not ready: .*no majority")
        first.terminate()

        assert not any(line.startswith("Ready") for line in systemd.await_status("Stopping"))
