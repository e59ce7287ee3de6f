"""The version of this library, and the protocol that it speaks.

A *protocol* is one number that covers everything servers exchange: frames, kinds of entries and
saved states. Each server announces its protocol when it connects, and refuses a peer whose protocol
is below PEER_PROTOCOL_MIN. The files of every protocol can be read. No server appends a new kind of
entry before the log records the protocol that added it (``StateMachine.protocol``).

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

from typing import Final

VERSION: Final = "0.16.0"
PROTOCOL: Final = 9
PEER_PROTOCOL_MIN: Final = 9  # The handshake refuses a peer with a lower protocol.

# The protocol version that introduced chunked commands. It adds a kind of log entry, so the log
# records it before its first use. Versions 8 and 9 add only messages, and need no such record.
CHUNKS_PROTOCOL: Final = 7
