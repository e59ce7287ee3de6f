"""``--backup-command``: the operator's command that copies a scheduled backup off the machine.

Rule 1: one run at a time, for the newest backup. It is retried until it succeeds, or a newer backup
takes its place. So a slow or failing command builds up no queue.
Rule 2: the file ``kv-CLUSTER.copied``, beside the backups, names the last backup for which it has
succeeded. So a restarted node, or another one that shares the folder, continues correctly.
Rule 3: the arguments and the output may hold secrets. Clients see neither: the output goes to the
log alone.

Thread ``backups`` calls this. Each run has a thread ``backup-command``.
"""

from __future__ import annotations

import logging
import re
import shutil
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from kvstore.settings.config import Settings
from kvstore.system.child_process import run_supervised
from kvstore.text import manual_links
from raft.node import RaftNode
from raft.util.clock import Clock

log = logging.getLogger(__name__)

RETRY_S: Final = 60.0
PLACEHOLDER: Final = "{}"  # as in find -exec
# An argument with these is a script or JSON. Its {} may mean something else, such as find's files.
_IS_CODE: Final = re.compile(r"""[\s"']""")
_SCRIPT_HINT: Final = (
    "--backup-command: {} is not replaced in an argument with spaces or quotes. Pass the "
    """path to a script as an argument: sh -c 'cp "$1" /mnt' sh {}"""
)


def with_path(args: Sequence[str], path: str) -> list[str]:
    """The command with the path in place of each placeholder; without one, the path comes last."""
    filled = [arg if _IS_CODE.search(arg) else arg.replace(PLACEHOLDER, path) for arg in args]
    return filled if filled != [*args] else [*args, path]


class BackupCommand:
    """Runs the command in the background, and remembers how that went."""

    def __init__(self, settings: Settings, node: RaftNode, clock: Clock) -> None:
        self._settings, self._node, self._clock = settings, node, clock
        # The backup that the command is reading. While it is set, thread ``backup-command`` owns
        # the fields below.
        self.in_use: Path | None = None
        self._failure = ""  # of the last run
        self._failed: Path | None = None  # its backup
        self._retry_s = 0.0  # monotonic

    @property
    def _record(self) -> Path:
        return self._settings.backup_to / f"kv-{self._node.identity.cluster_id}.copied"

    def last_copied(self) -> str:
        """The name of the last backup for which the command has succeeded, or "". Raises OSError."""
        try:
            return self._record.read_text(errors="replace").strip()
        except FileNotFoundError:
            return ""

    def run_if_due(self, backup: Path | None) -> None:
        """Start the command, unless it runs, has copied this backup, or has just failed at it.

        None: this node has no backup to copy. Raises OSError.
        """
        if self.in_use is not None:
            return
        if backup is None or backup.name == self.last_copied():
            self._failure = ""  # another node has taken over
        elif backup != self._failed or self._clock.now_s() >= self._retry_s:
            self.in_use = backup
            try:
                threading.Thread(
                    target=self._run, args=(backup,), name="backup-command", daemon=True
                ).start()
            except RuntimeError:
                self._finish(backup, "could not be started: the task limit is reached")

    def alarm_text(self) -> str:
        """What is wrong with the command, or "".

        Every node that may make backups looks for the program, so that a failover brings no
        surprise. But it starts without it: a missing upload tool must not cost the majority.
        """
        if not self._settings.learner and shutil.which(self._settings.backup_command[0]) is None:
            problem = "names a program that is missing or not executable"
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
                draft.replace(self._record)  # no sync: at worst the command runs again
            except OSError as error:
                failure = f"ran, but that could not be recorded: {error.strerror}"
        log.log(level, "backup command %s path=%s", failure or "succeeded", backup)
        self._finish(backup, failure)

    def _finish(self, backup: Path, failure: str) -> None:
        self._failure, self._failed = failure, backup if failure else None
        self._retry_s = self._clock.now_s() + RETRY_S
        self.in_use = None
