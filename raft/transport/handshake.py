"""The first frame each way on a connection between peers.

Whoever dials says which cluster it belongs to, who it is and whom it means (``Hello``). The other
side answers with a Hello of its own, or with the reason why it does not talk to this caller
(``Refused``). Hello and Refused as bytes are in ``raft/transport/frames.py``.
"""

from __future__ import annotations

import socket
import time
from typing import Final

from raft.transport.frames import (
    PREFIX_BYTES,
    FrameType,
    Hello,
    Refused,
    decode_handshake,
    decode_text,
    handshake_bytes_after,
    text_bytes_after,
)

CONNECT_TIMEOUT_S: Final = 1.0
NO_CLUSTER: Final = "0" * 16  # stands for the cluster in a Hello that only asks who listens


def receive_handshake(sock: socket.socket, timeout_s: float) -> Hello | Refused:
    """The first frame on a connection. Raises FrameError, or OSError (also when it is late)."""
    deadline_s = time.monotonic() + timeout_s
    prefix = _receive_exactly(sock, PREFIX_BYTES, deadline_s)
    rest_bytes = handshake_bytes_after(prefix)
    return decode_handshake(prefix + _receive_exactly(sock, rest_bytes, deadline_s))


def _receive_exactly(sock: socket.socket, count: int, deadline_s: float) -> bytes:
    data = b""
    while len(data) < count:
        left_s = deadline_s - time.monotonic()
        if left_s <= 0:
            raise TimeoutError("no whole handshake in time")
        sock.settimeout(left_s)
        if not (piece := sock.recv(count - len(data))):
            raise ConnectionResetError("the connection was closed in the handshake")
        data += piece
    return data


def receive_text(sock: socket.socket, frame_type: FrameType, timeout_s: float) -> bytes:
    """A question or an answer. Raises FrameError, or OSError (also when it is late)."""
    deadline_s = time.monotonic() + timeout_s
    prefix = _receive_exactly(sock, PREFIX_BYTES, deadline_s)
    rest = _receive_exactly(sock, text_bytes_after(prefix), deadline_s)
    return decode_text(frame_type, prefix + rest)
