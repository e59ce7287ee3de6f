"""The steps of a node that take longer the more data it has, and how people are told of them.

A node names its step in the field ``progress`` of STATUS. ``kvstore/health/cluster_checks.py`` adds
the steps that only other nodes can see, and ``kvstore/manager/deadline.py`` waits for all of them.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

# A step that gets no further for this long hangs, or begins again and again. Some of its work can't
# be measured, such as sqlite's integrity check, and that takes minutes with ten million keys.
STALLED_S: Final = 300.0


class Step(StrEnum):
    """The names of the steps. A newer node may know more."""

    PREPARING = "preparing"  # It copies its saved state, for another node or for a backup.
    CHECKING = "checking"  # It verifies a snapshot that it has received.
    LOADING = "loading"  # It loads its saved state, a snapshot or a backup into memory.
    READING_REDIS = "reading"  # A first start reads Redis' files, and then saves their keys.
    SAVING_REDIS = "saving"
    # STATUS has neither of these two. Tools derive them from what the primary says of its members.
    AWAITING_COPY = "awaiting_copy"
    RECEIVING = "receiving"


_TEXTS: Final[dict[str, str]] = {
    Step.PREPARING: "is preparing a copy of its data",
    Step.CHECKING: "is checking the copy of the data",
    Step.LOADING: "is loading its data",
    Step.READING_REDIS: "is loading Redis' data",
    Step.SAVING_REDIS: "is saving the data that it has loaded from Redis",
    Step.AWAITING_COPY: "waits while the primary prepares a copy of the data",
    Step.RECEIVING: "is copying the data",
}


@dataclass(frozen=True, slots=True)
class StepProgress:
    """How far a node has got in a step. Its fields are those of the JSON object in STATUS."""

    step: str
    share: float | None = None  # It runs from 0 to 1, and is None if it is not known.


def parse_progress(fields: object) -> StepProgress | None:
    """The field ``progress`` of STATUS; None if the node is in no step, or too old to say."""
    if not (isinstance(fields, dict) and isinstance(step := fields.get("step"), str)):
        return None
    share = fields.get("share")
    return StepProgress(step, share if isinstance(share, int | float) and 0 <= share <= 1 else None)


def progress_text(progress: StepProgress) -> str:
    """What is said of a node in this step, after its name."""
    text = _TEXTS.get(progress.step, f"is in the step {progress.step!r}")
    return text if progress.share is None else f"{text}: {progress.share:.0%}"
