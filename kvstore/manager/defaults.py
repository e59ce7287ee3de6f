"""The manager's defaults and texts that ``kv-cluster --help`` shows without loading the manager."""

from typing import Final

BASE_PORT_DEFAULT: Final = 6379
NODES_DEFAULT: Final = 3
TIMEOUT_S_DEFAULT: Final = 60.0
BY_OTHER_MEANS: Final = "A node that systemd or Docker runs is stopped and started there; a primary hands over by itself"
