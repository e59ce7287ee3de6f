"""Verifies a scheduled backup in a child process, which is this module.

Thread ``backups`` starts the child, and waits for it.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from kvstore.state.background_process import in_background, start_module
from kvstore.state.snapshots import verify_backup
from kvstore.state.state_schema import StateDbError
from raft.core.errors import StateError


def verify_in_child(path: Path) -> None:
    """Run ``verify_backup`` in a child process.

    Raises StateError with the child's reason, or OSError if it can't be started.
    """
    args = str(path.absolute()), str(os.getpid())
    with start_module(__name__, args, stderr=subprocess.PIPE) as child:
        _, output = child.communicate()
    if child.returncode < 0:
        raise StateError(f"the check of {path} was killed by signal {-child.returncode}")
    if child.returncode:
        # The last line is the message of ``main``, or the exception of a traceback.
        reason = output.decode(errors="replace").strip().rpartition("\n")[2]
        raise StateError(f"its check failed: {reason}")


def main() -> None:
    """Verify the backup that the first argument names. The second is the node's pid."""
    try:
        with in_background(int(sys.argv[2])):
            verify_backup(Path(sys.argv[1]))
    except (OSError, StateDbError) as error:
        sys.exit(" ".join(str(error).splitlines()))


if __name__ == "__main__":
    main()
