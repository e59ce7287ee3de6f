"""Adds and removes members on behalf of a ``Replica``.

Only the leader can change the membership. Any other node forwards the change as an admin request
(``raft/transport/admin_requests.py``), which needs the cluster's secret. The request is a JSON
array of the cluster id, the kind of change and its argument. The reply is a JSON array too. It is
empty on success, and otherwise holds the error's class name and text.

Each admin request is served on its own thread, ``peer-handshake``.
"""

import json
import ssl
import time
from typing import Final

from raft.core.config import TICK_S
from raft.core.errors import (
    BusyError,
    NoLeaderError,
    NoSpaceError,
    NotLeaderError,
    OutcomeUnknownError,
    RaftError,
)
from raft.core.membership import Member, MemberId, Membership
from raft.core.version import CHUNKS_PROTOCOL
from raft.node import RaftNode
from raft.transport.admin_requests import send_admin_request
from raft.transport.frames import FrameError, Hello
from raft.transport.links import REFUSED_PREFIX
from raft.transport.peer_auth import PeerAuth, PeerAuthError
from raft.util.json_input import parse_json

# The member id used to probe an address when it is not known which node listens there. It must
# differ from ``NO_CLUSTER``, or the probe would look like an admin request.
UNKNOWN_ID: Final = "f" * 16
_ROLE_REQUEST: Final = '["role"]'
_ERRORS: Final = {
    kind.__name__: kind for kind in (BusyError, NoSpaceError, OutcomeUnknownError, ValueError)
}


def parse_address(address: str) -> tuple[str, int]:
    """The host and the port. Raises ValueError."""
    host, _, port = address.rpartition(":")
    if not (host and port.isascii() and port.isdigit() and 0 < int(port) < 65536):
        raise ValueError(f"{address!r} is not an address: write host:port, such as 10.0.0.1:7001")
    return host.strip("[]"), int(port)


def role_reply(*, is_witness: bool) -> bytes:
    """Return this node's answer when a leader asks, before adding it, whether it is a witness."""
    return b'"witness"' if is_witness else b'"full"'


class MembershipChanger:
    """Adds and removes members from any node, forwarding to the leader."""

    def __init__(self, node: RaftNode, auth: PeerAuth, *, forward: bool = True) -> None:
        """With ``forward=False``, a follower raises NotLeaderError instead of forwarding."""
        self._node = node
        self._forward = forward
        self._auth = auth
        self._changes = {"add": self._add, "remove": self._remove}
        # A membership change has the same timeout as a write.
        self._timeout_s = 2 * node.config.election_timeout_max_s

    def change(self, what: str, argument: str) -> None:
        """Have the leader "add" an address, or "remove" a name. Raises RaftError or ValueError."""
        node = self._node
        if not self._forward:
            self._changes[what](argument)
            return
        node.wait_for_leader(self._timeout_s)
        try:
            self._changes[what](argument)
        except NotLeaderError as error:
            self._forward_change(
                error.leader, json.dumps([node.identity.cluster_id, what, argument])
            )

    def _forward_change(self, leader: Member, request: str) -> None:
        node = self._node
        try:
            answer = send_admin_request(
                node.identity,
                node.boot_id,
                node.config.program,
                (leader.host, leader.peer_port),
                request,
                self._auth,
                timeout_s=5 * self._timeout_s,
            )
            failure = parse_json(answer)
        except ConnectionRefusedError as error:
            raise NoLeaderError(f"the leader {leader.node_id} has exited; try again") from error
        # The leader has a different cluster secret, as can happen while the secret is being
        # rotated. Forwarding is impossible then, so redirect the caller to the leader.
        except PeerAuthError as error:
            raise NotLeaderError(leader) from error
        except (OSError, FrameError, ValueError) as error:
            text = f"the leader {leader.node_id} did not answer ({error}); it is safe to ask again"
            raise OutcomeUnknownError(text) from error
        if failure:
            name, text = failure
            raise _ERRORS.get(name, NoLeaderError)(text)

    def handle_request(self, request: bytes) -> bytes:
        """Serve an admin request from another node."""
        try:
            match parse_json(request):
                case ["role"]:
                    return role_reply(is_witness=self._node.disk.is_witness)
                case [self._node.identity.cluster_id, "add" | "remove" as what, str(argument)]:
                    self._changes[what](argument)
                case _:
                    raise NoLeaderError("a node of another cluster is at the leader's address")
        except (RaftError, ValueError) as error:
            return json.dumps([type(error).__name__, str(error)]).encode()
        return b"[]"

    # ---- On the leader ----

    def _wait_for_settled_membership(self) -> Membership:
        """Wait until no membership change is in progress, and return the membership.

        The automatic promotion of a learner also counts as a change.
        """
        node, until_s = self._node, self._node.clock.now_s() + self._timeout_s
        while True:
            node.wait_until_applied()
            try:
                return node.settled_membership()
            except BusyError:
                if self._node.clock.now_s() > until_s:
                    raise
                time.sleep(TICK_S)

    def _commit_membership_change(self, member_id: str, newcomer: Member | None) -> None:
        """Add ``newcomer`` under ``member_id``, or remove that member if ``newcomer`` is None."""
        while True:
            members = self._wait_for_settled_membership()
            if newcomer is None:
                objection = members.reason_not_to_remove(member_id)
                changed = members.without_member(member_id)
            elif members.get(member_id) is not None:
                return  # another caller has added the newcomer meanwhile
            else:
                objection, changed = (
                    members.reason_not_to_add(newcomer),
                    members.with_member(newcomer),
                )
            if objection:
                raise ValueError(objection)
            try:
                return self._node.change_members(members, changed)
            except BusyError:
                if self._node.membership is members:
                    raise

    def _add(self, address: str) -> None:
        """Add a node, and wait until it is a voter. Only then does it improve fault tolerance."""
        before = self._node.membership
        member_id, until_s = (
            self._add_as_learner(address),
            self._node.clock.now_s() + self._timeout_s,
        )
        while (
            not self._wait_for_settled_membership().is_voter(member_id)
            and self._node.clock.now_s() < until_s
        ):
            link = self._node.driver.links.get(member_id)
            if link is not None and (refusal := link.last_error).startswith(REFUSED_PREFIX):
                self._commit_membership_change(member_id, None)
                raise ValueError(
                    f"{address} was not added: {refusal}. If it has bootstrapped a cluster by mistake, "
                    "start it with an empty directory, and without found=True"
                )
            time.sleep(TICK_S)
        if not before.is_voter(member_id):
            # The other voters can commit the promotion on their own, so the new member may be a
            # voter and still lack entries. Wait until it has caught up.
            self._wait_for_replication(member_id, until_s)

    def _wait_for_replication(self, member_id: MemberId, until_s: float) -> None:
        """Wait until the member has all entries that are committed now, or until the deadline."""
        node = self._node
        commit_index = node.status().commit_index
        while node.is_leader and node.clock.now_s() < until_s:
            found = (each for each in node.status().members if each.member.member_id == member_id)
            if all((each.match_index or 0) >= commit_index for each in found):
                return
            time.sleep(TICK_S)

    def _add_as_learner(self, address: str) -> MemberId:
        node = self._node
        host, port = parse_address(address)
        members = self._wait_for_settled_membership().members
        known = next((m for m in members if (m.host, m.peer_port) == (host, port)), None)
        if known is not None and node.peers.is_alive(known.member_id):
            return known.member_id
        hello = self._probe_address(Member(UNKNOWN_ID, address, host, port, port, voter=False))
        if known is not None and known.member_id == hello.sender:
            return known.member_id
        if (moved := node.membership.get(hello.sender)) is not None:
            raise ValueError(
                f"the node at {address} is a member already, at {moved.host}:{moved.peer_port}: "
                "start it there, or with an empty directory"
            )
        is_witness = self._is_witness(host, port)
        if is_witness and node.driver.machine.protocol < CHUNKS_PROTOCOL:
            raise BusyError("the leader has yet to record its protocol in the log; try again")
        if known is not None:
            self._commit_membership_change(known.member_id, None)
        newcomer = Member(
            hello.sender, hello.node_id, host, port, port, voter=False, witness=is_witness
        )
        self._commit_membership_change(newcomer.member_id, newcomer)
        return newcomer.member_id

    def _is_witness(self, host: str, port: int) -> bool:
        """Ask the node for its role. Raises BusyError, or ValueError if it fails authentication."""
        node = self._node
        try:
            answer = send_admin_request(
                node.identity,
                node.boot_id,
                node.config.program,
                (host, port),
                _ROLE_REQUEST,
                self._auth,
                timeout_s=self._timeout_s,
            )
        except PeerAuthError as error:
            raise ValueError(f"the node at {host}:{port} was not added: {error}") from error
        except (OSError, FrameError) as error:
            raise BusyError(f"the node at {host}:{port} did not answer ({error})") from error
        return answer == role_reply(is_witness=True)

    def _probe_address(self, there: Member) -> Hello:
        """Connect to the node at this address, and return its handshake, which says who it is.

        Raises BusyError if no node answers, or ValueError if the node is too old or fails
        authentication.
        """
        it = f"the node at {there.node_id}"
        try:
            answer = self._node.peers.probe_address(there)
        except ConnectionRefusedError as error:
            raise BusyError(f"no node answers at {there.node_id}: start it first") from error
        except (PeerAuthError, ssl.SSLCertVerificationError) as error:
            raise ValueError(f"{it} was not added: {error}") from error
        except (OSError, FrameError) as error:
            raise BusyError(
                f"no node answers at {there.node_id} ({error}): see that it runs, and has the same "
                "secret and TLS as the members"
            ) from error
        if not isinstance(answer, Hello):
            raise BusyError(f"{it} does not say who it is; try again")
        return answer

    def _remove(self, name: str) -> None:
        members = self._wait_for_settled_membership().members
        self._commit_membership_change(
            next((m.member_id for m in members if m.node_id == name), name), None
        )
