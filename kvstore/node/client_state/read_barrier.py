"""``SharedBarrier``: one read barrier for all reads of a pipeline, whatever stands between them.

A barrier that began after a read had arrived makes that read linearizable. So a client keeps its
latest barrier until more input arrives, or until it makes a request that is not a read.
"""

from typing import Final

from raft.requests.pending import PendingRequest

# A barrier brings the primary's time, by which keys expire. This bounds the age of that time.
AGE_S_MAX: Final = 0.05


class SharedBarrier:
    """The barrier of a client's latest read."""

    __slots__ = ("_expires_s", "passed")

    def __init__(self) -> None:
        self.passed: PendingRequest | None = None  # It is None until the barrier has succeeded.
        self._expires_s = 0.0

    def set_passed(self, barrier: PendingRequest, now_s: float) -> None:
        if self.passed is None:
            # Keep a copy, because the callback of ``barrier`` refers to all requests that shared it.
            passed = PendingRequest(barrier.term, 0.0, lambda _: None)
            passed.cluster_ms = barrier.cluster_ms
            self.passed, self._expires_s = passed, now_s + AGE_S_MAX

    def is_usable(self, now_s: float) -> bool:
        return self.passed is not None and now_s < self._expires_s
