"""``--backup-command``: the operator's command that copies a scheduled backup off the machine.

Rule 1: only one run is in progress at a time, and each run copies the newest backup. A failed run
is retried until it succeeds, or until there is a newer backup to copy instead. So a slow or failing
command builds up no queue.
Rule 2: the file ``kv-CLUSTER.copied``, beside the backups, names the last backup that the command
has copied. So a restarted node, or another one that shares the folder, does not copy it again.
Rule 3: the command's arguments and output may hold secrets, so clients see neither. The output
goes only to the node's log.

The thread ``backups`` calls this module. Each run has its own thread, ``backup-command``.
"""

import logging
import re
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from kvstore.settings.config import Settings
from kvstore.settings.validation import explain_unusable_program
from kvstore.system.child_process import run_supervised
from kvstore.text import manual_links
from raft.node import RaftNode
from raft.util.clock import Clock

log = logging.getLogger(__name__)

RETRY_S: Final = 60.0
PLACEHOLDER: Final = "{}"  # stands for the backup's path in the command, as in ``find -exec``
# An argument with spaces or quotes is probably a script or JSON. A {} in it may mean something
# else, so it is not replaced by the backup's path.
_IS_CODE: Final = re.compile(r"""[\s"']""")
_SCRIPT_HINT: Final = (
    "--backup-command: {} is not replaced in an argument with spaces or quotes. Pass the "
    """path to a script as an argument: sh -c 'cp "$1" /mnt' sh {}"""
)


def with_path(args: Sequence[str], path: str) -> list[str]:
    """Return ``args`` with each {} replaced by ``path``. If none is replaced, append ``path``."""
    filled = [arg if _IS_CODE.search(arg) else arg.replace(PLACEHOLDER, path) for arg in args]
    return filled if filled != [*args] else [*args, path]


class BackupCommand:
    """Runs ``--backup-command`` on a background thread, and remembers whether it failed."""

    def __init__(self, settings: Settings, node: RaftNode, clock: Clock) -> None:
        self._settings, self._node, self._clock = settings, node, clock
        # The backup that ``--backup-command`` is copying right now, if any. While this is set, only
        # the thread ``backup-command`` changes the fields below.
        self.in_use: Path | None = None
        self._failure = ""  # why the last run failed; "" if it succeeded
        self._failed: Path | None = None  # the backup that the last run failed to copy
        self._retry_s = 0.0  # the monotonic time from which a failed run may be retried

    @property
    def _record(self) -> Path:
        return self._settings.backup_to / f"kv-{self._node.identity.cluster_id}.copied"

    def last_copied(self) -> str:
        """Return the name of the last backup that the command has copied, or "". Raises OSError."""
        try:
            return self._record.read_text(errors="replace").strip()
        except FileNotFoundError:
            return ""

    def run_if_due(self, backup: Path | None) -> None:
        """Start ``--backup-command`` to copy ``backup`` off-site, unless it was copied already.

        Does nothing while the command is still running, or within RETRY_S after it has failed for
        this backup. ``backup`` is None if this node has no backup to copy. Raises OSError.
        """
        if self.in_use is not None:
            return
        if backup is None or backup.name == self.last_copied():
            # Forget any earlier failure, because this node has nothing left to copy. For example,
            # another node may be making the backups by now.
            self._failure = ""
        elif backup != self._failed or self._clock.now_s() >= self._retry_s:
            self.in_use = backup
            try:
                threading.Thread(
                    target=self._run, args=(backup,), name="backup-command", daemon=True
                ).start()
            except RuntimeError:
                self._finish(backup, "could not be started: the task limit is reached")

    def alarm_text(self) -> str:
        """Return an alarm text if ``--backup-command`` can't be found or has failed; else "".

        Every node that may have to take over the backups checks that the program exists, so the
        operator learns of a missing one early. The node starts anyway: if nodes refused to start
        for lack of an upload tool, the cluster could lose its majority.
        """
        settings = self._settings
        if not settings.learner and (why := explain_unusable_program(settings.backup_command[0])):
            problem = f"names a program that {why}"
        elif failure := self._failure:
            problem = f"{failure}, and is retried. This node's log has its output"
        else:
            return ""
        return f"--backup-command {problem}. See {manual_links.OFF_SITE}"

    # ---- Thread backup-command ----

    def _run(self, backup: Path) -> None:
        argv = with_path(self._settings.backup_command, str(backup.absolute()))
        failure, output = run_supervised(argv, self._settings.backup_command_timeout_s)
        level = logging.ERROR if failure else logging.INFO
        for line in filter(None, output.splitlines()):
            log.log(level, "backup command output: %s", line)
        if failure and any(PLACEHOLDER in arg for arg in argv):
            log.error("%s", _SCRIPT_HINT)
        if not failure:
            draft = self._record.with_suffix(f".{self._node.identity.member_id}")
            try:
                draft.write_text(f"{backup.name}\n")
                # This file names the last backup for which ``--backup-command`` succeeded. It needs
                # no fsync: if a crash loses it, the command just runs a second time.
                draft.replace(self._record)
            except OSError as error:
                failure = f"ran, but that could not be recorded: {error.strerror}"
        log.log(level, "backup command %s path=%s", failure or "succeeded", backup)
        self._finish(backup, failure)

    def _finish(self, backup: Path, failure: str) -> None:
        self._failure, self._failed = failure, backup if failure else None
        self._retry_s = self._clock.now_s() + RETRY_S
        self.in_use = None
