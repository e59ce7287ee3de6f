"""``ClosedTokens``: remembers which connections of proxies this node has closed on purpose.

If a connection to a node breaks, the proxy moves it to another node. It must not do so after CLIENT
KILL, but to the proxy a killed socket looks the same as a broken one. So the proxy first asks the
node (ONCE PROBE) whether it closed the connection on purpose. A *token* is the identifier by which
the proxy names the connection.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from typing import Final

# How many closed connections are remembered. One CLIENT KILL may close all clients at once, so this
# is well above the default of --max-clients.
TOKENS_MAX: Final = 20_000


class ClosedTokens:
    """The ids of the last TOKENS_MAX proxy connections that this node closed on purpose.

    Any thread may use this class.
    """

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
