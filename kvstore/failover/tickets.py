"""The ticket with which a subscriber continues at another node, when its own stops as planned. No I/O.

The stopping node ends the messages with an error reply that has the ticket. To the client, the ticket
is an opaque word. ``kvstore/feeds/handover.py`` has the nodes' side.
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
