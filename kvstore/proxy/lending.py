"""``Lending``: decides whether a new client borrows connections from the pool. No I/O.

A client with a connection of its own is visible in CLIENT LIST. But a connection is costly to open,
at the start and again after each failover. So without ``--pool``, only a few clients get one, and
only while clients do not come and go quickly. A client keeps the way that it has begun with.
"""

import math
from collections import deque
from typing import Final

# While this many clients are connected, a new one borrows.
OWN_CONNECTIONS_MAX: Final = 64
# If VISITS_MAX clients have come and gone within VISITS_S, new ones borrow for LENDING_S.
VISITS_MAX: Final = 32
VISITS_S: Final = 1.0
LENDING_S: Final = 10.0


class Lending:
    """Watches how many clients there are, and how quickly they change."""

    def __init__(self, *, is_always: bool) -> None:
        self._until_s = math.inf if is_always else -math.inf
        self._visits_s = deque[float](maxlen=VISITS_MAX)  # when the last brief clients had come

    def should_lend(self, clients_count: int, time_s: float) -> bool:
        """Whether a client that arrives now, beside ``clients_count`` others, should borrow."""
        return clients_count >= OWN_CONNECTIONS_MAX or time_s < self._until_s

    def on_client_gone(self, accepted_s: float, time_s: float) -> None:
        if time_s - accepted_s < VISITS_S:
            self._visits_s.append(accepted_s)
            if len(self._visits_s) == VISITS_MAX and time_s - self._visits_s[0] < VISITS_S:
                self._until_s = max(self._until_s, time_s + LENDING_S)
