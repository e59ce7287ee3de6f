"""What is wrong at this node, in words for people. Raft knows of other troubles."""

from __future__ import annotations

import logging
from typing import Final

log = logging.getLogger(__name__)

ANOTHER_CLUSTER: Final = "another cluster"  # the trouble that also stops writes to an empty one


class Troubles:
    """A text for each subject; "" says that nothing is wrong. Any thread."""

    def __init__(self) -> None:
        self._texts: dict[str, str] = {}

    def note(self, about: str, text: str, level: int = logging.WARNING) -> None:
        """Let STATUS and the log say what is wrong; "" says that it is over."""
        if text and text != self._texts.get(about):
            log.log(level, "%s", text)
        self._texts[about] = text

    def about(self, subject: str) -> str:
        """What is wrong with it."""
        return self._texts.get(subject, "")

    def texts(self) -> list[str]:
        """All of them."""
        return list(self._texts.values())
