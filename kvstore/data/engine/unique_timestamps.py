"""Unique timestamps for TIME, because applications build ids from them.

Redis runs one command after the other, so there two of them hardly ever see the same microsecond.
Here several nodes answer TIME, and many scripts run at the time of one entry.

Rule 1: each source counts on from its last timestamp if its clock has not passed that yet.
Rule 2: timestamps of different sources end with different digits. So sources need no coordination,
and it does no harm if the next primary's clock is slightly behind. Three digits are for scripts, by
the term of the primary that runs them, and the others for the nodes, and for the scripts that a
secondary runs.
Rule 3: if there are more members than digits for them, several share a digit, and take turns in the
tens.

Pure. The sources are ``kvstore/scripts/runner.py`` and ``kvstore/peers/time_command_clock.py``.
"""

from __future__ import annotations

import math
from typing import Final

_SCRIPT_DIGITS: Final = 3
_NODE_DIGITS: Final = 10 - _SCRIPT_DIGITS
# Instead of a digit: these scripts run on a secondary, and get that node's timestamps.
ASK_FOR_TIME: Final = -1
# If Unix time was set back by more than this, the timestamps follow it, as in Redis. Otherwise they
# would stand still for that long.
CLOCK_STEP_BACK_US: Final = 1_000_000


def timestamp_digit_for_term(term: int) -> int:
    """The last digit of what scripts get from TIME in this term."""
    return term % _SCRIPT_DIGITS


def node_timestamp_slot(position: int, members_count: int) -> tuple[int, int]:
    """The remainder and the modulus of a node's timestamps, by its position among the members.

    With up to seven members these are a last digit and 10, as in older versions.
    """
    group, digit = divmod(position, _NODE_DIGITS)
    groups_count = max(1, math.ceil(members_count / _NODE_DIGITS))
    return 10 * group + _SCRIPT_DIGITS + digit, 10 * groups_count


class UniqueTimestamps:
    """Generates one source's strictly increasing timestamps, in microseconds."""

    def __init__(self) -> None:
        self._last_us = 0
        self._latest_clock_us = 0  # the timestamps may run ahead of it

    def next(self, now_us: int, remainder: int, modulus: int = 10) -> int:
        """The first unused timestamp from ``now_us`` on that has this remainder."""
        if now_us <= self._latest_clock_us - CLOCK_STEP_BACK_US:
            self._last_us = self._latest_clock_us = 0
        self._latest_clock_us = max(self._latest_clock_us, now_us)
        free_us = max(now_us, self._last_us + 1)
        self._last_us = free_us + (remainder - free_us) % modulus
        return self._last_us
