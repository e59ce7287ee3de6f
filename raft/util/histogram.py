"""A latency histogram with power-of-two buckets."""


class LatencyHistogram:
    """Counts durations. A lost count now and then does no harm, so there is no lock."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self.total_s = 0.0
        # counts[n] is the number of durations from 2**(n-1) to below 2**n microseconds. counts[0]
        # is for those below one microsecond.
        self.counts = [0] * 64

    def record(self, duration_s: float, count: int = 1) -> None:
        """Record ``count`` samples of this duration."""
        self.total_s += duration_s * count
        self.counts[int(duration_s * 1e6).bit_length()] += count
