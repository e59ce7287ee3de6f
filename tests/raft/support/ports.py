"""Ports for the nodes of a test."""

from __future__ import annotations

import secrets

from raft.transport.sockets import PortTakenError, listen


def find_free_ports(count: int) -> list[int]:
    """``count`` consecutive ports of this host that are free now."""
    for _ in range(1000):
        # Below 32,768: from there on Linux gives ports to outgoing connections, and one of those
        # could take a port before its node listens.
        first = 10_000 + secrets.randbelow(20_000)
        ports = list(range(first, first + count))
        try:
            for port in ports:
                listen("127.0.0.1", port).close()
        except PortTakenError:
            continue
        return ports
    raise AssertionError(f"no {count} free ports in a row were found")
