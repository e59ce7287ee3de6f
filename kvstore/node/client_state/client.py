"""``Client``: the per-connection state that commands see."""

import socket
import threading
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Final, cast

from kvstore.node.access.users import User
from kvstore.node.client_state.batch_session import BatchSessionMode
from kvstore.node.client_state.client_socket import ClientSocket
from kvstore.node.client_state.client_states import (
    CLOSING,
    DRAINING,
    ON_LOOP,
    ON_THREAD,
    OPEN,
    PAUSED,
    TRANSITIONS,
)
from kvstore.node.client_state.read_barrier import SharedBarrier
from kvstore.node.client_state.unacked_pops import UnackedPops
from kvstore.node.feeds.blocking.blocked_client import BlockedClient
from kvstore.node.feeds.blocking.pop_acks import Delivery
from kvstore.node.feeds.change_feed import Watcher
from kvstore.node.feeds.output_buffers import STALLED_S, DuplexSocket, OutputBuffer
from kvstore.node.feeds.psync.replica_server import RdbFilter, RedisReplica
from kvstore.node.feeds.tracking.tracking_table import ClientCache
from kvstore.node.memory.consumer_reserve import ReserveClaim
from kvstore.node.overload.arrival_order import Ticket
from kvstore.node.overload.client_memory import EVICTED
from kvstore.node.overload.fair_queue import Flow
from kvstore.node.persistence.rdb_writer import Dialect
from kvstore.node.service.active_clients import ClientGroup
from kvstore.node.service.barriers import Barrier, BarrierNeededError
from kvstore.node.service.service import Service
from kvstore.node.statistics.recent import TOOL_COMMANDS
from kvstore.protocol.arguments import encode_arg
from kvstore.protocol.limits import PARSED_ARGUMENT_BYTES
from kvstore.protocol.parser import ParsedRequest, measure_requests_bytes
from kvstore.protocol.replies import Argv
from kvstore.protocol.resp import encode_request
from kvstore.protocol.subscription_kind import SubscriptionKind
from kvstore.protocol.would_block import WouldBlockError
from kvstore.settings.buffer_limits import BufferLimit
from kvstore.store.commands.request_parser import ClientProtocol, RequestParser
from kvstore.store.data.engine.local_key_state import WatchedKeys
from kvstore.store.state.transactions import CommandQueue
from raft.requests.pending import PendingRequest

# The memory that each of these takes, beyond the bytes that it needs in a log entry or a request.
_QUEUED_COMMAND_BYTES: Final = 220
_WATCHED_KEY_BYTES: Final = 380
_AWAITED_KEY_BYTES: Final = 950


class LastRequest:
    """A client's most recent command, and when it arrived. CLIENT LIST shows both."""

    def __init__(self, at_s: float) -> None:
        self.command = ""  # for example CONFIG|GET
        self.at_s = at_s  # when the client last sent input, even an incomplete command
        # How many leader changes the node had seen when the command arrived.
        self.leader_changes = 0


class Activity:
    """A connection's signs of life. Any thread may read them.

    A client that is waiting for a reply can query them over a second connection, with ONCE PROBE.
    """

    __slots__ = ("is_executing", "pushed_s", "received_bytes", "sent_bytes", "token")

    def __init__(self) -> None:
        # This connection's unique id, which the client gets with ONCE ID; empty until then. With
        # it, the client can ask over another connection whether this one is still being served.
        self.token = b""
        # Whether the node owes a reply that it has not produced yet.
        self.is_executing: Callable[[], bool] = lambda: False
        self.pushed_s: float | None = None  # when the client was last sent a push message
        self.received_bytes = 0
        self.sent_bytes = 0  # counted when the output is produced, not when it is sent


class WriteHistory:
    """The record of a client's writes that WAIT needs."""

    __slots__ = ("has_inherited", "has_lost", "last_index", "uncommitted")

    def __init__(self) -> None:
        self.last_index = 0  # the log index of the client's last write
        # With asynchronous replication, a write is acknowledged before it is committed, and can
        # still be lost. This maps each Raft term to the log index of the client's last such write.
        self.uncommitted: dict[int, int] = {}
        # Set when WAIT finds that one of the client's acknowledged writes was lost. The client's
        # next write clears it.
        self.has_lost = False
        # True if the client has reconnected, and continues the work of an earlier connection. WAIT
        # must also wait for the writes of that connection, but their log index is unknown here.
        self.has_inherited = False


class ReplicationState:
    """A client's REPLCONF options, and its replica state after SYNC or PSYNC."""

    def __init__(self) -> None:
        self.port = 0  # REPLCONF listening-port
        self.rdb_only = False  # the replica wants only the RDB file, not the command stream
        self.rdb_filter: RdbFilter | None = None  # limits what the RDB file holds
        # The RDB variant in which the replica reads hash fields' expiry; None if it may have none.
        self.dialect: Dialect | None = None
        self.replica: RedisReplica | None = None  # set by SYNC or PSYNC


class Client:
    """A connected client: its identity, options and transaction state."""

    def __init__(self, service: Service, sock: socket.socket, address: str) -> None:
        self.service = service
        self.id = service.client_ids.next()
        self.socket = ClientSocket(sock, address, service.node.loop)
        # None until authenticated. See ``kvstore/node/access/access_control.py``.
        self.user: User | None = None
        # The version of the ACL at which ``user`` was last known to be current. Only
        # ``refresh_user`` changes this field.
        self.acl_revision = service.store.acl_revision
        self.began_s = self.service.clock.now_s()
        # RESP or plain text; None before the first request.
        self.wire_protocol: ClientProtocol | None = None
        self.may_half_close = False  # whether a blocking pop may be answered after the client's EOF
        self.name = b""
        self.library_name = self.library_version = ""  # set by CLIENT SETINFO
        self.protocol = 2  # the version of RESP
        self.is_cluster_aware = False  # set once the client has sent CLUSTER
        self.is_probing = False  # set once the client has sent ONCE PROBE, which needs no login
        # Set by ONCE PROXY, with which kv-proxy identifies itself. Commands such as ROLE and INFO
        # then hide the other nodes.
        self.is_proxied = False
        self.is_readonly = False  # set by READONLY; a secondary may then answer its reads
        # Whether the client's commands count in the statistics. The status page turns this off for
        # the commands with which it lists keys.
        self.is_recorded = True
        self.touches_keys = True  # whether reads count for LRU and LFU; see CLIENT NO-TOUCH
        self.database = 0  # set by SELECT
        self.queue: CommandQueue | None = None  # the commands queued since MULTI
        self.watched = WatchedKeys()
        # Set once the client has asked for safe retries, with ONCE HELLO.
        self.session_mode: BatchSessionMode | None = None
        self.wants_positions = False  # Set by ONCE POSITIONS, for a subscriber that can resume.
        self.state = OPEN
        self.is_killed = False  # set by another client's CLIENT KILL
        self.command_state = ON_THREAD
        self._state_lock = threading.Lock()  # guards changes to state and command_state
        # Set while the event loop resumes a command that had to wait for this node to catch up with
        # the log. It keeps the command from waiting again.
        self.passed_barrier: Barrier | None = None
        self.shared_barrier: SharedBarrier | None = None
        self.ticket: Ticket | None = None  # Its latest position in the order of arrival.
        self.writes = WriteHistory()
        self.replies_to_skip: float = 0  # set by CLIENT REPLY SKIP or OFF
        self.last_request = LastRequest(self.began_s)
        self.flow = Flow()
        self.activity = activity = Activity()
        self.blocked: BlockedClient | None = None  # set during a blocking command
        self.delivery: Delivery | None = None  # the popped element in the reply that is being sent
        self.watcher: Watcher | None = None  # set while the client streams key changes (FOLLOW)
        self.unacked_pops = UnackedPops(
            self.socket, lambda: activity.sent_bytes, service.pop_acks, service.memory.popped_bytes
        )
        self.reserve_claim = ReserveClaim()
        self.replication = ReplicationState()
        # These two objects may hold input that was received but not executed yet. CLIENT LIST
        # reports the size of that input.
        self.parser: RequestParser | None = None
        self.reply_socket: DuplexSocket | None = None
        # The requests that the client's thread is answering.
        self.pipeline: Sequence[ParsedRequest] = ()
        # Opened when the client may get push messages. All its output then goes through this
        # buffer.
        self.output_buffer: OutputBuffer | None = None
        # Whether a push message, such as a pub/sub message, may be sent to the client at any time.
        # If so, replies must go through the output buffer too, so that they don't mix with a push
        # message.
        self.receives_pushes = False
        # Wakes the client's thread, so that it opens the output buffer for push messages. Any
        # thread may call it.
        self.wake_for_pushes: Callable[[], None] = lambda: None
        # Its CLIENT TRACKING state: see ``kvstore/node/feeds/tracking/tracker.py``.
        self.cache: ClientCache | None = None

    # ---- States: see ``client_states.py`` ----

    def drain(self) -> None:
        """Mark the client as DRAINING, unless it is already CLOSING. Any thread may call this."""
        with self._state_lock:
            self.state = max(self.state, DRAINING)

    def close_after_reply(self) -> None:
        """Close the connection after the reply to the current command."""
        with self._state_lock:
            self.state = CLOSING

    def kill(self, reason: str) -> None:
        """Disconnect the client, and start no more of its commands. Any thread may call this."""
        self.is_killed = True
        self.socket.disconnect(reason)
        self.close_after_reply()

    @property
    def is_closing(self) -> bool:
        return self.state is CLOSING

    def transition(self, event: str) -> bool:
        """Apply an event to ``command_state``, following TRANSITIONS. Any thread may call this.

        Returns False if the event has no effect in the current state.
        """
        with self._state_lock:
            following = TRANSITIONS[event].get(self.command_state)
            self.command_state = following or self.command_state
        return following is not None

    @property
    def is_on_loop(self) -> bool:
        return self.command_state is ON_LOOP

    def require_thread(self) -> None:
        """Raise WouldBlockError if the current command is running on the event loop.

        The command is then run again on the client's thread. So call this before a command waits or
        has any effect.
        """
        if self.command_state is ON_LOOP:
            raise WouldBlockError

    def pass_barrier(self, barrier: Barrier) -> None:
        """Wait until this node has applied the writes that the client may have seen at other nodes.

        Raises a RaftError if the wait fails. The event loop must not block, so there this raises
        BarrierNeededError. The loop then waits in the background and runs the command again, and
        that second call returns at once.
        """
        if barrier is self.passed_barrier:
            return
        if self.command_state is ON_LOOP:
            raise BarrierNeededError(barrier)
        barrier.wait(self.service.clock)

    def catch_up(self) -> None:
        """Wait until this node has applied the writes that the client may have seen.

        At a secondary, the commands of a pipeline share the barrier for that. Raises a RaftError.
        """
        service, shared = self.service, self.shared_barrier
        if service.node.is_leader or not self.is_served_by_any_node:
            service.proposer.catch_up()
        elif shared is None or not shared.is_usable(service.clock.now_s()):
            barrier = service.node.read_barrier(forward_to_leader=True)
            self.shared_barrier = SharedBarrier()
            self.shared_barrier.set_passed(barrier, service.clock.now_s())

    # ---- Memory: see ``kvstore/node/overload/client_memory.py`` ----

    def measure_held_bytes(self) -> int:
        """Estimate the memory that the client holds, apart from its output and its connection.

        Any thread may call this. Whatever a client can make grow belongs here, unless it has its
        own share of ``--max-memory``.
        """
        if self.is_killed:
            return 0
        watched = self.watched
        size_bytes = watched.size_bytes + len(watched.versions) * _WATCHED_KEY_BYTES
        for part in (self.parser, self.session_mode, self.cache, self.watcher):
            if part is not None:
                size_bytes += part.held_bytes
        if self.reply_socket is not None:
            size_bytes += self.reply_socket.received_bytes
        if (queue := self.queue) is not None and not queue.is_aborted:
            size_bytes += queue.size_bytes + queue.arguments_count * PARSED_ARGUMENT_BYTES
            size_bytes += len(queue.commands) * _QUEUED_COMMAND_BYTES
        if (blocked := self.blocked) is not None:
            size_bytes += len(blocked.wait_entries) * _AWAITED_KEY_BYTES
            size_bytes += measure_requests_bytes(self.pipeline or [[*blocked.argv]])
        elif self.pipeline and (self.is_blocked or self.measure_idle_s() >= STALLED_S):
            # While requests make progress, ``RequestBudget`` limits them instead.
            size_bytes += measure_requests_bytes(self.pipeline)
        return size_bytes

    def measure_idle_s(self) -> float:
        """Return the time since the client's last input, or 0 while this node works for it."""
        if self.activity.is_executing() and not self.is_blocked:
            return 0.0
        return self.service.clock.now_s() - self.last_request.at_s

    def evict(self) -> None:
        """Disconnect the client to free its memory. Any thread may call this."""
        self.kill(EVICTED)

    # ---- Users, transactions and subscriptions ----

    def refresh_user(self) -> None:
        """Apply recent ACL changes to ``user``. Call this just before checking a request."""
        # Read the ACL revision before refreshing the user. In the other order, another thread could
        # apply a change in between, and we would mark an outdated user as current.
        revision = self.service.machine.store.acl_revision
        if self.acl_revision < revision:
            self.service.access.on_users_changed([self])
            self.acl_revision = revision

    @property
    def user_name(self) -> bytes:
        """The name of the client's user, as bytes; empty if the client is not logged in."""
        user = self.user  # another thread may change it meanwhile
        return b"" if user is None else encode_arg(user.name)

    @property
    def group(self) -> ClientGroup:
        """The group in which TOP and the health checks count this client.

        A group has one host, name and user. Clients whose last command is in TOOL_COMMANDS are
        grouped separately.
        """
        user = self.user  # another thread may change it meanwhile
        return ClientGroup(
            self.socket.address.rpartition(":")[0],
            self.name,
            "" if user is None else user.name,
            self.last_request.command in TOOL_COMMANDS,
        )

    @property
    def is_unrestricted(self) -> bool:
        """Whether the client's user may do everything, so that its commands need no ACL check."""
        user = self.user  # another thread may change it meanwhile
        return user is not None and user.is_unrestricted

    def may_read(self, key: bytes) -> bool:
        """Return whether the client's ACL user may see this key's value in a change feed.

        FOLLOW is the command for such a feed. The answer is the same for all databases.
        """
        user = self.user  # another thread may change it meanwhile
        return user is not None and (user.is_unrestricted or user.can_follow_key(key))

    @property
    def is_served_by_any_node(self) -> bool:
        """Whether this client can be served by a secondary, and not only by the primary.

        Clients of the plain-text protocol always need the primary.
        """
        return self.wire_protocol != "lines" and self.service.serves_as_secondary

    @property
    def is_blocked(self) -> bool:
        """Whether the client waits in a blocking command or WAIT, or is held by CLIENT PAUSE."""
        return self.command_state >= PAUSED or self.blocked is not None

    def update_blocked_index(self) -> None:
        """Add this client to ``Service.blocked`` if it is blocked, and otherwise remove it.

        A blocked client also releases the memory that it has reserved for reading requests, because
        other clients may be waiting for that memory.
        """
        if self.is_blocked:
            self.service.request_budget.on_idle(self, keeps=self.command_state is PAUSED)
            self.service.blocked[self.id] = self
            self.service.commit_waiters.renew()
        else:
            self.service.blocked.pop(self.id, None)

    def end_transaction(self) -> CommandQueue | None:
        """End any open transaction, and unwatch all keys. Returns the commands that it had queued."""
        queue, self.queue = self.queue, None
        self.unwatch()
        return queue

    def unwatch(self) -> None:
        if self.watched.versions:
            self.service.machine.unwatch(self.watched)
            self.watched = WatchedKeys()

    def fail_watch(self) -> None:
        """Make the next EXEC fail as if a watched key had changed, if any key is watched."""
        if self.watched.versions:
            self.watched.is_touched = True

    def reset(self) -> None:
        """Reset the client's options and login, for RESET."""
        # Do this before resetting ``protocol``, so that the last push messages use the client's
        # RESP version.
        self.cancel_push_feeds()
        self.name = b""
        self.protocol = 2
        self.is_readonly = False
        self.touches_keys = True
        self.database = 0
        self.end_transaction()
        self.replies_to_skip = 0
        self.service.access.log_in_as_default(self)

    def open_output_buffer(self) -> None:
        """Prepare for push messages. All earlier replies must have been sent."""
        if self.output_buffer is None:
            self.output_buffer = OutputBuffer(
                self.socket.sock,
                self.service.replies,
                _pubsub_limit(self),
                address=self.socket.address,
            )

    def update_output_buffer(self) -> None:
        """Open the output buffer if the client can get push messages, or drop it if unneeded.

        All earlier replies must have been sent.
        """
        tracking = self.service.feeds.tracking
        if self.output_buffer is None and not tracking.is_target(self):
            return
        # Hold the lock, so that no other client can redirect its invalidations to this client
        # (CLIENT TRACKING REDIRECT) while we drop the buffer.
        with tracking.lock:
            self.receives_pushes = self.is_listening or tracking.is_target(self)
            if self.receives_pushes:
                self.open_output_buffer()
            elif (
                self.cache is None
                and self.output_buffer is not None
                and self.output_buffer.is_empty
            ):
                self.output_buffer = None
        tracking.send_pending_to_target(self)

    @property
    def is_subscribed(self) -> bool:
        """Whether the client subscribes to any channel or pattern."""
        return self.service.feeds.pubsub.is_subscribed(self)

    @property
    def is_listening(self) -> bool:
        """Whether the client receives unsolicited messages, through pub/sub, MONITOR or FOLLOW."""
        return self.is_subscribed or self in self.service.feeds.monitors or self.watcher is not None

    def subscription_commands(self) -> list[Argv]:
        """Return the commands that would recreate all of the client's subscriptions."""
        others: list[Argv] = [[b"MONITOR"]] if self in self.service.feeds.monitors else []
        if self.replication.replica is not None:
            others.append([b"SYNC"])
        if self.watcher is not None:
            others.append([b"FOLLOW", *self.watcher.patterns])
        names: dict[SubscriptionKind, list[bytes]] = {}
        for kind, name in self.service.feeds.subscribers.list_subscriptions(self):
            names.setdefault(kind, []).append(name)
        return others + [[kind.value.upper() + b"SUBSCRIBE", *names[kind]] for kind in names]

    def cancel_push_feeds(self, *, may_resume: bool = False) -> None:
        """Cancel all subscriptions, MONITOR, tracking and FOLLOW.

        ``may_resume`` says that the subscriber might continue on another connection.
        """
        self.service.feeds.subscribers.remove(self, may_resume=may_resume)
        self.service.feeds.monitors.discard(self)
        self.service.feeds.tracking.stop(self)
        if self.watcher is not None:
            self.service.feeds.changes.remove_watcher(self.watcher)
            self.watcher = None

    def feed_monitors(self, requests: Iterable[Argv], database: int | None = None) -> None:
        """Send this client's commands to the node's MONITOR clients."""
        if self.service.feeds.monitors:
            database = self.database if database is None else database
            self.service.feeds.monitors.broadcast(requests, database, self.socket.monitor_address)

    def push(self, message: bytes) -> None:
        """Queue a push message without blocking."""
        assert self.output_buffer is not None
        self.activity.sent_bytes += len(message)
        self.activity.pushed_s = self.service.clock.now_s()
        self.output_buffer.push(message)

    def record_write(self, index: int) -> None:
        """Record the log index of the client's latest write. 0 means that it wrote nothing."""
        if index:
            self.writes.last_index, self.writes.has_lost = index, False

    @property
    def allows_stale_reads(self) -> bool:
        """Whether a secondary may answer this client's reads without asking the primary."""
        return self.is_readonly and self.service.settings.replica_reads == "stale"

    def record_proposal(self, pending: PendingRequest) -> None:
        """Remember a proposed write, so that a later WAIT by this client can wait for it.

        If the write is acknowledged before its commit, also remember its term. WAIT needs the term
        to find out whether a failover has lost the write.
        """
        self.record_write(pending.last_index)
        if pending.ack_before_apply and pending.error is None:
            self.writes.uncommitted[pending.term] = pending.last_index
            self.service.committed_terms.add(pending.term)

    def unblock_on_disconnect(self) -> None:
        """Let a disconnect end the blocking command, although nobody reads the socket."""
        assert self.blocked is not None
        self.socket.watch_disconnect(partial(self.service.blocked_clients.unblock, self.blocked))

    def finish_blocking(self) -> None:
        """Mark the blocking command as finished. Time spent blocked does not count as idle."""
        self.blocked, self.last_request.at_s = None, self.service.clock.now_s()
        self.service.active_clients.mark(self.id)
        self.update_blocked_index()

    @property
    def disconnected_while_waiting(self) -> bool:
        """Whether the client disconnected while its request was waiting for a new primary.

        The client may have resent the request to another node, so this node must not execute it.
        """
        changes = self.service.node.internal.leader_changes
        return (
            self.last_request.leader_changes != changes
            and self.is_served_by_any_node
            and self.socket.has_peer_closed()
        )

    def describe(self, request: Argv = ()) -> str:
        """Return the client's line in CLIENT LIST. Fields about Redis' internal buffers are 0.

        ``request`` is the client's current command.
        """
        now_s = self.service.clock.now_s()
        pubsub, queue, sock = self.service.feeds.pubsub, self.queue, self.socket
        flags = (
            "S" * (self.replication.replica is not None)
            + "O" * (self in self.service.feeds.monitors)
            + "P" * self.is_subscribed
        )
        flags += "x" * (queue is not None) + "b" * self.is_blocked
        if cache := self.cache:
            flags += "t" + "R" * cache.has_lost_target + "B" * cache.mode.broadcasts
        flags += "U" * sock.is_unix_socket + "r" * self.is_readonly + "T" * (not self.touches_keys)
        received_bytes = self.parser.unread_bytes if self.parser else 0
        received_bytes += self.reply_socket.received_bytes if self.reply_socket else 0
        received_bytes += len(encode_request(request)) if request else 0
        queued_bytes = queue.size_bytes if queue else 0
        pushes, pushes_bytes = self.output_buffer.backlog if self.output_buffer else (0, 0)
        channels, patterns, shard_channels = (
            pubsub.count(self, kind)
            for kind in (SubscriptionKind.CHANNEL, SubscriptionKind.PATTERN, SubscriptionKind.SHARD)
        )
        # A single f-string, for speed: a list may have tens of thousands of lines.
        return (
            f"id={self.id} addr={sock.address} laddr={sock.local_address} fd={sock.sock.fileno()} "
            f"name={self.name.decode()} age={int(now_s - self.began_s)} "
            f"idle={int(now_s - self.last_request.at_s)} flags={flags or 'N'} db={self.database} "
            f"sub={channels} psub={patterns} ssub={shard_channels} "
            f"multi={-1 if queue is None else len(queue.commands)} "
            f"watch={len(self.watched.versions)} qbuf={received_bytes} qbuf-free=0 "
            f"argv-mem={sum(map(len, request))} multi-mem={queued_bytes} rbs=0 rbp=0 obl=0 "
            f"oll={pushes} omem={pushes_bytes} tot-mem={received_bytes + queued_bytes + pushes_bytes} "
            f"events={'rw' if pushes else 'r'} cmd={self.last_request.command.lower() or 'NULL'} "
            f"user={'' if self.user is None else self.user.name} "
            f"redir={cache.mode.redirect if cache else -1} resp={self.protocol} "
            f"lib-name={self.library_name} lib-ver={self.library_version}"
        )


def _pubsub_limit(client: Client) -> Callable[[], BufferLimit | None]:
    """Return a function that looks up the client's current output buffer limit for pub/sub.

    That function returns None while the client has no subscriptions.
    """
    # Use a weak reference. Otherwise the client and its output buffer would keep each other alive
    # after the connection has ended.
    reference = weakref.ref(client)

    def limit() -> BufferLimit | None:
        found = reference()
        if found is None or not found.is_subscribed:
            return None
        return found.service.settings.buffer_limits["pubsub"]

    return limit


def local_clients(service: Service) -> Mapping[int, Client]:
    """Return this node's clients by id. This is ``Service.clients``, cast to its concrete type."""
    return cast("Mapping[int, Client]", service.clients)
