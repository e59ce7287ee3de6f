"""Receives the handshake and admin frames of a peer connection.

The side that dials names its cluster, itself and the intended receiver (``Hello``). The other side
replies with its own Hello, or with the reason why it rejects the caller (``Refused``).
``raft/transport/frames.py`` encodes both.
"""

import socket
from typing import Final

from raft.transport.frames import (
    PREFIX_BYTES,
    FrameType,
    Hello,
    Refused,
    admin_frame_remaining_bytes,
    decode_admin_frame,
    decode_handshake,
    handshake_remaining_bytes,
)
from raft.util.clock import RealDeadline

CONNECT_TIMEOUT_S: Final = 1.0
NO_CLUSTER: Final = "0" * 16  # the cluster id in the Hello of a probe or an admin request


def receive_handshake(sock: socket.socket, timeout_s: float) -> Hello | Refused:
    """Read the first frame of a connection. Raises FrameError, or OSError (also on timeout)."""
    deadline = RealDeadline(timeout_s)
    prefix = _receive_exactly(sock, PREFIX_BYTES, deadline)
    rest_bytes = handshake_remaining_bytes(prefix)
    return decode_handshake(prefix + _receive_exactly(sock, rest_bytes, deadline))


def _receive_exactly(sock: socket.socket, count: int, deadline: RealDeadline) -> bytes:
    data = b""
    while len(data) < count:
        left_s = deadline.left_s
        if left_s <= 0:
            raise TimeoutError("no whole handshake in time")
        sock.settimeout(left_s)
        if not (chunk := sock.recv(count - len(data))):
            raise ConnectionResetError("the connection was closed in the handshake")
        data += chunk
    return data


def receive_admin_frame(sock: socket.socket, frame_type: FrameType, timeout_s: float) -> bytes:
    """Read one frame of an admin request or reply, and return its body.

    Raises FrameError, or OSError (also on timeout).
    """
    deadline = RealDeadline(timeout_s)
    prefix = _receive_exactly(sock, PREFIX_BYTES, deadline)
    rest = _receive_exactly(sock, admin_frame_remaining_bytes(prefix), deadline)
    return decode_admin_frame(frame_type, prefix + rest)
