"""Finds free ports, also while other processes do the same, as in parallel test runs."""

from __future__ import annotations

import secrets
import socket
from collections import deque
from typing import Final

from kvstore.settings.config import PEER_PORT_OFFSET
from kvstore.text.progress_reports import ManagerError
from raft.transport.sockets import AddressError, PortTakenError, listen

# Ports for peers are 10,000 higher, and then still below 32,768: from there on Linux gives ports to
# outgoing connections. A block has room for the nodes that a cluster adds later.
_BLOCKS: Final = range(10_000, 20_000, 10)
_RESERVATIONS_MAX: Final = 16
_reservations: Final[deque[socket.socket]] = deque()  # this process's latest, the oldest first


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
    """``count`` consecutive ports that are free now, together with their ports for peers."""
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
    """Reserve a block of ports against other callers, in any process. False if one of them has it.

    A port looks free until its node has started, and again while that restarts. The lock is the UDP
    port of the same number, which does not hinder the node, and ends with this process.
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
