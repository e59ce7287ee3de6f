"""How a new node joins, bootstraps or restores a cluster.

Rule 1: two nodes never both bootstrap a cluster. A node bootstraps only if all others that it knows
of have just answered that they belong to no cluster and have heard from this node, and if its name
sorts first among those that may bootstrap. So if two nodes might bootstrap, each knows the other,
and one of them waits.
Rule 2: if an answer is missing, the node waits, and says for whom. The others may only be down, and
an unmounted disk looks like a first start.
Rule 3: a waiting node reports its status. It answers in both protocols on its client port
(``UnjoinedNodeListener``), and identifies itself on its peer port (``raft/transport/listener.py``).
Rule 4: a node neither bootstraps a cluster nor lets another one do so while a stopped node's data
lies beside or inside its own directory (``kvstore/node/unused_data_dirs.py``). It exits once nothing
else is in the way.
Rule 5: if a waiting node has a backup to restore, only such a node bootstraps the cluster.

Thread ``main`` joins; meanwhile ``unjoined-listener`` answers. Used by ``kv_store_server.py``.
"""

from __future__ import annotations

import json
import logging
import math
import secrets
import selectors
import socket
import ssl
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from kvstore.access.users import User
from kvstore.commands.request_parser import RequestParser
from kvstore.commands.text_protocol import encode_line
from kvstore.errors import AccessError, BusyError, KVError, NoPrimaryError
from kvstore.handlers import admin_commands
from kvstore.node import unused_data_dirs
from kvstore.node.host_checks import is_being_restored, recorded_ports
from kvstore.protocol.arguments import encode_arg
from kvstore.protocol.parser import ParsedRequest
from kvstore.protocol.resp import encode_reply
from kvstore.settings.address import Address, parse_host, parse_port
from kvstore.settings.config import Settings
from kvstore.state.entry_payload import encode_payload
from kvstore.state.internal_entries import bootstrap_payloads
from kvstore.state.state_db import StateDb
from kvstore.state.state_machine import restore_backup
from kvstore.state.state_schema import StateDbError
from kvstore.state.system_keys import USER
from kvstore.text.manual_links import cluster_command
from kvstore.version import PROGRAM
from raft.core.membership import Identity, Member, new_id
from raft.driver.bootstrap import bootstrap_cluster, reset_log_after
from raft.storage.wal import ReplicationLog
from raft.transport.admin_requests import LegacyPeerError, send_admin_request
from raft.transport.frames import FrameError
from raft.transport.peer_auth import PeerAuth, PeerAuthError
from raft.transport.sockets import LISTEN_BACKLOG
from raft.util.clock import Clock
from raft.util.json_input import parse_json

log = logging.getLogger(__name__)

JOIN_TIMEOUT_S: Final = 5.0
RESTORE_WAIT_S: Final = 45.0  # in Kubernetes, a new name may be unknown for 30 s
RESTORING: Final = "this node restores a backup"  # other nodes recognize these words
_BAD_BACKUP_ADVICE: Final = "Nothing was restored: give --restore-from another backup"
JOIN_REPLY_BYTES_MAX: Final = 64 * 1024
# Limits for connections to a waiting node. A further connection evicts the oldest.
CONNECTIONS_MAX: Final = 64
UNJOINED_REQUEST_BYTES_MAX: Final = 4096
RECEIVE_BYTES: Final = 4096
POLL_INTERVAL_S: Final = 0.05
REVISION_JITTER_US: Final = 10**12  # eleven days


class JoinError(Exception):
    """This node can never join a cluster with these settings. The message says what to do."""


# ---- Admin requests ------------------------------------------------------------------------------


@dataclass(frozen=True)
class AdminClient:
    """Sends admin requests to other nodes' peer ports, authenticated by the cluster secret.

    Versions before 0.4.0 answer such requests only on their client ports.
    """

    me: Identity
    boot_id: str
    auth: PeerAuth

    def request(self, address: Address, line: str) -> dict[str, object] | None:
        """Send a plain-text command to the node with this client address. None if no node is there."""
        found = _request_as_client(address, "STATUS")
        if found is None:
            return None
        refusal: dict[str, object] | None = None
        # It reports the port even if it serves only clients with a password.
        if isinstance(port := found.get("peer_port"), int):
            try:
                to = Address(address.host, port)
                text = send_admin_request(
                    self.me, self.boot_id, PROGRAM, to, line, self.auth, timeout_s=JOIN_TIMEOUT_S
                )
                answer = parse_json(text)
            except PeerAuthError as error:
                message = str(error)
                if isinstance(error, LegacyPeerError):
                    message = (
                        f"{address} runs version 0.1.0, which can't prove that it belongs to the "
                        "cluster: upgrade it, or start this node with --access-optional"
                    )
                refusal = {"status": "ERROR", "code": AccessError.code, "message": message}
            except ssl.SSLError as error:
                why = getattr(error, "verify_message", error.reason)
                message = f"no TLS between this node and {to}: {why}"
                refusal = {"status": "ERROR", "code": AccessError.code, "message": message}
            except (OSError, ValueError, FrameError) as error:
                log.debug("no answer from peers=%s:%d error=%s", *to, error)
                if "TLS" in str(found.get("message")) and not self.auth.uses_tls:
                    message = (
                        f"{address} speaks TLS, and this node does not: give it --tls-cert, --tls-key and "
                        "--tls-ca"
                    )
                    refusal = {"status": "ERROR", "code": AccessError.code, "message": message}
            else:
                return answer if isinstance(answer, dict) else None
        if self.auth.is_required():
            return refusal  # an unauthenticated reply counts for nothing
        # While an older cluster is upgraded, its nodes may have different secrets, or none.
        answer = found if line == "STATUS" else _request_as_client(address, line)
        if answer is None or answer.get("code") == AccessError.code:
            return refusal
        return answer

    def request_join(
        self, address: Address, me: Member, *, redirects: int = 3
    ) -> dict[str, object] | None:
        """The answer to MEMBER JOIN, from the primary if this node names one; None if no node is there."""
        role = " WITNESS" if me.witness else " LEARNER" if me.stays_learner else ""
        who = f"{me.node_id} {me.member_id} {me.host} {me.port} {me.peer_port} {self.boot_id}"
        answer = self.request(address, f"MEMBER JOIN {who}{role}")
        if answer is None:
            return None
        # Older versions answer with their usage text.
        if me.witness and "MEMBER LIST" in str(answer.get("message")):
            return {"code": BusyError.code, "message": admin_commands.NO_WITNESS_YET}
        primary = answer.get("primary")
        if answer.get("code") == "NOT_PRIMARY" and isinstance(primary, dict) and redirects:
            next_address = Address(str(primary["host"]), int(primary["port"]))
            return self.request_join(next_address, me, redirects=redirects - 1) or answer
        return answer


def _request_as_client(address: Address, line: str) -> dict[str, object] | None:
    try:
        with socket.create_connection(address, timeout=JOIN_TIMEOUT_S) as sock:
            sock.sendall(line.encode() + b"\n")
            with sock.makefile("rb") as lines:
                answer = parse_json(lines.readline(JOIN_REPLY_BYTES_MAX))
    except (OSError, ValueError) as error:
        log.debug("no answer from=%s:%d error=%s", *address, error)
        return None
    return answer if isinstance(answer, dict) else None


def _refuses_connections(address: Address) -> bool:
    """Whether certainly nobody listens there. Silence alone does not prove it."""
    try:
        socket.create_connection(address, timeout=JOIN_TIMEOUT_S).close()
    except ConnectionRefusedError:
        return True
    except OSError:
        return False
    return False


# ---- Who bootstraps -----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class UnjoinedNode:
    """A node that belongs to no cluster, as it describes itself."""

    node_id: str
    boot_id: str  # of its process
    may_found: bool  # it was started with --primary or --bootstrap-expect
    known: tuple[Address, ...] = ()  # the addresses of others like it
    heard: tuple[str, ...] = ()  # the boot ids of all that answered when it last asked
    restores: bool = False  # it was started with --restore-from

    @classmethod
    def from_reply(cls, answer: Mapping[str, object]) -> UnjoinedNode | None:
        """Parse a reply to MEMBER JOIN. None unless the node is still waiting to join a cluster."""
        match answer.get("waiter"):
            case {
                "node_id": str(node_id),
                "boot_id": str(boot_id),
                "may_found": bool(may_found),
                "known": list(known),
                "heard": list(heard),
                **fields,
            }:
                addresses = tuple(Address(str(host), int(port)) for host, port in known)
                boot_ids = tuple(map(str, heard))
                restores = fields.get("restores") is True
                return cls(node_id, boot_id, may_found, addresses, boot_ids, restores)
        return None


def reason_not_to_bootstrap(
    me: UnjoinedNode, answers: Mapping[Address, UnjoinedNode | None], candidates_min: int
) -> str:
    """Why this node must not bootstrap a cluster now; "" if it should.

    ``answers`` has all nodes whose answer is needed, with None for those that gave none.
    """
    if silent := [str(address) for address, answer in answers.items() if not answer]:
        return (
            f"waiting for {', '.join(silent)}: the cluster is created once every node in --join has "
            "answered that it belongs to none"
        )
    others = {a.boot_id: a for a in answers.values() if a and a.boot_id != me.boot_id}
    names = [me.node_id, *(other.node_id for other in others.values())]
    if twice := next((name for name in names if names.count(name) > 1), ""):
        return f"{names.count(twice)} nodes are called {twice}: give each its own --node-id"
    candidates = sorted(node.node_id for node in (me, *others.values()) if node.may_found)
    if len(candidates) < candidates_min:
        there = f"only {', '.join(candidates)}" if len(candidates) > 1 else "only this one"
        return (
            f"waiting for {candidates_min} nodes with --bootstrap-expect: so far there is {there}"
        )
    restorers = sorted(node.node_id for node in (me, *others.values()) if node.restores)
    if (founder := (restorers or candidates)[0]) != me.node_id:
        return f"waiting for {founder} to create the cluster"
    if unaware := [other.node_id for other in others.values() if me.boot_id not in other.heard]:
        return f"waiting until {', '.join(unaware)} can reach this node (see --host and --advertise-host)"
    return ""


# ---- A node that waits ---------------------------------------------------------------------------


class UnjoinedNodeListener:
    """Answers on the client port while the node belongs to no cluster."""

    def __init__(
        self, me: Member, admin_client: AdminClient, settings: Settings, clock: Clock
    ) -> None:
        self.clock = clock
        self.me = me
        self.admin_client = admin_client
        self._address = (me.host, me.port)
        self.settings = settings
        self._began_s = clock.now_s()
        self._closing = False
        self._thread: threading.Thread | None = None
        self.waits_for = "this node is looking for a cluster"
        self._logged = ""
        self._lock = threading.Lock()  # guards the following
        # Addresses of other waiting nodes: they asked this node to join, or another one named them.
        self._known: set[Address] = set()
        self._heard: tuple[str, ...] = ()

    # ---- Thread main ----

    def open(self, *listening: socket.socket) -> None:
        """Begin to answer on these sockets, which are bound."""
        for sock in listening:
            sock.listen(LISTEN_BACKLOG)
        self._thread = threading.Thread(
            target=self._run, args=listening, name="unjoined-listener", daemon=True
        )
        self._thread.start()

    def close(self) -> None:
        """Stop answering. New connections wait for the thread that accepts clients."""
        self._closing = True
        if self._thread is not None:
            self._thread.join()

    def set_waiting_reason(self, what: str) -> None:
        """Publish what this node waits for: in STATUS at once, in the log if it is repeated."""
        if what == self.waits_for != self._logged:
            self._logged = what
            log.info("%s", what)
        self.waits_for = what

    def known_addresses(self) -> set[Address]:
        """The addresses of other waiting nodes, besides those that --join names."""
        with self._lock:
            return self._known - {self._address}

    def forget(self, address: Address) -> None:
        """Forget an address where nobody listens, and so no cluster is bootstrapped."""
        with self._lock:
            self._known.discard(address)

    def bootstrap_blocker_from_peers(self, answers: Mapping[Address, UnjoinedNode | None]) -> str:
        """Given everyone's answers, why this node must not bootstrap; "" if it should.

        Raises JoinError: see rule 4.
        """
        nodes = [node for node in answers.values() if node is not None]
        unused = unused_data_dirs.unused_data_beside(self.settings)
        with self._lock:
            # No node bootstraps before all others have heard from it.
            # That also keeps a node of 0.8.0, which knows no rule 5, from an empty cluster.
            restores = self.settings.restore_from is not None
            self._heard = tuple(n.boot_id for n in nodes if not unused and n.restores >= restores)
            for node in nodes:
                self._known.update(node.known)
            me = self._describe_self_locked()
        if unused and len(nodes) == len(answers) and any(each.may_found for each in (me, *nodes)):
            raise JoinError(unused_data_dirs.explain_empty_start_refusal(self.settings, unused))
        if not me.may_found:
            addresses = ", ".join(map(str, self.settings.join))
            if self.settings.learner or self.settings.witness:
                kind = "witness" if self.settings.witness else "learner"
                return (
                    f"waiting for a cluster at {addresses}: a {kind} does not count for "
                    "--bootstrap-expect, and creates no cluster by it. Check that and --join"
                )
            return f"waiting for a cluster at {addresses}. To create a new one, start one node with --primary"
        return reason_not_to_bootstrap(me, answers, self.settings.bootstrap_expect)

    def _describe_self_locked(self) -> UnjoinedNode:
        settings = self.settings
        may_found = settings.primary or (settings.bootstrap_expect > 0 and not settings.learner)
        known = tuple(self._known)
        return UnjoinedNode(
            *(self.me.node_id, self.admin_client.boot_id, may_found, known, self._heard),
            restores=settings.restore_from is not None,
        )

    # ---- Thread unjoined-listener ----

    def _run(self, *listening: socket.socket) -> None:
        connections: dict[socket.socket, RequestParser] = {}  # the oldest first
        with selectors.DefaultSelector() as selector:
            for each in listening:
                each.setblocking(False)
                selector.register(each, selectors.EVENT_READ)
            while not self._closing:
                for key, _ in selector.select(POLL_INTERVAL_S):
                    sock = key.fileobj
                    assert isinstance(sock, socket.socket)
                    if sock in listening:
                        with suppress(OSError):  # it has gone again, or no file is left for it
                            caller, _ = sock.accept()
                            caller.setblocking(False)
                            selector.register(caller, selectors.EVENT_READ)
                            connections[caller] = RequestParser(UNJOINED_REQUEST_BYTES_MAX)
                    elif sock in connections and not self._serve(sock, connections[sock]):
                        _close_connection(sock, connections, selector)
                    if len(connections) > CONNECTIONS_MAX:
                        _close_connection(next(iter(connections)), connections, selector)
            for sock in list(connections):
                _close_connection(sock, connections, selector)
        for each in listening:
            each.setblocking(True)

    def _serve(self, sock: socket.socket, parser: RequestParser) -> bool:
        """Answer the received requests. False at EOF, on an error, or if the client does not read."""
        try:
            data = sock.recv(RECEIVE_BYTES)
            parser.feed(data)
            answers = b"".join(self._answer(item, parser.wire_protocol) for item in parser.take())
            return sock.send(answers) == len(answers) and bool(data) and not parser.broken
        except OSError:
            return False

    def handle_admin_request(self, request: bytes) -> bytes:
        """Serve an admin request from an authenticated node."""
        return self._answer(request.split(), "lines", is_node=True)

    def _answer(self, item: ParsedRequest, protocol: str | None, *, is_node: bool = False) -> bytes:
        if isinstance(item, KVError):
            return self._encoded_error(item, protocol, {})
        args = [arg.upper() for arg in item]
        if args in ([b"STATUS"], [b"CLUSTER"]):
            identity = Identity("", self.me.member_id, self.me.node_id)
            fields = admin_commands.unjoined_fields(
                identity, self.waits_for, self.settings, self.clock.now_s() - self._began_s
            )
            if protocol == "lines":
                return encode_line(fields)
            return encode_reply(json.dumps(fields).encode())
        text = f"{self.me.node_id} has not joined a cluster yet: {self.waits_for}"
        asks_to_join = is_node and args[:2] == [b"MEMBER", b"JOIN"] and len(item) > 7
        more = self._on_join_request(item) if asks_to_join else {}
        return self._encoded_error(NoPrimaryError(text), protocol, more)

    def _encoded_error(
        self, error: KVError, protocol: str | None, more: Mapping[str, object]
    ) -> bytes:
        if protocol != "lines":
            return encode_reply(error)
        return encode_line({"status": "ERROR", "code": error.code, "message": str(error), **more})

    def _on_join_request(self, item: Sequence[bytes]) -> Mapping[str, object]:
        """Record that the sender is waiting too, and describe this node."""
        try:
            address = Address(parse_host(item[4].decode()), parse_port(item[5].decode()))
        except ValueError:
            return {}
        with self._lock:
            if len(self._known) < CONNECTIONS_MAX:
                self._known.add(address)
            return {"waiter": asdict(self._describe_self_locked())}


def _close_connection(
    sock: socket.socket,
    connections: dict[socket.socket, RequestParser],
    selector: selectors.BaseSelector,
) -> None:
    selector.unregister(sock)
    del connections[sock]
    sock.close()


# ---- The first start -----------------------------------------------------------------------------


def load_or_create_identity(
    disk: ReplicationLog, node_id: str, *, may_be_renamed: bool = False
) -> Identity:
    """Load the data directory's identity. An empty directory becomes a new member.

    A name can be given again to a node that has lost its disk. So votes and log entries belong to a
    member id, which is drawn once for each directory. Raises JoinError if the directory has another
    name, unless that ``may_be_renamed``.
    """
    if disk.identity is None:
        disk.save_identity(Identity("", new_id(), node_id))
    identity = disk.identity
    assert identity is not None
    if identity.node_id != node_id and may_be_renamed:
        identity = identity._replace(node_id=node_id)
        disk.save_identity(identity)
    if identity.node_id != node_id:
        raise JoinError(
            f"the data directory belongs to {identity.node_id}, not to {node_id}: give "
            f"--node-id {identity.node_id}, or another --data-dir"
        )
    return identity


def wrong_role_error(settings: Settings) -> JoinError:
    """The error if --witness does not fit the data directory."""
    its, flag = ("a node with data", "without") if settings.witness else ("a witness", "with")
    return JoinError(
        f"{settings.data_dir} belongs to {its}: start it {flag} --witness. Nothing was changed. To give "
        "this node the other role, move that directory away first: it then joins as a new member"
    )


def check_no_restore_in_progress(data_dir: Path) -> None:
    """Raises JoinError if a restore is replacing the cluster of this directory."""
    if is_being_restored(data_dir):
        home = data_dir.absolute().parent
        raise JoinError(
            f"a restore of the cluster in {home} is running, or was interrupted. If it was "
            f"interrupted, this command finishes or undoes it: {cluster_command('start')} "
            f"--data-dir {home}"
        )


def check_address_unchanged(settings: Settings) -> None:
    """Raises JoinError if the node would start empty because its name follows a new address."""
    if found := unused_data_dirs.data_of_former_address(settings):
        raise JoinError(unused_data_dirs.explain_empty_start_refusal(settings, found))


def check_no_running_cluster(settings: Settings) -> None:
    """Raises JoinError if a restore would bootstrap a cluster next to a running one.

    Half of the applications would then write to one, and half to the other. A silent node is no
    obstacle, as all are stopped for a restore.
    """
    here = Address(settings.advertise_host, settings.advertise_port)
    addresses = list(settings.join)
    if not settings.join_is_given:
        addresses += [Address(here.host, port) for port in recorded_ports(settings.data_dir)]
    for address in dict.fromkeys(addresses):
        answer = None if address == here else _request_as_client(address, "STATUS")
        if answer and RESTORING in str(answer):
            raise JoinError(
                f"--restore-from creates a new cluster, but {address} is restoring one. To join "
                "that cluster, leave out --primary, or --restore-from"
            )
        # A node that waits for a cluster has no id to tell, and asks nobody for a password.
        if answer and (answer.get("cluster_id") or answer.get("code") == AccessError.code):
            raise JoinError(
                f"--restore-from creates a new cluster, but {address} already belongs to one. To join "
                "that cluster, leave out --restore-from. To replace it with the backup, stop all its "
                f"nodes first (on one machine, {cluster_command('restore')} --force does all of "
                f"that). To create a second cluster on purpose, name only this node: --join {here}"
            )


def joining_member(identity: Identity, settings: Settings) -> Member:
    """This node as a ``Member``, for its request to join."""
    return Member(
        member_id=identity.member_id,
        node_id=identity.node_id,
        host=settings.advertise_host,
        port=settings.advertise_port,
        peer_port=settings.advertise_peer_port,
        voter=False,
        stays_learner=settings.learner,
        witness=settings.witness,
    )


def enter_cluster(
    disk: ReplicationLog,
    state: StateDb,
    listener: UnjoinedNodeListener,
    pause: Callable[[], None],
    users: Sequence[User],
) -> Identity:
    """Restore, join or bootstrap a cluster. Returns the identity, now with the cluster's id.

    The id is saved last. So a log with entries but no cluster id means an interrupted bootstrap
    that no other node knows of yet, and it is finished here. The ``users`` are among the entries
    of a bootstrap, which are written all at once.
    """
    me, restore_from, cluster_id = listener.me, listener.settings.restore_from, ""
    is_empty = disk.last_index == 0 and state.saved_index() == 0
    if restore_from is not None and is_empty and (wait_s := restore_wait_s(listener.settings)):
        cluster_id = join_cluster(listener, pause, within_s=wait_s)
    if cluster_id:
        log.info(
            "--restore-from has no effect here: this node copies the cluster that it has joined"
        )
    elif restore_from is not None:
        listener.waits_for = RESTORING  # first, so that of two nodes at least one sees the other
        check_no_running_cluster(listener.settings)
        try:
            header = restore_backup(restore_from, state)
        except StateDbError as error:  # which names the copy in the data directory
            raise StateDbError(restore_from, error.reason, _BAD_BACKUP_ADVICE) from error
        reset_log_after(disk, header.applied_index, header.applied_term)
        log.info("restored path=%s keys=%d", restore_from, header.keys)
        first = bootstrap_payloads(
            _restored_revision_base_ns(header.revision),
            is_restored=True,
            databases=listener.settings.databases,
        )
        bootstrap_cluster(disk, me._replace(voter=True), first)
    elif disk.first_index > 1 or state.saved_index() > 0:
        raise JoinError(
            "restoring a backup was interrupted here: start the node with --restore-from again"
        )
    elif disk.last_index == 0:
        cluster_id = join_cluster(listener, pause)
        if not cluster_id:
            first = _first_payloads(listener.settings.databases, users)
            bootstrap_cluster(disk, me._replace(voter=True), first)
            cluster_id = new_id()
            log.info("bootstrapped cluster=%s", cluster_id)
            if warning := unused_data_dirs.data_dir_naming_warning(listener.settings):
                log.warning("%s", warning)
    identity = Identity(cluster_id or new_id(), me.member_id, me.node_id)
    disk.save_identity(identity)
    return identity


def restore_wait_s(settings: Settings) -> float:
    """How long a node with --restore-from waits for the others, which may have that flag too.

    With --primary they may be gone for good. If all have the same flags then, the first in --join
    restores at once, and the others give it time to answer.
    """
    if not settings.primary:
        return math.inf
    return RESTORE_WAIT_S if settings.follows_in_join else 0.0


def _first_payloads(databases: int, users: Sequence[User]) -> list[bytes]:
    """The entries that bootstrap an empty cluster with these users.

    The users precede PEER_AUTH_REQUIRED, so a state that has that key has them too.
    """
    now_ns = time.time_ns()
    level, *others = bootstrap_payloads(now_ns, is_restored=False, databases=databases)
    requests = (
        [b"SYSTEM", USER + encode_arg(u.name), b"0", encode_arg(u.stored_text)] for u in users
    )
    return [level, *(encode_payload(now_ns // 1_000_000, argv) for argv in requests), *others]


def _restored_revision_base_ns(revision: int) -> int:
    """The time at which a restored cluster's revisions start: now, unless the backup is later.

    In that case the old cluster may have continued from the backup's revision, and so may another
    restore of it. If revisions overlapped, their watchers would miss changes here. A random offset
    keeps them apart.
    """
    now_ns = time.time_ns()
    if now_ns // 1000 > revision:
        return now_ns
    log.warning("this machine's clock is slow: the backup contains later writes")
    return (revision + secrets.randbelow(REVISION_JITTER_US)) * 1000


def _refusal_by_member(settings: Settings, address: Address, message: object) -> str:
    refusal = f"waiting to join: {address} says: {message}"
    if settings.restore_from is None:
        return refusal
    return f"{refusal}. Nothing is restored while that node has a cluster's data: if that is old, move it away"


def _restores_first(
    listener: UnjoinedNodeListener, answers: Mapping[Address, UnjoinedNode | None]
) -> bool:
    """Whether this node's name sorts first among the waiting nodes that have a backup."""
    return all(listener.me.node_id <= n.node_id for n in answers.values() if n and n.restores)


def join_cluster(
    listener: UnjoinedNodeListener, pause: Callable[[], None], *, within_s: float = math.inf
) -> str:
    """Join a cluster and return its id; "" if there is none and this node should bootstrap one.

    Asks until one of the two holds, with a ``pause`` after each round. Nodes that are still silent
    after ``within_s`` count as gone. Raises JoinError if the cluster refuses this node permanently.
    """
    settings = listener.settings
    until_s = listener.clock.now_s() + within_s
    while True:
        refusal = ""
        answers: dict[Address, UnjoinedNode | None] = {}
        for address in dict.fromkeys((*settings.join, *listener.known_addresses())):
            answer = listener.admin_client.request_join(address, listener.me)
            if answer is None:
                if address not in settings.join and _refuses_connections(address):
                    listener.forget(address)
                elif address not in settings.join or settings.join_is_given:
                    answers[address] = None
                continue
            if answer.get("status") == "OK":
                log.info("joined cluster=%s through=%s:%d", answer["cluster_id"], *address)
                return str(answer["cluster_id"])
            if answer.get("code") == "BAD_REQUEST":
                raise JoinError(f"{address} refuses this node: {answer['message']}")
            answers[address] = UnjoinedNode.from_reply(answer)
            if answers[address] is None:  # a member of a cluster
                refusal = _refusal_by_member(settings, address, answer.get("message"))
            elif RESTORING in str(answer.get("message")):
                refusal = f"waiting until {address} has restored its backup"
        if not refusal and listener.clock.now_s() > until_s and _restores_first(listener, answers):
            log.warning("not all nodes in --join are ready, so this one restores without them")
            return ""
        refusal = refusal or listener.bootstrap_blocker_from_peers(answers)
        if not refusal:
            return ""
        listener.set_waiting_reason(
            "; ".join(
                filter(None, (listener.admin_client.auth.certificate_alarm(time.time()), refusal))
            )
        )
        pause()
