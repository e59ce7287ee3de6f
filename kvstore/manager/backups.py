"""Receives and checks backups.

A node answers ``BACKUP`` with a line of JSON, then its state in chunks, each after a 4-byte length.
A length of 0 ends them. After ``BACKUP WHOLE`` the node's unapplied log entries follow in the same
form.
"""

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

from kvstore.health.long_steps import Step, StepProgress, parse_progress, share_done
from kvstore.manager.deadline import Deadline, TimeLeft
from kvstore.manager.node_client import (
    RefusedError,
    connect_node,
    parse_reply,
    query_node,
)
from kvstore.manager.timestamps import format_time
from kvstore.node.backups.log_replay import apply_log
from kvstore.node.persistence.snapshots import (
    read_backup_header,
    read_header,
    read_origin,
    verify_backup,
    verify_backup_checksum,
)
from kvstore.node.persistence.state_schema import StateDbError, StateHeader
from kvstore.protocol.line_client import REPLY_BYTES_MAX
from kvstore.settings.address import Address
from kvstore.system.background_process import in_background, start_module
from kvstore.text.manual_links import cluster_command
from kvstore.text.progress_reports import ManagerError, Report, pluralize, silent
from raft.core.errors import NewerProgramNeededError
from raft.storage.disk import create_owner_only_file, sync, sync_directory

IDLE_TIMEOUT_S: Final = 60.0
# Before a node sends a backup, it copies its state to a local file. Give up if that copy makes no
# progress for this long, although the node still answers STATUS. The limit is generous because the
# copy may wait for a compaction, and a node of level 11 may not report progress.
COPY_STALLED_S: Final = 1800.0
COPY_POLL_S: Final = 2.0
COPY_BYTES: Final = 1024**2
BACKGROUND_BYTES_MIN: Final = 16 * 1024**2
_CHECKING: Final = "checking the backup"


def verify(path: Path, progress: Report = silent) -> str:
    """Verify a whole backup, and return a summary of it. Raises ManagerError if it is damaged."""
    return _describe(_verified_header(path, progress))


def verify_checksum(path: Path) -> str:
    """Verify only a backup's checksum, and return a summary of the backup.

    This is much faster than ``verify``, which decodes all the data. Raises ManagerError if the file
    is not a backup, or has changed since it was written.
    """
    with _explaining_errors(path):
        verify_backup_checksum(path)
        return _describe(read_header(path))


def report_verification(path: Path, report: Report, progress: Report = silent) -> None:
    """Verify a backup, and report a summary of it and the time of its last entry."""
    header = _verified_header(path, progress)
    report(f"{path} is intact: {_describe(header)}.")
    if header.last_stamp_ms:
        unix_ms = header.last_stamp_ms + header.cluster_level.clock_offset_ms
        report(f"Its last entry is from {format_time(unix_ms)}.")


def _verified_header(path: Path, progress: Report) -> StateHeader:
    show = _share_reporter(_CHECKING, progress)
    with _explaining_errors(path):
        return verify_backup(path, lambda done, total: show(share_done(done, total)))


@contextmanager
def _explaining_errors(path: Path) -> Iterator[None]:
    """Wrap code that reads the backup at ``path``, and re-raise its errors as ManagerError."""
    try:
        if not path.is_file():
            raise ManagerError(f"{path} is not a file")
        yield
    except StateDbError as error:
        with path.open("rb") as file:
            if file.read(1) == b"{":
                raise ManagerError(
                    f"{path} is not a backup, but an export (lines of JSON). To load it into a running "
                    f"cluster: {cluster_command('import', str(path))}"
                ) from None
        raise ManagerError(str(error)) from error
    except OSError as error:
        raise ManagerError(str(error)) from error


def _verify_in_background(path: Path, progress: Report) -> str:
    """Like ``verify``, but check a large backup in a low-priority child process.

    That keeps the check from slowing down a node on the same machine. Also raises OSError.
    """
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
    # Verify in this process. Either the backup is small, or the child process has failed, and
    # verifying again raises an error that says why.
    return verify(path, progress)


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
    """Download a node's backup to ``path``, and return a summary of it.

    With ``whole``, also download the node's unapplied log entries, and include their writes in the
    backup. On failure, raise ManagerError and leave ``path`` unchanged.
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
        check_may_replace(path, partial)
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


def check_may_replace(path: Path, new: Path, *, may_go_back: bool = False) -> None:
    """Raise ManagerError unless ``path`` is free, or has an earlier backup of the data in ``new``.

    ``may_go_back`` permits a later backup of that data too. Also raises OSError.
    """
    if not (path.is_file() and path.stat().st_size):
        return
    try:
        old = read_backup_header(path)
    except StateDbError:
        old = None
    if old is None:
        why = "is no backup that this version can read"
    elif read_origin(path) != read_origin(new):
        why = "is a backup of another cluster's data"
    elif old.revision > read_header(new).revision and not may_go_back:
        why = "has later writes than the new backup"
    else:
        return
    raise ManagerError(
        f"{path} {why}, so it is not replaced. Name another file, or delete it first"
    )


def _download(
    source: Address, state: Path, log: Path | None, progress: Report, clock: Callable[[], float]
) -> None:
    """Download the node's state to the file ``state``, and sync it to disk.

    If ``log`` is given, also download the node's unapplied log entries to that file.
    """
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
    """Return a callback that takes the fraction done, and passes a line to ``progress``.

    ``step`` begins the line, as in "checking the backup: 40%, about 9 s left".
    """
    time_left = TimeLeft(clock)

    def show(share: float) -> None:
        progress(f"{step}: {share:.0%}{time_left.text(share)}")

    return show


def _await_first_byte(
    connection: socket.socket, source: Address, progress: Report, clock: Callable[[], float]
) -> bytes:
    """Wait for the first byte of the reply to BACKUP, and return it.

    The node first makes a local copy of its state, whose progress is polled meanwhile. Raises
    OSError if the node stops answering, or if the copy stalls.
    """
    deadline, answered_s = Deadline(clock, COPY_STALLED_S), clock()
    connection.settimeout(COPY_POLL_S)
    while not deadline.has_passed:
        with suppress(TimeoutError):
            first_byte = connection.recv(1)
            connection.settimeout(IDLE_TIMEOUT_S)
            return first_byte
        try:
            step = _copy_progress(source)
        except OSError:  # Tolerate this for a while, because a busy node may miss a poll.
            if clock() > answered_s + IDLE_TIMEOUT_S:
                raise
        else:
            answered_s = clock()
            progress(deadline.extend_on_step(str(source), step))
    raise TimeoutError(f"{source} has not finished the copy of its state. Check its disk")


def _copy_progress(source: Address) -> StepProgress:
    """Ask the node how far it has copied its state. Raises OSError if it does not answer."""
    with suppress(RefusedError):  # An error reply still shows that the node is alive.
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
    """Verify a backup in the child process of ``_verify_in_background``.

    It prints the fraction done, one number per line, for the parent to display.
    """

    def print_share(done: int, total: int) -> None:
        os.write(sys.stdout.fileno(), b"%f\n" % share_done(done, total))

    with in_background(int(sys.argv[2])):
        verify_backup(Path(sys.argv[1]), print_share)


if __name__ == "__main__":
    main()
