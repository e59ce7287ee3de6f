"""Alarms: human-readable problems of this node. Raft reports its own separately."""

from __future__ import annotations

import logging
from typing import Final

log = logging.getLogger(__name__)

ANOTHER_CLUSTER: Final = "another cluster"  # this alarm also blocks writes to an empty cluster


class Alarms:
    """The current alarm text for each subject, or "" for none. Any thread."""

    def __init__(self) -> None:
        self._texts: dict[str, str] = {}

    def set_alarm(self, about: str, text: str, level: int = logging.WARNING) -> None:
        """Raise an alarm in STATUS and the log. An empty text clears it."""
        if text and text != self._texts.get(about):
            log.log(level, "%s", text)
        self._texts[about] = text

    def text_for(self, subject: str) -> str:
        """Return the subject's alarm, or ""."""
        return self._texts.get(subject, "")

    def texts(self) -> list[str]:
        """Return the texts of all subjects, including cleared (empty) ones."""
        return list(self._texts.values())
