"""The marker file ``halted``: this node stopped serving because its data differs from its peers'.

The file lies in the data directory, and holds the reason, for the operator. The node checks only
that it exists, so the halt is recorded even if a full disk leaves the file empty.
"""

import logging
import threading
from pathlib import Path
from typing import Final

from raft.apply.hash_check import HashCheck
from raft.storage.disk import sync_directory, write_new_file

log = logging.getLogger(__name__)

NAME: Final = "halted"
REASON_BYTES_MAX: Final = 1024


class HaltFile:
    """Keeps a file in the data directory while this node is halted because its state hash differed.

    The file makes the halt outlast a restart.
    """

    def __init__(self, directory: Path, hash_check: HashCheck) -> None:
        """Keep the node halted after a restart, if ``directory`` has a file ``halted``.

        Raises OSError.
        """
        self._path = directory / NAME
        self._hash_check = hash_check
        self._lock = threading.Lock()  # held while the file changes; guards the next two fields
        self._exists = self._path.exists()
        self._has_failed = False  # whether the last attempt to change the file failed
        if self._exists:
            with self._path.open("rb") as file:
                reason = " ".join(file.read(REASON_BYTES_MAX).decode(errors="replace").split())
            hash_check.resume_halt(
                f"{reason or 'the state of this node differed from the others'}. That was before this "
                f"start ({self._path}): it serves again if its state turns out to equal a leader's"
            )
            log.critical("%s", hash_check.halt_reason)

    def update(self) -> None:
        """Create the file ``halted`` if a state hash mismatch has halted the node; else remove it.

        A disk error is only logged. The next call tries again.
        """
        with self._lock:
            reason = self._hash_check.halt_reason
            if bool(reason) == self._exists:
                return
            try:
                if reason:
                    write_new_file(self._path, [reason.encode(), b"\n"])
                else:
                    self._path.unlink(missing_ok=True)
                sync_directory(self._path.parent)
            except OSError as error:
                if not self._has_failed:
                    log.error("a restart may not know whether this node has halted: %s", error)
                self._has_failed = True
                return
            self._exists, self._has_failed = bool(reason), False
            if not reason:
                log.warning("the state of this node equals the leader's, so it serves again")
