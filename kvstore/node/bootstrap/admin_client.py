"""Sends admin requests, such as STATUS and MEMBER JOIN, from one node to another.

The other node is named by its client address. ``kvstore/node/bootstrap/joining.py`` uses this before a
node has a cluster, and the watchdog uses it afterwards.
"""

import logging
import socket
import ssl
from dataclasses import dataclass
from typing import Final

from kvstore.errors import AccessError, BusyError
from kvstore.node.bootstrap.bootstrap_answers import Silence
from kvstore.protocol.error_kinds import ErrorKind, error_kind
from kvstore.protocol.line_client import LineClient
from kvstore.settings.address import Address
from kvstore.version import PROGRAM
from raft.core.membership import Identity, Member
from raft.transport.admin_requests import send_admin_request
from raft.transport.frames import FrameError
from raft.transport.peer_auth import OutdatedPeerError, PeerAuth, PeerAuthError
from raft.util.json_input import parse_json

log = logging.getLogger(__name__)

JOIN_TIMEOUT_S: Final = 5.0
JOIN_REPLY_BYTES_MAX: Final = 64 * 1024


@dataclass(frozen=True)
class AdminClient:
    """Sends admin requests to other nodes' peer ports, authenticated by the cluster secret."""

    me: Identity
    boot_id: str
    auth: PeerAuth

    def request(self, address: Address, line: str) -> dict[str, object] | None:
        """Send a plain-text command to a node's peer port, and return the reply.

        ``address`` is the node's client address, at which we first ask for the peer port. Returns
        None if no node answers.
        """
        found = request_as_client(address, "STATUS")
        return None if isinstance(found, Silence) else self.request_at(address, found, line)

    def request_member(self, member: Member, line: str) -> dict[str, object] | None:
        """Like ``request``, but go straight to a member's peer port, which is already known.

        So this works even if the member's client port has reached --max-clients.
        """
        address = Address(member.host, member.port)
        return self.request_at(address, {"peer_port": member.peer_port}, line)

    def request_at(
        self, address: Address, found: dict[str, object], line: str
    ) -> dict[str, object] | None:
        """Like ``request``, for a node that has already answered STATUS on its client port.

        ``found`` is that answer.
        """
        refusal: dict[str, object] | None = None
        # A node reports its peer port even when it refuses STATUS for lack of a password.
        if isinstance(port := found.get("peer_port"), int):
            try:
                to = Address(address.host, port)
                text = send_admin_request(
                    self.me, self.boot_id, PROGRAM, to, line, self.auth, timeout_s=JOIN_TIMEOUT_S
                )
                answer = parse_json(text)
            except OutdatedPeerError as error:
                # Don't try the client port, where that node's cluster might admit us as a member.
                return {"status": "ERROR", "code": BusyError.code, "message": str(error)}
            except PeerAuthError as error:
                refusal = {"status": "ERROR", "code": AccessError.code, "message": str(error)}
            except ssl.SSLError as error:
                why = getattr(error, "verify_message", error.reason)
                message = f"no TLS between this node and {to}: {why}"
                refusal = {"status": "ERROR", "code": AccessError.code, "message": message}
            except (OSError, ValueError, FrameError) as error:
                log.debug("no answer from peers=%s:%d error=%s", *to, error)
                requires_tls = error_kind(found.get("message")) is ErrorKind.TLS_REQUIRED
                if requires_tls and not self.auth.uses_tls:
                    message = (
                        f"{address} speaks TLS, and this node does not: give it --tls-cert, --tls-key and "
                        "--tls-ca"
                    )
                    refusal = {"status": "ERROR", "code": AccessError.code, "message": message}
            else:
                return answer if isinstance(answer, dict) else None
        if self.auth.is_required():
            return refusal  # Don't fall back to the client port, which is not authenticated.
        # The request on the peer port has failed, so try the client port. While authentication is
        # optional, the nodes may have different cluster secrets, and so can't use the peer port.
        answer = found if line == "STATUS" else request_as_client(address, line)
        if isinstance(answer, Silence) or answer.get("code") == AccessError.code:
            return refusal
        return answer

    def request_join(
        self, address: Address, me: Member, *, redirects: int = 3
    ) -> dict[str, object] | None:
        """Send MEMBER JOIN, follow redirects to the primary, and return the reply.

        Returns None if no node answers at the address.
        """
        role = " WITNESS" if me.witness else " LEARNER" if me.stays_learner else ""
        who = f"{me.node_id} {me.member_id} {me.host} {me.port} {me.peer_port} {self.boot_id}"
        answer = self.request(address, f"MEMBER JOIN {who}{role}")
        if answer is None:
            return None
        primary = answer.get("primary")
        if answer.get("code") == "NOT_PRIMARY" and isinstance(primary, dict) and redirects:
            next_address = Address(str(primary["host"]), int(primary["port"]))
            return self.request_join(next_address, me, redirects=redirects - 1) or answer
        return answer


def request_as_client(address: Address, line: str) -> dict[str, object] | Silence:
    """Send a plain-text command to a client port without logging in, and return the reply.

    The reply is not authenticated, so it may come from any program.
    """
    is_connected = False
    try:
        with socket.create_connection(address, timeout=JOIN_TIMEOUT_S) as sock:
            is_connected = True
            answer = parse_json(LineClient(sock, JOIN_REPLY_BYTES_MAX).ask(line))
    except (OSError, ValueError) as error:
        log.debug("no answer from=%s:%d error=%s", *address, error)
        if isinstance(error, ConnectionRefusedError):
            return Silence.REFUSED
        is_hung = is_connected and isinstance(error, TimeoutError)
        return Silence.HUNG if is_hung else Silence.UNREACHABLE
    return answer if isinstance(answer, dict) else Silence.UNREACHABLE
