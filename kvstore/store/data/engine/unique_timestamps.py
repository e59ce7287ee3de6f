"""Unique timestamps for TIME, because applications build ids from them.

Redis runs one command after the other, so two commands there hardly ever see the same microsecond.
Here several nodes answer TIME at once, and many scripts run under the timestamp of one log entry.
Each node is a *source* of timestamps, and the process that runs the primary's scripts is another.

Rule 1: a source never repeats a timestamp. If its clock has not passed its last timestamp yet, it
counts up from that timestamp.

Rule 2: timestamps are in microseconds, and each source has its own last decimal digit. So sources
never collide, and need no coordination. Each node has one of the digits 3 to 9. Scripts on a
secondary get their timestamps from the node.

Scripts on the primary use the digit 0, 1 or 2: the Raft term modulo 3. So the timestamps of
consecutive terms can't collide, even if the new primary's clock is slightly behind.

Rule 3: with more than seven members, several nodes share a last digit. The digits before it then
tell them apart: one node's timestamps may end in 03, 23, 43, and another's in 13, 33, 53.

This module reads no clock. The sources are ``kvstore/node/scripts/runner.py`` and
``kvstore/node/peers/time_command_clock.py``.
"""

import math
from typing import Final

_SCRIPT_DIGITS: Final = 3
_NODE_DIGITS: Final = 10 - _SCRIPT_DIGITS
# The script worker normally makes its own TIME values, and is given a last digit that keeps them
# unique. On a secondary it is given this constant instead, and asks the node for each value.
ASK_FOR_TIME: Final = -1
# If the system clock is set back by at least this much, TIME jumps back with it, as in Redis.
# Otherwise TIME, which must keep increasing, would nearly stand still until the clock had caught
# up.
CLOCK_STEP_BACK_US: Final = 1_000_000


def timestamp_digit_for_term(term: int) -> int:
    """Return the last digit of TIME's timestamps in the primary's scripts during this Raft term.

    Consecutive terms get different digits. So their timestamps can't collide, even if the new
    primary's clock is slightly behind the old primary's.
    """
    return term % _SCRIPT_DIGITS


def node_timestamp_slot(position: int, members_count: int) -> tuple[int, int]:
    """Return (remainder, modulus): the node uses only timestamps with that remainder for TIME.

    Each member gets a different remainder, so no two nodes return the same timestamp. ``position``
    is the node's index among the members. Up to seven members share the modulus 10, as older
    versions expect.
    """
    group, digit = divmod(position, _NODE_DIGITS)
    groups_count = max(1, math.ceil(members_count / _NODE_DIGITS))
    return 10 * group + _SCRIPT_DIGITS + digit, 10 * groups_count


class UniqueTimestamps:
    """Generates strictly increasing timestamps in microseconds, for one node or script worker."""

    def __init__(self) -> None:
        self._last_us = 0
        # The highest system time seen so far. The last generated timestamp can be higher, because
        # timestamps keep increasing even when the clock does not.
        self._latest_clock_us = 0

    def next(self, now_us: int, remainder: int, modulus: int = 10) -> int:
        """Return the next timestamp that is at least ``now_us`` and has this remainder.

        Each node uses a different ``remainder`` modulo ``modulus``, so their timestamps never
        collide.
        """
        if now_us <= self._latest_clock_us - CLOCK_STEP_BACK_US:
            self._last_us = self._latest_clock_us = 0
        self._latest_clock_us = max(self._latest_clock_us, now_us)
        free_us = max(now_us, self._last_us + 1)
        self._last_us = free_us + (remainder - free_us) % modulus
        return self._last_us
