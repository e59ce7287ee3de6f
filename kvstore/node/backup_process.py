"""The child process that writes and verifies a scheduled backup, and the node's side of it.

Copying, hashing and verifying take about ten seconds of processor for a million keys. At the node's
own priority, that would take the processor from clients wherever it is short.

Rule: the node saves nothing while the child reads ``state.db``. The child closes its stdout when it
has a copy, so that saves need not wait for the rest.

Thread ``backups`` starts the child, and waits for it.
"""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import AbstractContextManager, ExitStack, closing
from pathlib import Path

from kvstore.state.background_process import in_background, start_module
from kvstore.state.snapshots import SnapshotReader, StateCopy, verify_backup
from kvstore.state.state_schema import StateDbError, keep_temporary_files_in
from raft.core.errors import StateError
from raft.storage.disk import write_new_file
from raft.storage.large_files import await_freed


def back_up_in_child(path: Path, pause_saves: AbstractContextManager[StateCopy]) -> None:
    """Write the saved state to ``path``, sync it, and verify it.

    Raises StateError with the child's reason, or OSError if it can't be started.
    """
    with ExitStack() as stack:
        with pause_saves as copy:
            paths = (str(each.absolute()) for each in (path, copy.source, copy.target))
            args = *paths, str(copy.cache_bytes), str(os.getpid())
            child = start_module(__name__, args, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
            stack.enter_context(child)
            assert child.stdout is not None
            child.stdout.read()
        _, output = child.communicate()
    if child.returncode < 0:
        raise StateError(f"the process that writes {path} was killed by signal {-child.returncode}")
    if child.returncode:
        # The last line is the message of ``main``, or the exception of a traceback.
        raise StateError(output.decode(errors="replace").strip().rpartition("\n")[2])


# ---- The child process ----


def _back_up(path: Path, copy: StateCopy) -> None:
    keep_temporary_files_in(copy.source.parent)
    header, fd = copy.write()
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # closes the pipe
    with closing(SnapshotReader(header, fd)) as reader:
        write_new_file(path, reader.chunks())
    try:
        verify_backup(path)
    except StateDbError as error:
        raise StateError(f"its check failed: {error}") from error


def main() -> None:
    """Make the backup that the arguments of ``back_up_in_child`` describe."""
    path, source, target, cache_bytes, node_pid = sys.argv[1:]
    try:
        with in_background(int(node_pid)):
            _back_up(Path(path), StateCopy(Path(source), Path(target), int(cache_bytes)))
            await_freed()
    except (OSError, StateError) as error:
        sys.exit(" ".join(str(error).splitlines()))


if __name__ == "__main__":
    main()
