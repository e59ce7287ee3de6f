"""``ClosedTokens``: which connections of proxies this node has closed on purpose.

A closed socket looks the same after CLIENT KILL as after a failure. So the proxy asks with ONCE
PROBE before it continues its client's connection elsewhere.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from typing import Final

TOKENS_MAX: Final = 20_000  # twice the default of --max-clients, which one CLIENT KILL may close


class ClosedTokens:
    """The tokens of the latest such connections. Any thread."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._tokens: OrderedDict[bytes, None] = OrderedDict()

    def __contains__(self, token: bytes) -> bool:
        return token in self._tokens

    def add(self, token: bytes) -> None:
        with self._lock:
            self._tokens[token] = None
            if len(self._tokens) > TOKENS_MAX:
                self._tokens.popitem(last=False)
