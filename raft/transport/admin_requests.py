"""What a node asks before it is a peer.

Both questions go to the peer port, on a connection of their own. The handshake names no cluster
(``NO_CLUSTER``). Whoever listens answers a question only if the caller has proved that it knows the
secret (``raft/transport/peer_auth.py``).
"""

from __future__ import annotations

import socket
from contextlib import closing
from typing import Final

from raft.core.membership import Identity, Member
from raft.core.messages import Program
from raft.transport.frames import FrameType, Hello, Refused, encode_text
from raft.transport.handshake import CONNECT_TIMEOUT_S, NO_CLUSTER, receive_text
from raft.transport.peer_auth import StrangerError, Trust
from raft.transport.sockets import refuse_self_connection

# Program 0.1.0 does not answer while it joins a cluster. Shorter than a newcomer waits for its
# answer.
ASK_TIMEOUT_S: Final = 2.0


class FirstProgramError(StrangerError):
    """The other side runs the first program, which proves nothing and answers no questions."""


def _greeting(me: Identity, to: str, boot_id: str, program: Program) -> Hello:
    return Hello(NO_CLUSTER, me.member_id, to, boot_id, False, me.node_id, program=program)


def _connected(trust: Trust, address: tuple[str, int]) -> socket.socket:
    sock = trust.connect(address, CONNECT_TIMEOUT_S)
    try:
        refuse_self_connection(sock)
    except OSError:
        sock.close()
        raise
    return sock


def who_listens(
    me: Identity, boot_id: str, program: Program, there: Member, trust: Trust
) -> Hello | Refused | None:
    """Ask who answers at the address at which peers dial ``there``.

    The answer's ids and boot id tell. None: someone accepts the connection, but does not answer in
    time. Raises OSError or FrameError.
    """
    with closing(_connected(trust, (there.host, there.peer_port))) as sock:
        try:
            question = _greeting(me, there.member_id, boot_id, program)
            return trust.greet(sock, question, ASK_TIMEOUT_S)
        except TimeoutError:
            return None


def ask(
    me: Identity,
    boot_id: str,
    program: Program,
    address: tuple[str, int],
    question: str,
    trust: Trust,
    *,
    timeout_s: float,
) -> bytes:
    """What the node whose peer port this is answers.

    Raises OSError, FrameError, StrangerError, or FirstProgramError, which is one.
    """
    with closing(_connected(trust, address)) as sock:
        greeting = _greeting(me, NO_CLUSTER, boot_id, program)
        if isinstance(trust.greet(sock, greeting, ASK_TIMEOUT_S, must_prove=True), Refused):
            raise FirstProgramError("it can't prove that it belongs here")
        sock.sendall(encode_text(FrameType.QUESTION, greeting.ids, question.encode()))
        return receive_text(sock, FrameType.ANSWER, timeout_s)
