"""The child process that writes and verifies a scheduled backup, and the code that starts it.

Copying, hashing and verifying take about ten seconds of processor time for a million keys. A
low-priority child process does that work, so that it does not slow down clients on a busy machine.

Rule: the node does not save its state while the child reads ``state.db``. The child reports as soon
as it has made its own copy, so that saves need not wait for the hashing and verifying too.

The thread ``backups`` starts the child and waits for it. It kills the child if the node stops.
"""

import os
import selectors
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, closing
from pathlib import Path
from typing import Final

from kvstore.node.persistence.snapshots import SnapshotReader, StateCopy, verify_backup
from kvstore.node.persistence.state_schema import StateDbError, keep_temporary_files_in
from kvstore.system.background_process import in_background, start_module
from raft.core.errors import StateError
from raft.storage.disk import sync, write_new_file
from raft.storage.large_files import await_freed

# The child writes this byte to its stdout when it has finished reading ``state.db``.
_HAS_COPY: Final = b"\0"
_STOP_CHECK_S: Final = 0.1


def back_up_in_child(
    path: Path,
    pause_saves: AbstractContextManager[StateCopy],
    stopping: threading.Event,
    *,
    is_on_data_disk: bool = False,
) -> None:
    """Have a child process write the saved state to ``path``, sync it, and verify it.

    While the child reads the state file, the node can't save its state. That pause must be short,
    but ``path`` may be on a slow disk. So unless ``is_on_data_disk``, the child first makes a quick
    copy in the data directory. The child is killed once ``stopping`` is set.

    Raises StateError if the child fails, or OSError if it can't be started.
    """
    with ExitStack() as stack:
        with pause_saves as copy:
            target = path if is_on_data_disk else copy.target
            paths = (str(each.absolute()) for each in (path, copy.source, target))
            args = *paths, str(copy.cache_bytes), str(os.getpid())
            child = start_module(__name__, args, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
            pieces = _read_output(stack.enter_context(child), stopping)
            output = b""
            while _HAS_COPY not in output and (piece := next(pieces, b"")):
                output += piece
        output += b"".join(pieces)
    if child.returncode < 0:
        raise StateError(f"the process that writes {path} was killed by signal {-child.returncode}")
    if child.returncode:
        # The last line of the output says why: it is the child's error message, or the exception at
        # the end of a traceback.
        text = output.replace(_HAS_COPY, b"").decode(errors="replace")
        raise StateError(text.strip().rpartition("\n")[2])


def _read_output(child: subprocess.Popen[bytes], stopping: threading.Event) -> Iterator[bytes]:
    """Yield the child's output until it has exited, and kill it once ``stopping`` is set."""
    assert child.stdout is not None
    with selectors.DefaultSelector() as selector:
        selector.register(child.stdout, selectors.EVENT_READ)
        while not stopping.is_set():
            if not selector.select(_STOP_CHECK_S):
                continue
            if not (piece := os.read(child.stdout.fileno(), 4096)):
                return
            yield piece
    child.kill()
    child.wait()


# ---- The child process ----


def _back_up(path: Path, copy: StateCopy) -> None:
    keep_temporary_files_in(copy.source.parent)
    header, fd = copy.write()
    os.write(sys.stdout.fileno(), _HAS_COPY)
    with closing(SnapshotReader(header, fd)) as reader:
        if copy.target == path:
            sync(fd)
        else:
            write_new_file(path, reader.chunks())
    try:
        verify_backup(path)
    except StateDbError as error:
        raise StateError(f"its check failed: {error}") from error


def main() -> None:
    """Run the child process: make the backup that the command line describes."""
    path, source, target, cache_bytes, node_pid = sys.argv[1:]
    try:
        with in_background(int(node_pid)):
            _back_up(Path(path), StateCopy(Path(source), Path(target), int(cache_bytes)))
            await_freed()
    except (OSError, StateError) as error:
        sys.exit(" ".join(str(error).splitlines()))


if __name__ == "__main__":
    main()
