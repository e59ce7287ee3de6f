"""Admin requests: one-off requests to a peer port by a node that need not be a member.

Each uses its own connection, whose handshake names no cluster (``NO_CLUSTER``). Anyone may probe
which node listens. A request is served only if the caller has authenticated with the cluster secret
(``raft/transport/peer_auth.py``).
"""

import socket
from contextlib import closing
from typing import Final

from raft.core.membership import Identity, Member
from raft.core.messages import FIRST_VERSION, PeerVersion
from raft.transport.frames import FrameType, Hello, Refused, encode_admin_frame
from raft.transport.handshake import CONNECT_TIMEOUT_S, NO_CLUSTER, receive_admin_frame
from raft.transport.peer_auth import OutdatedPeerError, PeerAuth, explain_outdated_peer
from raft.transport.sockets import refuse_self_connection

# This is short because a node that asks to join is probed at its address. The probe must time out
# before that node stops waiting for the reply to its request.
HANDSHAKE_TIMEOUT_S: Final = 2.0


def _make_hello(me: Identity, to: str, boot_id: str, own_version: PeerVersion) -> Hello:
    return Hello(NO_CLUSTER, me.member_id, to, boot_id, False, me.node_id, peer_version=own_version)


def _connect(auth: PeerAuth, address: tuple[str, int]) -> socket.socket:
    sock = auth.connect(address, CONNECT_TIMEOUT_S)
    try:
        refuse_self_connection(sock)
    except OSError:
        sock.close()
        raise
    return sock


def probe_address(
    me: Identity, boot_id: str, own_version: PeerVersion, member: Member, auth: PeerAuth
) -> Hello | Refused | None:
    """Find out which node listens at the peer address of ``member``.

    The ids and the boot id in the reply identify the node. Return None if the connection is
    accepted but no reply comes in time. Raises OSError or FrameError.
    """
    with closing(_connect(auth, (member.host, member.peer_port))) as sock:
        try:
            request = _make_hello(me, member.member_id, boot_id, own_version)
            return auth.client_handshake(sock, request, HANDSHAKE_TIMEOUT_S)
        except TimeoutError:
            return None


def send_admin_request(
    me: Identity,
    boot_id: str,
    own_version: PeerVersion,
    address: tuple[str, int],
    request: str,
    auth: PeerAuth,
    *,
    timeout_s: float,
) -> bytes:
    """Send ``request`` to the peer port at ``address``, and return the reply.

    Raises OSError, FrameError, PeerAuthError, or its subclass OutdatedPeerError.
    """
    with closing(_connect(auth, address)) as sock:
        greeting = _make_hello(me, NO_CLUSTER, boot_id, own_version)
        answer = auth.client_handshake(sock, greeting, HANDSHAKE_TIMEOUT_S, require_auth=True)
        if isinstance(answer, Refused):  # Only protocol 1 refuses a handshake without a cluster id.
            name = f"the node at {address[0]}:{address[1]}"
            raise OutdatedPeerError(
                explain_outdated_peer(name, FIRST_VERSION.version, own_version.version)
            )
        sock.sendall(encode_admin_frame(FrameType.ADMIN_REQUEST, greeting.ids, request.encode()))
        return receive_admin_frame(sock, FrameType.ADMIN_REPLY, timeout_s)
