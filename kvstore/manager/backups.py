"""Receives and checks backups.

A node answers ``BACKUP`` with a line of JSON, then its state in chunks, each after a 4-byte length.
A length of 0 ends them. After ``BACKUP WHOLE`` the node's unapplied log entries follow in the same
form.
"""

from __future__ import annotations

import os
import socket
import ssl
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final

from kvstore.backups.log_replay import apply_log
from kvstore.health.long_steps import Step, StepProgress, parse_progress
from kvstore.manager.deadline import Deadline, TimeLeft
from kvstore.manager.node_client import (
    REPLY_BYTES_MAX,
    RefusedError,
    connect_node,
    parse_reply,
    query_node,
)
from kvstore.manager.timestamps import format_time
from kvstore.persistence.snapshots import read_header, verify_backup, verify_backup_checksum
from kvstore.persistence.state_schema import StateDbError, StateHeader
from kvstore.settings.address import Address
from kvstore.system.background_process import in_background, start_module
from kvstore.text.manual_links import cluster_command
from kvstore.text.progress_reports import ManagerError, Report, pluralize, silent
from raft.core.errors import NewerProgramNeededError
from raft.storage.disk import create_owner_only_file, sync, sync_directory

IDLE_TIMEOUT_S: Final = 60.0
# A node copies its state before it sends the first byte. While it answers other requests, the copy
# may go this long without progress: it may wait for a compaction, and older nodes report none.
COPY_STALLED_S: Final = 1800.0
COPY_POLL_S: Final = 2.0
COPY_BYTES: Final = 1024**2
BACKGROUND_BYTES_MIN: Final = 16 * 1024**2
_CHECKING: Final = "checking the backup"


def verify(path: Path, progress: Report = silent) -> str:
    """Describe the content of a backup. Raises ManagerError unless every byte of it is intact."""
    return _describe(_verified_header(path, progress))


def verify_checksum(path: Path) -> str:
    """Describe the content of a backup without decoding its rows, which takes far longer.

    Raises ManagerError if the file is no backup, or has changed since it was written.
    """
    with _explaining_errors(path):
        verify_backup_checksum(path)
        return _describe(read_header(path))


def report_verification(path: Path, report: Report, progress: Report = silent) -> None:
    """``verify`` a backup, and report its content and its time."""
    header = _verified_header(path, progress)
    report(f"{path} is intact: {_describe(header)}.")
    if header.last_stamp_ms:
        unix_ms = header.last_stamp_ms + header.cluster_level.clock_offset_ms
        report(f"Its last entry is from {format_time(unix_ms)}.")


def _verified_header(path: Path, progress: Report) -> StateHeader:
    show = _share_reporter(_CHECKING, progress)
    with _explaining_errors(path):
        return verify_backup(path, lambda done, total: show(done / max(total, done, 1)))


@contextmanager
def _explaining_errors(path: Path) -> Iterator[None]:
    """Turn the errors of reading a backup in the block into ManagerError."""
    try:
        if not path.is_file():
            raise ManagerError(f"{path} is not a file")
        yield
    except StateDbError as error:
        with path.open("rb") as file:
            if file.read(1) == b"{":
                raise ManagerError(
                    f"{path} is not a backup, but an export (lines of JSON). To load it into a running "
                    f"cluster: {cluster_command('import')}"
                ) from None
        raise ManagerError(str(error)) from error
    except OSError as error:
        raise ManagerError(str(error)) from error


def _verify_in_background(path: Path, progress: Report) -> str:
    """``verify`` at a low priority if that takes long: a node may share this machine. Raises OSError too."""
    if path.stat().st_size >= BACKGROUND_BYTES_MIN:
        args = str(path.absolute()), str(os.getpid())
        show = _share_reporter(_CHECKING, progress)
        with start_module(
            __name__, args, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
        ) as child:
            for line in child.stdout or ():
                show(float(line))
            if child.wait() == 0:
                return _describe(read_header(path))
    return verify(path, progress)  # which also says what the child has found


def _describe(header: StateHeader) -> str:
    return f"{pluralize(header.keys, 'key')}, the state after entry {header.applied_index}"


def receive_backup(
    source: Address,
    path: Path,
    progress: Report,
    *,
    whole: bool,
    clock: Callable[[], float] = time.monotonic,
) -> str:
    """Write a node's backup to ``path``; returns a description of it.

    ``whole`` adds the entries that the node has not applied. Raises ManagerError, and then ``path``
    is as it was.
    """
    partial = path.with_name(f"{path.name}.partial")
    log = path.with_name(f"{path.name}.log.partial")
    try:
        _download(source, partial, log if whole else None, progress, clock)
        if whole:
            progress("applying the rest of its log")
            with log.open("rb") as file:
                apply_log(partial, _read_chunks(file))
        progress(_CHECKING)
        found = _verify_in_background(partial, progress)
        partial.replace(path)
        sync_directory(path.parent)
    except (
        *(ManagerError, StateDbError, NewerProgramNeededError),
        *(OSError, ValueError),
    ) as error:
        why = str(error)
        if isinstance(error, ssl.SSLError) and error.reason == "WRONG_VERSION_NUMBER":
            why = f"{source} does not speak TLS. If it was started without, leave out KV_TLS_CA"
        raise ManagerError(f"no backup was made: {why}") from error
    finally:
        partial.unlink(missing_ok=True)
        log.unlink(missing_ok=True)
    return found


def _download(
    source: Address, state: Path, log: Path | None, progress: Report, clock: Callable[[], float]
) -> None:
    """Write the node's state, synced to disk, and the rest of its log if there is a file for it."""
    with (
        create_owner_only_file(state) as file,
        connect_node(source, IDLE_TIMEOUT_S) as connection,
        connection.makefile("rb") as stream,
    ):
        connection.sendall(b"BACKUP WHOLE\n" if log else b"BACKUP\n")
        first_byte = _await_first_byte(connection, source, progress, clock)
        size = parse_reply(first_byte + stream.readline(REPLY_BYTES_MAX)).get("bytes")
        show = _share_reporter(f"receiving {_format_mib(size)}", progress, clock)
        while length := _read_length(stream):
            while length:
                length -= file.write(_read_exactly(stream, min(length, COPY_BYTES)))
            if isinstance(size, int) and size >= file.tell():
                show(file.tell() / size)
        file.flush()
        sync(file.fileno())
        if log:
            with create_owner_only_file(log) as log_file:
                for chunk in _read_chunks(stream):
                    log_file.write(len(chunk).to_bytes(4, "big") + chunk)
                log_file.write(bytes(4))


def _share_reporter(
    step: str, progress: Report, clock: Callable[[], float] = time.monotonic
) -> Callable[[float], None]:
    """A callback that reports this step with the share that it is given, and the time left."""
    time_left = TimeLeft(clock)

    def show(share: float) -> None:
        progress(f"{step}: {share:.0%}{time_left.text(share)}")

    return show


def _await_first_byte(
    connection: socket.socket, source: Address, progress: Report, clock: Callable[[], float]
) -> bytes:
    """Wait until the node has copied its state. Raises OSError if it hangs, or gets no further."""
    deadline, answered_s = Deadline(clock, COPY_STALLED_S), clock()
    connection.settimeout(COPY_POLL_S)
    while not deadline.has_passed:
        with suppress(TimeoutError):
            first_byte = connection.recv(1)
            connection.settimeout(IDLE_TIMEOUT_S)
            return first_byte
        try:
            step = _copy_progress(source)
        except OSError:  # A busy node may miss an answer.
            if clock() > answered_s + IDLE_TIMEOUT_S:
                raise
        else:
            answered_s = clock()
            progress(deadline.extend_on_step(str(source), step))
    raise TimeoutError(f"{source} has not finished the copy of its state. Check its disk")


def _copy_progress(source: Address) -> StepProgress:
    """How much of its state the node has copied. Raises OSError if it does not answer."""
    with suppress(RefusedError):  # That is an answer too.
        step = parse_progress(query_node(source, "STATUS").get("progress"))
        if step and step.step == Step.PREPARING:
            return step
    return StepProgress(Step.PREPARING)


def _read_chunks(stream: BinaryIO) -> Iterator[bytes]:
    while length := _read_length(stream):
        yield _read_exactly(stream, length)


def _read_length(stream: BinaryIO) -> int:
    return int.from_bytes(_read_exactly(stream, 4), "big")


def _read_exactly(stream: BinaryIO, count: int) -> bytes:
    data = stream.read(count)
    if len(data) < count:
        raise ConnectionResetError("the connection was lost")
    return data


def _format_mib(count: object) -> str:
    return f"{count / 1024**2:.1f} MiB" if isinstance(count, int) else "an unknown size"


def main() -> None:
    """Verify a backup, as the child of ``_verify_in_background``, which reads the printed shares."""

    def print_share(done: int, total: int) -> None:
        os.write(sys.stdout.fileno(), b"%f\n" % (done / max(total, done, 1)))

    with in_background(int(sys.argv[2])):
        verify_backup(Path(sys.argv[1]), print_share)


if __name__ == "__main__":
    main()
