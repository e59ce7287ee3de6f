"""``Replica``: the library's high-level API, one object that runs a node.

It wires up ``raft/node.py`` with defaults, and handles joining a cluster: one node bootstraps it,
and any member adds others (``raft/membership_changes.py``). Applications with larger states, or
their own log settings, wire up a ``RaftNode`` themselves, as this module does.

Rule 1: a fatal error stops the node, never the process. The thread ``raft-failure`` cleans up.
Rule 2: the leader records the protocol in a log entry before it uses the entries that the protocol
adds. A version that lacks them then refuses the directory.
"""

import logging
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final, Self

from raft.apply.file_state import Failure, State, StateFile
from raft.apply.witness import WitnessMachine
from raft.core.config import NodeConfig
from raft.core.entries import AgreedProtocol
from raft.core.errors import (
    AskAgainError,
    FailedError,
    NoLeaderError,
    OutcomeUnknownError,
    RaftError,
)
from raft.core.membership import Identity, Member, new_id
from raft.core.version import CHUNKS_PROTOCOL
from raft.driver.bootstrap import bootstrap_cluster, open_log, reconcile_log
from raft.membership_changes import MembershipChanger, parse_address, role_reply
from raft.node import RaftNode
from raft.status import NodeStatus
from raft.storage.wal_format import IDENTITY_NAME
from raft.transport.listener import PeerListener
from raft.transport.peer_auth import PeerAuth
from raft.transport.sockets import TCP, Transport
from raft.transport.tls import Certificates, TlsFiles
from raft.util.clock import REAL_CLOCK, Clock

log = logging.getLogger(__name__)


_PROTOCOL_ENTRY: Final = AgreedProtocol(b"%d" % CHUNKS_PROTOCOL)
_REMOVED: Final = "this node was removed from its cluster"


def end_process(error: BaseException) -> None:
    """An ``on_fatal`` callback that logs the error and exits the process with status 1."""
    log.critical("exiting: a Raft thread failed with %r", error, exc_info=error)
    logging.shutdown()
    os._exit(1)


class Replica:
    """One node of a replicated state, which survives the loss of any minority of nodes.

    Once ``propose`` returns, the command is on the disks of a majority. It survives the loss of any
    minority, and a power failure of all. Three nodes tolerate one failure, five tolerate two. Every
    method can be called from any thread, but not from a method of the ``State``.

    Every node accepts calls. One of them, the *leader*, orders them. If the leader dies, another
    node takes over within a second. If it hangs or is partitioned while the cluster is getting
    requests, the failover takes one or two seconds. In an idle cluster it takes the election
    timeout of ``NodeConfig``.

    During a failover, calls wait for at most twice the longest election timeout. A very large
    command may wait longer, because a node sends such commands one at a time.
    """

    def __init__(
        self,
        directory: str | Path,
        state: State,
        address: str,
        *,
        found: bool = False,
        witness: bool = False,
        forward: bool = True,
        name: str = "",
        config: NodeConfig | None = None,
        on_fatal: Callable[[BaseException], None] = lambda error: None,
        secret: str | Sequence[str] = "",
        tls: TlsFiles | None = None,
        tls_optional: bool = False,
        transport: Transport = TCP,
        clock: Clock = REAL_CLOCK,
    ) -> None:
        """Start a node, or start it again: its log and its state are in ``directory``.

        ``address`` is ``host:port``, where this node listens and the others reach it.

        A new node belongs to no cluster. Pass ``found=True`` to one node, and only at its very
        first start: it bootstraps the cluster. The others wait until a member calls ``add_member``
        with their address.

        A ``witness`` votes and keeps the newest part of the log, but serves no calls, and ``state``
        is not used. It is meant for a small third machine. Pass ``witness=True`` at every start of
        that node, and set a large ``log_bytes_max`` in its ``config``.

        With ``forward=False`` only the leader accepts ``propose``, ``read``, ``add_member`` and
        ``remove_member``. A follower raises NotLeaderError, and no call waits for an election.

        ``name`` is the node's name in the cluster. The default is its address.

        ``on_fatal`` is called with the error when a fatal error, such as a broken disk, has stopped
        this node. By then it is closed, and its methods raise FailedError. Pass
        ``raft.end_process`` to exit the process then.

        Only nodes that know the ``secret`` are accepted. Given several secrets, this node
        authenticates with the first and accepts all. An empty string among them admits nodes that
        have no secret. With ``tls`` all connections are encrypted, and both ends present a
        certificate. With ``tls_optional``, that applies only where both ends support TLS.
        Beyond loopback, a node needs a secret or TLS, and a new node must require one of them.
        ``transport`` (see ``raft.testing``) and ``clock`` are for tests.

        Raises DataDirError or StateError if the directory is damaged or in use, or if ``witness``
        does not match it. Raises AddressError if the port is in use. May also raise
        CertificateError, ValueError, OSError, or any exception of ``State.load`` or ``State.save``.
        """
        if found and witness:
            raise ValueError("a witness has no state, so it can't bootstrap a cluster")
        self._address = parse_address(address)
        self._config = config or NodeConfig()
        self._config.in_ticks()  # reject invalid timeouts now, not when this node joins
        self._auth = _make_peer_auth(secret, tls, tls_optional, transport)
        has_run = os.path.exists(Path(directory, IDENTITY_NAME))
        self._auth.check_may_listen(self._address[0], may_be_optional=has_run)
        self._on_fatal = on_fatal
        self._clock = clock
        self._forward = forward
        self._boot_id = new_id()
        self._directory = Path(directory)
        # Guards the next three fields, which change when this node joins a cluster, fails or
        # closes.
        self._lock = threading.RLock()
        self._node: RaftNode | None = None
        self._is_closed = False
        self._fatal_error: BaseException | None = None
        self._has_joined = threading.Event()  # set on joining a cluster, and also on close
        self._closing = threading.Lock()  # held until the node has stopped

        self._open_log = partial(
            open_log, self._directory, self._config.log_bytes_max, is_witness=witness
        )
        self._disk = self._open_log()
        with ExitStack() as undo:  # cleans up on failure, so the application may try again
            undo.callback(self._disk.close)
            self._machine = (
                WitnessMachine(self._directory)
                if witness
                else StateFile(self._directory, state, clock)
            )
            if self._disk.identity is None:
                self._disk.save_identity(Identity("", new_id(), name or address))
            self._listener = PeerListener(
                *self._address,
                boot_id=self._boot_id,
                lease_reads=self._config.lease_reads,
                on_fatal=self._fail,
                own_version=self._config.program,
                auth=self._auth,
                clock=clock,
            )
            undo.callback(self.close)
            self._resume_or_join(found=found)
            undo.pop_all()

    # ---- Joining a cluster ---------------------------------------------------------------------

    def _resume_or_join(self, *, found: bool) -> None:
        """Resume in the cluster, bootstrap one, or wait to be added to one."""
        me = self._disk.identity
        assert me is not None
        if me.cluster_id:
            self._start()
        # This node has no cluster id yet. If its log has entries anyway, an earlier bootstrap was
        # interrupted, so finish it.
        elif found or self._disk.last_index:
            if not self._disk.last_index:
                host, port = self._address
                first_member = Member(me.member_id, me.node_id, host, port, port, voter=True)
                bootstrap_cluster(self._disk, first_member, [_PROTOCOL_ENTRY])
            self._join(new_id())
        else:
            self._listener.on_admin_request = lambda _: role_reply(is_witness=self._disk.is_witness)
            self._listener.start_accepting(me, on_invited=self._on_invited)

    def _reopen_log(self) -> None:
        """Close and reopen the log. Call this after writing to it and before starting the node.

        A node starts from ``ReplicationLog.recovered``, which holds only what was read at opening.
        """
        self._disk.close()
        self._disk = self._open_log()

    def _on_invited(self, cluster_id: str) -> None:
        try:
            self._join(cluster_id)
        except OSError as error:
            # A disk error while joining is fatal. Don't let it propagate: the listener would
            # mistake the OSError for a broken connection and carry on.
            self._fail(error)

    def _join(self, cluster_id: str) -> None:
        """Persist the cluster id, and start the node."""
        with self._lock:
            if self._node is not None or self._is_closed:
                return
            assert self._disk.identity is not None
            self._disk.save_identity(self._disk.identity._replace(cluster_id=cluster_id))
            self._reopen_log()  # a bootstrap may have appended entries
            self._start()

    def _start(self) -> None:
        if reconcile_log(self._disk, self._machine.position):
            self._reopen_log()
        assert self._disk.identity is not None
        self._node = node = RaftNode(
            self._config,
            self._disk.identity,
            self._disk,
            self._machine,
            self._listener,
            address=self._address,
            boot_id=self._boot_id,
            on_step_down=lambda: None,
            on_fatal=self._fail,
            cron=self._due_protocol_upgrade,
        )
        self._members = MembershipChanger(node, self._auth, forward=self._forward)
        self._listener.on_admin_request = self._members.handle_request
        node.start()
        self._has_joined.set()

    def _due_protocol_upgrade(self) -> Iterator[Sequence[bytes]]:
        """On the leader: yield the entry that records the protocol, unless the state has it.

        No member is asked, because the handshake refuses any that lacks this protocol.
        """
        if self._machine.protocol < CHUNKS_PROTOCOL:
            yield [_PROTOCOL_ENTRY]

    # ---- Shutdown ------------------------------------------------------------------------------

    def close(self) -> None:
        """Transfer leadership, save the state and stop. Idempotent."""
        with self._closing:
            with self._lock:
                self._is_closed = True
                # Don't clear ``_node`` yet. If a fatal error occurs while closing, its handler
                # needs ``_node`` to abort the node.
                node = self._node
            self._has_joined.set()
            try:
                if node is None:
                    self._listener.close()
                    return
                if node.is_leader and len(node.membership.voters) > 1 and not node.driver.stopping:
                    try:
                        node.transfer_leadership()
                    except RaftError as error:
                        log.info("the leadership was not handed over: %s", error)
                node.stop()
            finally:
                self._node = None
                self._disk.close()

    def abort(self) -> None:
        """Stop responding at once, as if the process were killed. ``close`` then saves nothing."""
        with self._lock:
            self._is_closed = True
            node = self._node
        if node is not None:
            node.abort()

    def _fail(self, error: BaseException) -> None:
        """Handle a thread's fatal error: abort, then close and call ``on_fatal`` on a new thread."""
        with self._lock:
            if self._fatal_error is not None:
                return
            self._fatal_error = error
        self.abort()
        log.critical("stopping the node because of %r", error, exc_info=error)

        def clear_up() -> None:
            try:
                self.close()
            finally:
                self._on_fatal(error)

        try:
            threading.Thread(target=clear_up, name="raft-failure", daemon=True).start()
        except RuntimeError:  # the process can't start more threads
            clear_up()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def _check_not_failed(self) -> None:
        if self._fatal_error is not None:
            text = f"this node has failed: {self._fatal_error!r}. Fix the cause, and restart it"
            raise FailedError(text) from self._fatal_error

    @contextmanager
    def _use_running_node(self) -> Iterator[RaftNode]:
        """Yield the node for one call. Raises FailedError if a fatal error has stopped it."""
        self._check_not_failed()
        node = self._node
        if node is None or self._is_closed:
            host, port = self._address
            why = f"it belongs to no cluster yet: call add_member('{host}:{port}') on a member"
            raise NoLeaderError("it is closed" if self._is_closed else why)
        try:
            yield node
        except OutcomeUnknownError:
            raise
        except RaftError:
            self._check_not_failed()
            raise

    def _check_can_serve(self, node: RaftNode) -> None:
        self._machine.check_not_held()
        if self._disk.is_witness:
            raise NoLeaderError("this node is a witness, which has no state: ask another one")
        if _is_removed(node):
            raise NoLeaderError(f"{_REMOVED}: ask a member")

    # ---- The state -----------------------------------------------------------------------------

    def propose(self, command: bytes) -> Any:
        """Have every node apply ``command``; returns what ``State.apply`` returned here.

        Raises what ``State.apply`` raised, or a RaftError:

        - NoLeaderError, NotLeaderError: no majority is reached from here. Try later, or elsewhere.
        - BusyError, NoSpaceError: not now, try again later.
        - TooLargeError: the command has more than 79 MiB.
        - FailedError: a fatal error has stopped this node.
        - OutcomeUnknownError: the command may have been applied, or may still be. Trying again can
          apply it twice, so let the state recognise a command that comes again.

        After any of these errors except OutcomeUnknownError, the command was certainly not applied.
        """
        if not isinstance(command, bytes | bytearray | memoryview):
            raise TypeError(f"a command is bytes, not {type(command).__name__}: encode it first")
        commands = [bytes(command)]
        with self._use_running_node() as node:
            self._check_can_serve(node)
            done = None
            while done is None:
                # AskAgainError means that the command had to wait for a leader and was not
                # executed. There is a leader now, so propose it again.
                with suppress(AskAgainError):
                    done = node.propose(commands, forward_to_leader=self._forward)
        (result,) = done.results
        if isinstance(result, Failure):
            raise result.error
        return result

    def read[T](self, query: Callable[[], T]) -> T:
        """Linearizable read: call ``query``, which sees every command applied anywhere before.

        Returns its result. No command is applied while ``query`` runs, so make it quick. Raises
        NoLeaderError or NotLeaderError if no majority is reachable, or FailedError. Reading the
        state directly is possible too, but may be stale.
        """
        while True:
            with self._use_running_node() as node:
                self._check_can_serve(node)
                barrier = node.read_barrier(forward_to_leader=self._forward)
            with self._machine.locked():
                self._check_not_failed()
                if not node.is_outdated(barrier):
                    return query()

    # ---- The cluster ---------------------------------------------------------------------------

    @property
    def is_leader(self) -> bool:
        """Whether this node leads, as far as it knows: another may have been elected just now."""
        node = self._node
        return node is not None and node.is_leader and not self._is_closed

    def wait_for_leader(self, timeout_s: float) -> Member | None:
        """The leader, as soon as there is one. None if there is none within ``timeout_s``.

        A new node first waits until it is added to a cluster.
        """
        until_s = self._clock.now_s() + timeout_s
        if not self._clock.wait_until(until_s, self._has_joined.wait):
            return None
        with self._use_running_node() as node:
            return node.wait_for_leader(until_s - self._clock.now_s())

    def transfer_leadership(self) -> Member:
        """Transfer the leadership to another node, for example before maintenance.

        Returns the new leader. Raises NotLeaderError or NoLeaderError if this node does not lead,
        and BusyError if no other node took over.
        """
        with self._use_running_node() as node:
            return node.transfer_leadership()

    def add_member(self, address: str) -> None:
        """Add the node at ``address`` to the cluster. Does nothing if it is a member already.

        That node must be running, and must not belong to a cluster yet. This returns once the node
        has caught up and become a voter, or after twice the longest election timeout. If a member
        has lost its directory, restart it and call this method: the new member replaces the old
        one.

        Raises BusyError if no node answers at the address, or another RaftError. The call may be
        repeated after any of those. Raises ValueError if the cluster is full or already has a
        witness, or if the node's name is taken, its version is too old, or its secret or cluster is
        different.
        """
        with self._use_running_node():
            self._members.change("add", address)

    def remove_member(self, name: str) -> None:
        """Remove a node from the cluster. It serves no requests afterwards, and should be closed.

        Raises a RaftError, or ValueError if there is no such member or it is the last voter.
        """
        with self._use_running_node():
            self._members.change("remove", name)

    def status(self) -> NodeStatus:
        """The status of this node and its cluster. Only the leader knows which members are silent.

        Raises NoLeaderError while this node belongs to no cluster.
        """
        with self._use_running_node() as node:
            status = node.status()
        alarms = (
            _REMOVED if _is_removed(node) else status.trouble,
            self._auth.certificate_alarm(time.time()),
        )
        return replace(status, trouble="; ".join(filter(None, alarms)))


def _is_removed(node: RaftNode) -> bool:
    with node.driver.lock:
        return node.driver.core.is_removed


def _make_peer_auth(
    secret: str | Sequence[str], tls: TlsFiles | None, is_tls_optional: bool, transport: Transport
) -> PeerAuth:
    """Validate the secrets and TLS files. Raises CertificateError, TypeError or ValueError."""
    secrets = [secret] if isinstance(secret, str) else secret
    if not isinstance(secrets, Sequence) or not all(isinstance(each, str) for each in secrets):
        raise TypeError("a secret is a str, or a list of them")
    if not secrets:
        raise ValueError('the list of secrets is empty: to have none, give ""')
    if tls is not None and tls.authority is None:
        raise ValueError("TLS needs the authority that has signed the nodes' certificates")
    # Admin requests, such as a forwarded membership change, must always be authenticated. So that
    # they also work without a configured secret, the empty string counts as a secret here.
    known = [each.encode() for each in secrets]
    return PeerAuth(
        lambda: known,
        lambda: b"" not in known,
        None if tls is None else Certificates(tls),
        is_tls_optional=is_tls_optional,
        hint=": give all nodes the same",
        transport=transport,
    )
