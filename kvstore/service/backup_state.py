"""The state of the scheduled backups, for STATUS and the metrics."""

from __future__ import annotations

import time
from typing import NamedTuple


class BackupState(NamedTuple):
    """What this node knows from its backup folder. Thread ``backups`` replaces it as a whole."""

    every_s: float
    node_id: str | None = None  # of the node that makes the backups now
    # When the last good backup was made: with --backup-command, the last one that it has copied.
    good_unix_s: float | None = None
    has_failed: bool = False  # this node's last backup, or its --backup-command

    @property
    def age_s(self) -> float | None:
        """The age of the last good backup; None if this node knows of none."""
        return None if self.good_unix_s is None else max(0.0, time.time() - self.good_unix_s)

    def status_fields(self) -> dict[str, object]:
        """The value of ``backup`` in STATUS."""
        age_s = self.age_s
        return {
            "every_seconds": round(self.every_s),
            "node_id": self.node_id,
            "age_seconds": None if age_s is None else round(age_s),
            "failed": self.has_failed,
        }
