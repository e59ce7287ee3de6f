"""Tickets, which let a subscriber continue on another node after a planned stop. No I/O.

The stopping node ends the subscriber's messages with an error reply that contains the ticket. The
client treats the ticket as an opaque string, and presents it to the next node.
``kvstore/node/feeds/handover.py`` has the nodes' side.
"""

from __future__ import annotations

import re
from typing import Final

from kvstore.failover.commands import pack

_TICKET_REPLY: Final = re.compile(r"RESUME this node is stopping: .* ONCE FROM (ticket/\S+)")


def ticket_request(error_reply: str) -> bytes:
    """Return the request that continues a stopping node's subscriptions on another node.

    It contains the ticket from the stopping node's error reply. Returns b"" if the error has no
    ticket.
    """
    found = _TICKET_REPLY.fullmatch(error_reply)
    return pack(b"ONCE", b"FROM", found[1].encode()) if found else b""
