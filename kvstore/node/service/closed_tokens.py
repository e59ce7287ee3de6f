"""``ClosedTokens``: remembers which connections of proxies this node has closed on purpose.

If a connection to a node breaks, the proxy moves it to another node. It must not do so after CLIENT
KILL, but to the proxy a killed socket looks the same as a broken one. So the proxy first asks the
node (ONCE PROBE) whether it closed the connection on purpose. A *token* is the identifier by which
the proxy names the connection.
"""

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
        # For each token, whether the connection was closed for being idle.
        self._tokens: OrderedDict[bytes, bool] = OrderedDict()

    def was_idle(self, token: bytes) -> bool | None:
        """Whether the connection was closed for being idle. None if it is not remembered."""
        return self._tokens.get(token)

    def add(self, token: bytes, *, is_idle: bool) -> None:
        with self._lock:
            self._tokens[token] = is_idle
            if len(self._tokens) > TOKENS_MAX:
                self._tokens.popitem(last=False)
