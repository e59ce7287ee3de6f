"""The application's access to the other nodes: whether they run, their versions, and messaging.

An *app message* is a best-effort message from the application on one node to the application on
another. None of this is part of Raft. Any thread may call this module.
"""

from collections.abc import Mapping, Sequence

from raft.core.membership import Member, MemberId
from raft.core.messages import FIRST_VERSION, AppMessage, PeerVersion
from raft.driver.driver import Driver
from raft.transport.admin_requests import probe_address
from raft.transport.frames import Hello, Refused
from raft.transport.peer_auth import PeerAuth


class Peers:
    """Liveness queries and best-effort messaging over this node's peer links."""

    def __init__(self, driver: Driver, boot_id: str, auth: PeerAuth) -> None:
        self._lock, self._core, self._links = driver.lock, driver.core, driver.links
        self._identity, self._version = driver.identity, driver.config.program
        self._me = driver.identity.member_id
        self._boot_id = boot_id
        self._auth = auth
        self._commit_subscriber, self._loop = driver.tracker.commit_subscriber, driver.loop

    def expect_commits(self) -> None:
        """Ask the leader to report each commit at once, because a client here waits for new writes.

        Normally a follower learns of commits after a short delay. Call this when a client begins to
        wait for writes made through other nodes, and at least twice a second while it waits. This
        node's own reads and writes don't need it. The call is cheap and takes no lock, so the
        caller may hold any lock.
        """
        if self._commit_subscriber.expect_commits():
            # Wake the event loop, where ``RequestTracker.flush_writes`` sends the request to the
            # leader.
            self._loop.wake()

    def is_alive(self, member_id: MemberId, *, except_boot_id: str = "") -> bool:
        """Whether this member's process is known to run.

        A process with the boot id ``except_boot_id`` does not count.
        """
        if member_id == self._me:
            return self._boot_id != except_boot_id
        with self._lock:
            return self._links.is_alive(member_id, except_boot_id=except_boot_id)

    def is_process_running(self, member_id: MemberId, boot_id: str) -> bool | None:
        """Whether the member's process with this ``boot_id`` still runs; None if that is unknown.

        A process gets a new random boot id each time it starts.
        """
        if member_id == self._me:
            return boot_id == self._boot_id
        with self._lock:
            return self._links.is_process_running(member_id, boot_id)

    def probe_address(self, there: Member) -> Hello | Refused | None:
        """Find out which node listens at this member's peer port.

        See ``raft.transport.admin_requests``.
        """
        return probe_address(self._identity, self._boot_id, self._version, there, self._auth)

    def connect_to(self, peer: Member) -> None:
        """Dial this member at the address in ``peer``, even if the membership lists another."""
        with self._lock:
            dial = self._links.ensure_link(peer)
        dial()

    def broadcast(self, data: bytes, *, level: int = 0) -> None:
        """Send ``data`` to the application on every connected node, except a witness.

        ``level`` is the lowest application version (``PeerVersion.level``) that understands the
        message. Nodes of a lower level are skipped.

        Messages keep their order, but may be lost. This method does not take the node's lock, so
        the caller may hold it.
        """
        me, term = self._me, self._core.term
        witness_id = self._core.membership.witness_id
        for member_id, link in list(self._links.items()):
            if link.peer_version.level >= level and member_id != witness_id:
                link.put_app_message(AppMessage(me, member_id, term, data))
                link.send()

    @property
    def message_gaps(self) -> Mapping[MemberId, int]:
        """For each node, a counter that grows whenever that node may have missed a broadcast.

        That happens when a message is dropped because the peer is too slow, and at each reconnect.
        """
        return {member_id: link.gaps_count for member_id, link in list(self._links.items())}

    def other_nodes(self) -> dict[MemberId, str]:
        """The other nodes' names by member id, except the witness and nodes known to be dead.

        Linked peers are included even if our membership does not list them. A node that has just
        joined is contacted by the members before its log lists them.
        """
        known = {member.member_id: member.node_id for member in self._core.membership.members}
        known |= {member_id: link.peer.node_id for member_id, link in list(self._links.items())}
        left_out = self._me, self._core.membership.witness_id
        return {
            each: name
            for each, name in known.items()
            if each not in left_out and not self._links.seems_dead(each)
        }

    def send(self, member_id: MemberId, data: bytes, *, level: int = 0) -> bool:
        """Send an application message to one node. The message may be lost.

        ``level`` is the lowest application version (``PeerVersion.level``) that understands the
        message. Return False, and send nothing, if the node's level is lower. Do the same if our
        connection to the node, or its connection to us, is down.
        """
        link = self._links.get(member_id)
        can_answer = link is not None and link.is_up and member_id in self._links.connected
        if link is None or not can_answer or link.peer_version.level < level:
            return False
        link.post_app_message(AppMessage(self._me, member_id, self._core.term, data))
        return True

    def has_backlog(self, member_id: MemberId) -> bool:
        """Whether many application messages are waiting to be sent to ``member_id``.

        The caller should then hold back. If the queue fills up, further messages are dropped,
        including broadcasts.
        """
        link = self._links.get(member_id)
        return link is not None and link.has_app_backlog

    def unauthenticated_members(self) -> list[str]:
        """The other members that have not authenticated with our secret on a live link."""
        with self._lock:
            me = self._me
            return [
                member.node_id
                for member in self._core.membership.members
                if member.member_id != me
                and not (
                    (link := self._links.get(member.member_id))
                    and link.is_up
                    and link.is_authenticated
                )
            ]

    def versions(self) -> Sequence[PeerVersion]:
        """The versions of the other members.

        A member that may be down could come back with any version. To be safe, it is reported as
        the oldest, FIRST_VERSION.
        """
        with self._lock:
            return [
                self._links.version_of(m.member_id)
                if self._links.is_alive(m.member_id, except_boot_id="")
                else FIRST_VERSION
                for m in self._core.membership.members
                if m.member_id != self._me
            ]
