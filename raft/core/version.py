"""The version of this library, and the protocol that it speaks.

A *protocol* is one number for all that servers exchange: frames, kinds of entries, saved states. Each
server tells its own when it connects. It sends a frame only to peers that know it, and nobody appends
a new kind of entry before all members have agreed on its protocol (``StateMachine.protocol``).

| protocol | version | added |
|---|---|---|
| 1 | 0.1.0 | elections, replication, snapshots, hashes of states |
| 4 | 0.4.0 | reads on followers, cluster time, app messages, large entries in legacy chunks |
| 6 | 0.5.0 | proposals through followers |
| 7 | 0.6.0 | chunked commands replace legacy chunks; witnesses; servers announce their protocol |
| 8 | 0.7.0 | pings, for early failover |
| 9 | 0.9.0 | followers subscribe to commits |

Rule: a release that adds a frame or a kind of entry needs a new row. No row is ever changed.
"""

from __future__ import annotations

from typing import Final

VERSION: Final = "0.13.0"
PROTOCOL: Final = 9

FORWARDING_PROTOCOL: Final = 6
CHUNKS_PROTOCOL: Final = 7  # the last that added entries, on which members have to agree
PINGS_PROTOCOL: Final = 8
SUBSCRIPTIONS_PROTOCOL: Final = 9
# Up to this protocol, servers did not announce it: their level was their protocol too.
IMPLICIT_PROTOCOL_MAX: Final = 6
