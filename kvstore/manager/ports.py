"""Finds free ports, also while other processes do the same, as in parallel test runs."""

import secrets
import socket
from collections import deque
from typing import Final

from kvstore.settings.config import PEER_PORT_OFFSET
from kvstore.text.progress_reports import ManagerError
from raft.transport.sockets import AddressError, PortTakenError, listen

# The first ports of the blocks from which client ports are chosen. A block has ten ports, so a
# cluster can add nodes later. Peer ports are 10,000 higher, which keeps them below 32,768, where
# Linux begins to assign ports to outgoing connections.
_BLOCKS: Final = range(10_000, 20_000, 10)
_RESERVATIONS_MAX: Final = 16
# The UDP sockets that this process holds as locks, oldest first. Each stands for a range of ten TCP
# ports (see ``_reserve_block``).
_reservations: Final[deque[socket.socket]] = deque()


def is_port_free(host: str, port: int) -> bool:
    """Whether a process can listen there. Raises ManagerError if the address itself is wrong."""
    try:
        listen(host, port).close()
    except PortTakenError:
        return False
    except AddressError as error:
        raise ManagerError(str(error)) from error
    return True


def find_free_ports(count: int) -> list[int]:
    """Return ``count`` consecutive free ports whose corresponding peer ports are free too."""
    for _ in range(1000):
        first = secrets.choice(_BLOCKS)
        ports = list(range(first, first + count))
        peer_ports = [port + PEER_PORT_OFFSET for port in ports]
        if all(map(_reserve_block, ports[:: _BLOCKS.step])) and all(
            is_port_free("127.0.0.1", port) for port in (*ports, *peer_ports)
        ):
            return ports
    raise ManagerError(f"no {count} free ports in a row were found")


def _reserve_block(first_port: int) -> bool:
    """Reserve the ten TCP ports from ``first_port`` on. Return False if they are already reserved.

    A TCP port looks free until its node has started, and again during a restart. So we bind UDP
    port ``first_port``, as a lock that all processes see. The OS releases it when this process
    exits.
    """
    lock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    try:
        lock.bind(("127.0.0.1", first_port))
    except OSError:
        lock.close()
        return False
    _reservations.append(lock)
    if len(_reservations) > _RESERVATIONS_MAX:
        _reservations.popleft().close()
    return True
