"""*Long steps*: a node's tasks that take longer the more data it has, such as loading its keys.

This module names the steps, and formats their progress as text. A node reports its current step in
the field ``progress`` of STATUS. Only the primary reports that a node is receiving a snapshot, and
``kvstore/health/cluster_checks.py`` turns that into a step. ``kvstore/manager/deadline.py`` extends
the manager's timeouts while a step makes progress.
"""

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

# A node's lengthy task, such as loading its data, counts as stalled if it gets no further for this
# long. The task then hangs, or keeps starting over. The limit is high because some work reports no
# progress. For example, sqlite's integrity check takes minutes with ten million keys.
STALLED_S: Final = 300.0


class Step(StrEnum):
    """A slow task that a node can be busy with. A newer node may report tasks not listed here."""

    PREPARING = "preparing"  # The node copies its saved state, for another node or a backup.
    CHECKING = "checking"  # The node verifies a snapshot that it has received.
    LOADING = "loading"  # The node loads its saved state, a snapshot or a backup into memory.
    # At its first start, a node may read the data files of a Redis, and then save their keys.
    READING_REDIS = "reading"
    SAVING_REDIS = "saving"
    # A follower is waiting for the primary's snapshot, or is receiving it. The follower reports
    # neither state itself. Tools such as ``kv-cluster`` read both from the primary's status.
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
    """A node's progress in a lengthy task. STATUS has the same fields in ``progress``."""

    step: str
    share: float | None = None  # how much is done, from 0 to 1; None if that is not known


def share_done(done: int, total: int) -> float:
    """Return the part of a task that is done, from 0 to 1, even if ``total`` is 0 or too low."""
    return done / max(total, done, 1)


def parse_progress(fields: object) -> StepProgress | None:
    """Parse the field ``progress`` of STATUS; None if the node reports no lengthy task."""
    if not (isinstance(fields, dict) and isinstance(step := fields.get("step"), str)):
        return None
    share = fields.get("share")
    return StepProgress(step, share if isinstance(share, int | float) and 0 <= share <= 1 else None)


def progress_text(progress: StepProgress) -> str:
    """Return the text that follows a node's name, such as "is loading its data: 40%"."""
    text = _TEXTS.get(progress.step, f"is in the step {progress.step!r}")
    return text if progress.share is None else f"{text}: {progress.share:.0%}"


def loading_text(share: float) -> str:
    """Describe a starting node's progress, without its name. ``share`` is the fraction loaded."""
    return progress_text(StepProgress(Step.LOADING, share)) if share else "is starting"
