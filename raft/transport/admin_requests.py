"""Admin requests: one-off requests to a peer port by a node that need not be a member.

Each uses its own connection, whose handshake names no cluster (``NO_CLUSTER``). Anyone may probe
which node listens. A request is served only if the caller has authenticated with the cluster secret
(``raft/transport/peer_auth.py``).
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

# Version 0.1.0 does not answer while it joins a cluster. Shorter than a joining node waits for its
# reply.
ASK_TIMEOUT_S: Final = 2.0


class FirstProgramError(StrangerError):
    """The peer runs version 0.1.0, which supports neither authentication nor admin requests."""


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
    """Find out which node listens at the peer address of ``member``.

    The reply's ids and boot id identify it. None: the connection is accepted, but no reply comes in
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
    """Send ``request`` to the peer port at ``address``, and return the reply.

    Raises OSError, FrameError, PeerAuthError, or its subclass LegacyPeerError.
    """
    with closing(_connected(trust, address)) as sock:
        greeting = _greeting(me, NO_CLUSTER, boot_id, program)
        if isinstance(trust.greet(sock, greeting, ASK_TIMEOUT_S, must_prove=True), Refused):
            raise FirstProgramError("it can't prove that it belongs here")
        sock.sendall(encode_text(FrameType.QUESTION, greeting.ids, question.encode()))
        return receive_text(sock, FrameType.ANSWER, timeout_s)
