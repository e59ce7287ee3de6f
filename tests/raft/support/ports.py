"""Finds free ports for the nodes of a test."""

import secrets
import socket
from collections import deque
from contextlib import ExitStack, suppress
from typing import Final

from raft.transport.sockets import PortTakenError, listen

# These ports are below 32,768, where Linux's range of ephemeral ports begins.
_BLOCKS: Final = range(10_000, 19_900, 10)
_RESERVATIONS_MAX: Final = 16
_reservations: Final[deque[ExitStack]] = deque()


def find_free_ports(count: int) -> list[int]:
    """Return ``count`` consecutive free ports, reserved against tests that run in parallel.

    A TCP port looks free until its node listens. So each block of ports is reserved by binding the
    UDP port of the same number. KV Store's clusters follow the same convention.
    """
    for _ in range(1000):
        first = secrets.choice(_BLOCKS)
        ports = list(range(first, first + count))
        with suppress(OSError, PortTakenError), ExitStack() as stack:
            for port in ports[:: _BLOCKS.step]:
                stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)).bind(("127.0.0.1", port))
            for port in ports:
                listen("127.0.0.1", port).close()
            _reservations.append(stack.pop_all())
            if len(_reservations) > _RESERVATIONS_MAX:
                _reservations.popleft().close()
            return ports
    raise AssertionError(f"no {count} free ports in a row were found")
