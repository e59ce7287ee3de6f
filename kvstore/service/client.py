"""``Client``: the per-connection state that commands see."""

from __future__ import annotations

import socket
import time
import weakref
from collections.abc import Callable, Iterable

from kvstore.access.users import User
from kvstore.commands.request_parser import Language
from kvstore.data.engine.keyspace import WatchedKeys
from kvstore.feeds.blocking.blocked_clients import BlockedClient
from kvstore.feeds.change_feed import Watcher
from kvstore.feeds.output_buffers import BufferLimit, Outbox, TwoWaySocket
from kvstore.feeds.psync.replica_server import RdbFilter, Replica
from kvstore.feeds.pubsub import Kind
from kvstore.feeds.tracking.tracking_table import Cache
from kvstore.protocol.parser import Parser
from kvstore.protocol.replies import Argv
from kvstore.protocol.resp import encode_request
from kvstore.service.client_socket import Link
from kvstore.service.service import Service
from kvstore.service.unacked_pops import UnreadElements
from kvstore.state.rdb_snapshot import Dialect
from kvstore.state.transactions import CommandQueue


class LastRequest:
    """A client's most recent command, for CLIENT LIST and for detecting failovers."""

    def __init__(self, at_s: float) -> None:
        self.command = ""  # for example CONFIG|GET
        self.at_s = at_s
        self.leader_changes = 0  # the node's count when the command arrived


class Replication:
    """A client's REPLCONF options, and its replica state after SYNC or PSYNC."""

    def __init__(self) -> None:
        self.port = 0  # REPLCONF listening-port
        self.wants_only_file = False  # it wants a full sync without the command stream
        self.rdb_filter: RdbFilter | None = None  # limits what the RDB file holds
        self.dialect = Dialect.REDIS_7_0  # the RDB format that it is known to read
        self.replica: Replica | None = None  # set once it is a Redis replica


class Client:
    """A connected client: its identity, options and transaction state."""

    def __init__(self, service: Service, sock: socket.socket, address: str) -> None:
        self.service = service
        self.id = service.client_ids.next()
        self.link = Link(sock, address, service.node.loop)
        # None until authenticated. See ``kvstore/access/access_control.py``.
        self.user: User | None = None
        self.began_s = time.monotonic()
        self.language: Language | None = None  # RESP or plain text; None before the first request
        self.name = b""
        self.protocol = 2  # the version of RESP
        self.knows_map = False  # it has sent CLUSTER, as cluster clients do
        self.is_readonly = False  # READONLY: a secondary may answer its reads
        self.touches = True  # its reads count as key access; False after CLIENT NO-TOUCH
        self.database = 0  # set by SELECT
        self.queue: CommandQueue | None = None  # the commands queued since MULTI
        self.watched = WatchedKeys()  # for its next EXEC
        self.is_leaving = False  # as after QUIT: later commands are not answered
        self.is_ending = False  # the node has stopped reading, and answers what it has received
        self.last_write_index = 0  # in the log, for WAIT
        self.async_write = (
            0,
            0,
        )  # index and term of its last write that was acknowledged before the commit
        self.is_in_exec = False  # its queued commands are being executed
        self.muted: float = 0  # CLIENT REPLY SKIP or OFF
        self.last = LastRequest(self.began_s)
        self.blocked_by = ""  # "PAUSE" or "WAIT", while blocked on that
        self.unblocked_with = ""  # "TIMEOUT" or "ERROR": CLIENT UNBLOCK ended its WAIT
        self.blocked: BlockedClient | None = None  # set during a blocking command
        self.watcher: Watcher | None = None  # set by FOLLOW
        self.unread = UnreadElements(self.link, service.deliveries)
        self.replication = Replication()
        # Both buffer received requests that have not run yet.
        self.parser: Parser | None = None
        self.replies_to: TwoWaySocket | None = None
        # Opened when the client may get pushes. All output then goes through it.
        self.outbox: Outbox | None = None
        self.takes_pushes = False  # at any time, so no reply may bypass the output buffer
        self.await_pushes: Callable[[], None] = lambda: (
            None
        )  # asks its thread to set that up; any thread
        self.cache: Cache | None = (
            None  # its CLIENT TRACKING state: see ``kvstore/feeds/tracking/tracker.py``
        )

    @property
    def may_all(self) -> bool:
        """Whether its commands need no ACL check."""
        user = self.user  # another thread may change it meanwhile
        return user is not None and user.may_all

    def may_read(self, key: bytes) -> bool:
        """Whether the ACL lets it read this key, in any database."""
        user = self.user  # another thread may change it meanwhile
        return user is not None and (user.may_all or user.may_follow(key))

    @property
    def is_served(self) -> bool:
        """Whether this node serves it even as a secondary. Plain-text clients need the primary."""
        return self.language != "lines" and self.service.serves_all

    @property
    def may_be_served(self) -> bool:
        """Like ``is_served_by_any_node``, but also true while a starting node does not know yet."""
        return self.is_served or (self.language != "lines" and self.service.is_starting)

    @property
    def is_blocked(self) -> bool:
        """Whether it is in a blocking command, WAIT or CLIENT PAUSE."""
        return bool(self.blocked_by or self.blocked)

    def note_blocked(self) -> None:
        """Update ``Service.blocked``, which lets INFO count blocked clients without a scan."""
        if self.is_blocked:
            self.service.blocked[self.id] = self
        else:
            self.service.blocked.pop(self.id, None)

    def unwatch(self) -> None:
        """Unwatch all keys."""
        if self.watched.versions:
            self.service.machine.unwatch(self.watched)
            self.watched = WatchedKeys()

    def reset(self) -> None:
        """Reset the client's options and login, for RESET."""
        self.stop_listening()  # while its messages are still in the old protocol
        self.name = b""
        self.protocol = 2
        self.is_readonly = False
        self.touches = True
        self.database = 0
        self.queue = None
        self.unwatch()
        self.muted = 0
        self.service.access.log_in_as_default(self)

    def open_outbox(self) -> None:
        """Prepare for push messages. All earlier replies must have been sent."""
        if self.outbox is None:
            self.outbox = Outbox(
                self.link.sock, self.service.replies, _pubsub_limit(self), address=self.link.address
            )

    def settle_outbox(self) -> None:
        """Open or drop the output buffer, depending on whether pushes may come. All replies must be sent."""
        tracking = self.service.feeds.tracking
        if self.outbox is None and not tracking.is_target(self):
            return
        with tracking.lock:  # so that no invalidation is redirected to it meanwhile
            self.takes_pushes = self.is_listening or tracking.is_target(self)
            if self.takes_pushes:
                self.open_outbox()
            elif self.cache is None and self.outbox is not None and self.outbox.is_empty:
                self.outbox = None
        tracking.tell_target(self)

    @property
    def is_subscribed(self) -> bool:
        """Whether it subscribes to any channel or pattern."""
        return self.service.feeds.pubsub.is_listening(self)

    @property
    def is_listening(self) -> bool:
        """Whether it receives unsolicited messages: pub/sub, MONITOR or FOLLOW."""
        return self.is_subscribed or self in self.service.feeds.monitors or self.watcher is not None

    def listening_requests(self) -> list[Argv]:
        """Return the commands that would recreate all its subscriptions."""
        others: list[Argv] = [[b"MONITOR"]] if self in self.service.feeds.monitors else []
        if self.replication.replica is not None:
            others.append([b"SYNC"])
        if self.watcher is not None:
            others.append([b"FOLLOW", *self.watcher.patterns])
        return others + self.service.feeds.pubsub.requests_of(self)

    def stop_listening(self) -> None:
        """Cancel all subscriptions, MONITOR, tracking and FOLLOW."""
        self.service.feeds.pubsub.leave(self)
        self.service.feeds.monitors.discard(self)
        self.service.feeds.tracking.stop(self)
        if self.watcher is not None:
            self.service.feeds.changes.leave(self.watcher)
            self.watcher = None

    def show(self, requests: Iterable[Argv]) -> None:
        """Send this client's commands to the node's MONITOR clients."""
        if self.service.feeds.monitors:
            self.service.feeds.monitors.tell(requests, self.database, self.link.source)

    def push(self, message: bytes) -> None:
        """Queue a push message without blocking."""
        assert self.outbox is not None
        self.outbox.push(message)

    def note_write(self, index: int) -> None:
        """Record the log index of its latest write. 0 means that it wrote nothing."""
        self.last_write_index = index or self.last_write_index

    def end_wait(self) -> None:
        """Mark the blocking command as finished. Time spent blocked does not count as idle."""
        self.blocked, self.last.at_s = None, time.monotonic()
        self.note_blocked()

    @property
    def has_given_up(self) -> bool:
        """Whether it disconnected while its request waited for a new primary.

        It may have resent the request to another node, so this node must not execute it.
        """
        changes = self.service.node.driver.leader_changes
        return self.last.leader_changes != changes and self.is_served and self.link.has_left()

    def describe(self, request: Argv = ()) -> str:
        """Return its line in CLIENT LIST. Fields about Redis' internal buffers are 0.

        ``request`` is its current command.
        """
        now_s, pubsub, queue, link = (
            time.monotonic(),
            self.service.feeds.pubsub,
            self.queue,
            self.link,
        )
        flags = (
            "S" * (self.replication.replica is not None)
            + "O" * (self in self.service.feeds.monitors)
            + "P" * self.is_subscribed
        )
        flags += "x" * (queue is not None) + "b" * self.is_blocked
        if cache := self.cache:
            flags += "t" + "R" * cache.has_lost_target + "B" * cache.mode.broadcasts
        flags += "U" * link.is_local + "r" * self.is_readonly + "T" * (not self.touches)
        received_bytes = self.parser.unread_bytes if self.parser else 0
        received_bytes += self.replies_to.received_bytes if self.replies_to else 0
        received_bytes += len(encode_request(request)) if request else 0
        queued_bytes = queue.size_bytes if queue else 0
        pushes, pushes_bytes = self.outbox.waiting if self.outbox else (0, 0)
        channels, patterns, shard_channels = (
            pubsub.count(self, kind) for kind in (Kind.CHANNEL, Kind.PATTERN, Kind.SHARD)
        )
        # A single f-string, for speed: a list may have tens of thousands of lines.
        return (
            f"id={self.id} addr={link.address} laddr={link.own_address} fd={link.sock.fileno()} "
            f"name={self.name.decode()} age={int(now_s - self.began_s)} "
            f"idle={int(now_s - self.last.at_s)} flags={flags or 'N'} db={self.database} "
            f"sub={channels} psub={patterns} ssub={shard_channels} "
            f"multi={-1 if queue is None else len(queue.commands)} qbuf={received_bytes} qbuf-free=0 "
            f"argv-mem={sum(map(len, request))} multi-mem={queued_bytes} rbs=0 rbp=0 obl=0 "
            f"oll={pushes} omem={pushes_bytes} tot-mem={received_bytes + queued_bytes + pushes_bytes} "
            f"events=r cmd={self.last.command.lower() or 'NULL'} "
            f"user={'' if self.user is None else self.user.name} "
            f"redir={cache.mode.redirect if cache else -1} resp={self.protocol}"
        )


def _pubsub_limit(client: Client) -> Callable[[], BufferLimit | None]:
    """Return a function that gives the pub/sub buffer limit while the client is subscribed."""
    # Weak, or the client and its outbox would keep each other alive after the connection has ended.
    reference = weakref.ref(client)

    def limit() -> BufferLimit | None:
        found = reference()
        if found is None or not found.is_subscribed:
            return None
        return found.service.live_settings.buffer_limits["pubsub"]

    return limit
