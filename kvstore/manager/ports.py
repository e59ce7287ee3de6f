"""Finds free ports."""

from __future__ import annotations

import secrets

from kvstore.progress_reports import ManagerError
from kvstore.settings.config import PEER_PORT_OFFSET
from raft.transport.sockets import AddressError, PortTakenError, listen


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
        # Ports for peers are 10,000 higher, and then still below 32,768: from there on Linux gives
        # ports to outgoing connections.
        first = 10_000 + secrets.randbelow(10_000)
        ports = list(range(first, first + count))
        peer_ports = [port + PEER_PORT_OFFSET for port in ports]
        if all(is_port_free("127.0.0.1", port) for port in (*ports, *peer_ports)):
            return ports
    raise ManagerError(f"no {count} free ports in a row were found")
