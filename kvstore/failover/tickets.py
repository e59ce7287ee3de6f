"""Tickets, which let a subscriber continue on another node after a planned stop. No I/O.

The stopping node ends the subscriber's messages with an error reply that contains the ticket. The
client treats the ticket as an opaque string, and presents it to the next node.
``kvstore/feeds/handover.py`` has the nodes' side.
"""

from __future__ import annotations

import re
from typing import Final

from kvstore.failover.commands import pack

_TICKET_REPLY: Final = re.compile(r"RESUME this node is stopping: .* ONCE FROM (ticket/\S+)")


def ticket_request(error_reply: str) -> bytes:
    """The request that redeems the ticket in an error reply; empty if there is none."""
    found = _TICKET_REPLY.fullmatch(error_reply)
    return pack(b"ONCE", b"FROM", found[1].encode()) if found else b""
