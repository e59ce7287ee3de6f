"""A node's log: the format of its lines, and that no thread blocks if nobody reads them."""

import json
import logging
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

import pytest

from kvstore.manager.manager import SERVER_SCRIPT
from kvstore.manager.ports import find_free_ports
from kvstore.node.daemon.log_output import FLUSH_S, RECORDS_MAX, LogQueue, formatter_for
from kvstore.settings.parsing import parse_settings
from kvstore.system.log_limit import BURST_LINES
from tests.support.processes.cluster import SHORT_TIMERS, WAIT_TIMEOUT_S, ask, eventually


@pytest.mark.parametrize("log_format", ["text", "json"])
def test_log_timestamps_include_the_utc_offset(log_format: str) -> None:
    """Times are ISO 8601 with the offset, so that logs of several machines can be compared."""
    formatter = formatter_for(parse_settings(["--log-format", log_format], {}))
    record = logging.LogRecord("kv", logging.INFO, "", 0, "text", (), None)

    line = formatter.format(record)

    shown = json.loads(line)["time"] if log_format == "json" else line.split()[0]
    time = datetime.fromisoformat(shown)
    assert time.utcoffset() == datetime.now(UTC).astimezone().utcoffset()
    assert abs(time.timestamp() - record.created) < 0.0011  # the log truncates to milliseconds


class Pipe:
    """A pipe that stands in for stderr, and is drained only when a test reads it."""

    def __init__(self) -> None:
        self.reader, self.writer = os.pipe()

    def fill(self) -> None:
        os.set_blocking(self.writer, False)
        with suppress(BlockingIOError):
            while os.write(self.writer, b"x" * 4096):
                pass
        os.set_blocking(self.writer, True)

    def read(self) -> str:
        """Return everything that is in the pipe now, without blocking."""
        os.set_blocking(self.reader, False)
        text = b""
        with suppress(BlockingIOError):
            while piece := os.read(self.reader, 65536):
                text += piece
        return text.decode()


@pytest.fixture
def pipe() -> Iterator[Pipe]:
    pipe = Pipe()
    yield pipe
    pipe.read()  # unblocks a thread that is waiting to write
    os.close(pipe.reader)
    os.close(pipe.writer)


@pytest.fixture
def queue(pipe: Pipe) -> LogQueue:
    queue = LogQueue(pipe.writer)
    queue.setFormatter(logging.Formatter("%(levelname)s %(threadName)s %(message)s"))
    return queue


@pytest.fixture
def logger(queue: LogQueue) -> Iterator[logging.Logger]:
    """Yield a logger that writes to the pipe through the queue."""
    logger = logging.getLogger("a test of the queue")
    logger.addHandler(queue)
    yield logger
    logger.removeHandler(queue)


def test_queued_log_line_keeps_its_thread_name_arguments_and_traceback(
    pipe: Pipe, queue: LogQueue, logger: logging.Logger
) -> None:
    argument = ["as it was"]
    try:
        raise ValueError("a bug")
    except ValueError:
        logger.exception("failed %s", argument)
    argument[0] = "changed"
    queue.flush()

    text = pipe.read()
    assert text.startswith(f"ERROR {threading.current_thread().name} failed ['as it was']\n")
    assert text.endswith("ValueError: a bug\n")


@pytest.mark.parametrize(
    ("name", "shown"),
    [
        ("ann", "ann"),
        ("a\n2026-12-17 INFO main forged", r"a\x0a2026-12-17\x20INFO\x20main\x20forged"),
        ("x from=8.8.8.8:1", r"x\x20from\x3d8.8.8.8:1"),
        ("\x1b[2J\u2028\\x20", r"\x1b[2J\x2028\x5cx20"),
    ],
)
def test_client_supplied_user_name_cannot_forge_log_lines(
    pipe: Pipe, queue: LogQueue, logger: logging.Logger, name: str, shown: str
) -> None:
    """Tools such as fail2ban ban the addresses that they find in the log."""
    logger.warning("%d %% wrong user=%s from=%s: %s", 1, name, "10.0.0.1:1", "a\nb c")
    queue.flush()

    text = pipe.read().partition("wrong ")[2]
    assert text == f"user={shown} from=10.0.0.1:1: a\\x0ab c\n"


@pytest.mark.slow
def test_logging_to_a_full_pipe_drops_and_counts_lines_instead_of_blocking(
    pipe: Pipe, queue: LogQueue, logger: logging.Logger
) -> None:
    """Raft's timer thread logs too, and must never wait for a disk or a reader."""
    queue.filters.clear()  # without the rate limit, one message can fill the queue
    pipe.fill()
    logger.warning("number 0")
    eventually(queue._records.empty, "stderr-writer has taken it, and waits for the pipe")
    began_s = time.monotonic()
    for number in range(1, 5 * RECORDS_MAX):
        logger.warning("number %d", number)
    assert time.monotonic() - began_s < WAIT_TIMEOUT_S

    text = pipe.read()
    queue.flush()
    logger.warning("the next")
    queue.flush()
    lines = (text.lstrip("x") + pipe.read()).splitlines()

    *kept, reported, last = [line.split(" ", 2)[2] for line in lines]
    assert kept == [f"number {number}" for number in range(len(kept))]
    assert f"{5 * RECORDS_MAX - len(kept)} lines" in reported
    assert len(kept) == RECORDS_MAX + 1
    assert last == "the next"


def test_repeated_log_line_is_rate_limited(
    pipe: Pipe, queue: LogQueue, logger: logging.Logger
) -> None:
    for number in range(RECORDS_MAX):
        logger.warning("number %d", number)
    queue.flush()

    assert len(pipe.read().splitlines()) == BURST_LINES


@pytest.mark.slow
def test_flushing_log_messages_times_out_if_the_output_pipe_is_full(
    pipe: Pipe, queue: LogQueue, logger: logging.Logger
) -> None:
    """Without the timeout, a process could hang forever at exit."""
    pipe.fill()
    logger.warning("the last words")
    began_s = time.monotonic()

    queue.flush()

    assert FLUSH_S <= time.monotonic() - began_s < FLUSH_S + WAIT_TIMEOUT_S


@pytest.fixture
def unread(pipe: Pipe, tmp_path: Path) -> Iterator[Callable[..., subprocess.Popen[bytes]]]:
    """Yield a function that starts a server whose stderr is a pipe that nobody reads."""
    processes: list[subprocess.Popen[bytes]] = []

    def start(port: int, *more: str) -> subprocess.Popen[bytes]:
        flags = ("--primary", "--port", str(port), "--join", f"127.0.0.1:{port}", *SHORT_TIMERS)
        command = [sys.executable, str(SERVER_SCRIPT), *flags, "--data-dir", str(tmp_path / "data")]
        processes.append(subprocess.Popen([*command, *more], stderr=pipe.writer))
        return processes[-1]

    yield start

    for process in processes:
        process.kill()
        process.wait()


@pytest.mark.cluster
@pytest.mark.slow
def test_server_runs_and_exits_cleanly_when_nobody_reads_its_stderr(
    pipe: Pipe, unread: Callable[..., subprocess.Popen[bytes]]
) -> None:
    pipe.fill()
    (port,) = find_free_ports(1)
    process = unread(port)
    eventually(lambda: _says_ok(port, "SET k v"), "it serves")

    process.send_signal(signal.SIGTERM)

    assert process.wait(WAIT_TIMEOUT_S) == 0


@pytest.mark.cluster
@pytest.mark.slow
@pytest.mark.parametrize("is_full", [False, True])
def test_server_logs_a_fatal_error_before_exiting_unless_stderr_is_full(
    pipe: Pipe, unread: Callable[..., subprocess.Popen[bytes]], tmp_path: Path, is_full: bool
) -> None:
    (port,) = find_free_ports(1)
    process = unread(port)
    eventually(lambda: _says_ok(port, "SET k v"), "it serves")
    if is_full:
        pipe.fill()

    shutil.rmtree(tmp_path / "data")

    assert process.wait(WAIT_TIMEOUT_S) == 1
    assert is_full or "the process exits" in pipe.read()


def _says_ok(port: int, line: str) -> bool:
    try:
        return ask(("127.0.0.1", port), line).get("status") == "OK"
    except OSError:
        return False
