"""``Client``: one for each connection."""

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
    """What a client has asked last, for people and for a change of the primary."""

    def __init__(self, at_s: float) -> None:
        self.command = ""  # as CONFIG|GET
        self.at_s = at_s
        self.leader_changes = 0  # that the node had seen


class Replication:
    """What a client has said with REPLCONF, and what has become of it."""

    def __init__(self) -> None:
        self.port = 0  # where it says that it listens
        self.wants_only_file = False  # it will ask for a whole copy, and not for what follows
        self.rdb_filter: RdbFilter | None = None  # all that the copy is to hold
        self.dialect = Dialect.REDIS_7_0  # of RDB files that it is known to read
        self.replica: Replica | None = None  # it is one


class Client:
    """One connected client as its commands see it: who it is, and what it has chosen."""

    def __init__(self, service: Service, sock: socket.socket, address: str) -> None:
        self.service = service
        self.id = service.client_ids.next()
        self.link = Link(sock, address, service.node.loop)
        # The user that it is; None: it has yet to prove one. See ``kvstore/access/access_control.py``.
        self.user: User | None = None
        self.began_s = time.monotonic()
        self.language: Language | None = None  # None: it has not said anything yet
        self.name = b""
        self.protocol = 2  # the version of RESP
        self.knows_map = False  # it has asked CLUSTER, as Cluster clients do
        self.is_readonly = False  # it said READONLY: a secondary may answer its reads
        self.touches = True  # what it reads is in use; False: it has said CLIENT NO-TOUCH
        self.database = 0  # that it has selected
        self.queue: CommandQueue | None = None  # what it has said since MULTI
        self.watched = WatchedKeys()  # for its next EXEC
        self.is_leaving = False  # it said QUIT: nothing after that is answered
        self.is_ending = False  # this node has heard the last of it, and answers that
        self.last_write_index = 0  # in the log, for WAIT
        self.async_write = (
            0,
            0,
        )  # index and term of its last write that was answered before the commit
        self.is_in_exec = False  # its queued commands are being executed
        self.muted: float = 0  # how many replies it does not want
        self.last = LastRequest(self.began_s)
        self.blocked_by = ""  # "PAUSE" or "WAIT", as long as its request waits for that
        self.unblocked_with = ""  # "TIMEOUT" or "ERROR": CLIENT UNBLOCK has ended its WAIT
        self.blocked: BlockedClient | None = None  # its request waits for an element
        self.watcher: Watcher | None = None  # it hears of changes: it has said FOLLOW
        self.unread = UnreadElements(self.link, service.deliveries)
        self.replication = Replication()
        # Both hold requests that it has sent and that are not done yet.
        self.parser: Parser | None = None
        self.replies_to: TwoWaySocket | None = None
        # Opened when it may get pushes. Then everything is sent through it.
        self.outbox: Outbox | None = None
        self.takes_pushes = False  # at any time, so that no reply may go past the outbox
        self.await_pushes: Callable[[], None] = lambda: None  # makes that so, from any thread
        self.cache: Cache | None = (
            None  # it keeps what it reads: see ``kvstore/feeds/tracking/tracker.py``
        )

    @property
    def may_all(self) -> bool:
        """Whether its requests need no look at the user's rules."""
        user = self.user  # another thread may change it meanwhile
        return user is not None and user.may_all

    def may_read(self, key: bytes) -> bool:
        """Whether it may see what this key of any database holds."""
        user = self.user  # another thread may change it meanwhile
        return user is not None and (user.may_all or user.may_follow(key))

    @property
    def is_served(self) -> bool:
        """Whether this node answers it, whoever leads. In lines, only the primary does."""
        return self.language != "lines" and self.service.serves_all

    @property
    def may_be_served(self) -> bool:
        """The same, or this node has yet to learn whether it does."""
        return self.is_served or (self.language != "lines" and self.service.is_starting)

    @property
    def is_blocked(self) -> bool:
        """Whether its request waits for something else than its turn."""
        return bool(self.blocked_by or self.blocked)

    def note_blocked(self) -> None:
        """Whether it is blocked has changed: INFO counts those who are, and can't look at all clients."""
        if self.is_blocked:
            self.service.blocked[self.id] = self
        else:
            self.service.blocked.pop(self.id, None)

    def unwatch(self) -> None:
        """It watches no key any more."""
        if self.watched.versions:
            self.service.machine.unwatch(self.watched)
            self.watched = WatchedKeys()

    def reset(self) -> None:
        """Forget what it has chosen, and who it is."""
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
        """From now on the client may get pushes. All earlier replies have to be sent."""
        if self.outbox is None:
            self.outbox = Outbox(
                self.link.sock, self.service.replies, _pubsub_limit(self), address=self.link.address
            )

    def settle_outbox(self) -> None:
        """When all replies are sent: keep an outbox only if there may be pushes."""
        tracking = self.service.feeds.tracking
        if self.outbox is None and not tracking.is_target(self):
            return
        with tracking.lock:  # nobody begins to tell it something meanwhile
            self.takes_pushes = self.is_listening or tracking.is_target(self)
            if self.takes_pushes:
                self.open_outbox()
            elif self.cache is None and self.outbox is not None and self.outbox.is_empty:
                self.outbox = None
        tracking.tell_target(self)

    @property
    def is_subscribed(self) -> bool:
        """Whether it listens to any channel or pattern."""
        return self.service.feeds.pubsub.is_listening(self)

    @property
    def is_listening(self) -> bool:
        """Whether it gets messages that answer no request, and may come at any time."""
        return self.is_subscribed or self in self.service.feeds.monitors or self.watcher is not None

    def listening_requests(self) -> list[Argv]:
        """The requests that would make it hear all that it hears."""
        others: list[Argv] = [[b"MONITOR"]] if self in self.service.feeds.monitors else []
        if self.replication.replica is not None:
            others.append([b"SYNC"])
        if self.watcher is not None:
            others.append([b"FOLLOW", *self.watcher.patterns])
        return others + self.service.feeds.pubsub.requests_of(self)

    def stop_listening(self) -> None:
        """It gets no pushes any more."""
        self.service.feeds.pubsub.leave(self)
        self.service.feeds.monitors.discard(self)
        self.service.feeds.tracking.stop(self)
        if self.watcher is not None:
            self.service.feeds.changes.leave(self.watcher)
            self.watcher = None

    def show(self, requests: Iterable[Argv]) -> None:
        """Let the clients that monitor this node see what this one has done."""
        if self.service.feeds.monitors:
            self.service.feeds.monitors.tell(requests, self.database, self.link.source)

    def push(self, message: bytes) -> None:
        """Send a message that answers no request, without waiting."""
        assert self.outbox is not None
        self.outbox.push(message)

    def note_write(self, index: int) -> None:
        """Its last request has brought this entry of the log; 0: none."""
        self.last_write_index = index or self.last_write_index

    def end_wait(self) -> None:
        """Its request waits for no element any more. It was not idle meanwhile."""
        self.blocked, self.last.at_s = None, time.monotonic()
        self.note_blocked()

    @property
    def has_given_up(self) -> bool:
        """Whether it has left after a request that had to wait for another primary.

        It may have sent the same request to another node, so here it must not be done any more.
        """
        changes = self.service.node.driver.leader_changes
        return self.last.leader_changes != changes and self.is_served and self.link.has_left()

    def describe(self, request: Argv = ()) -> str:
        """Its row in CLIENT LIST, in Redis' fields. Those about Redis' own buffers are 0.

        ``request`` is what it asks now.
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
        # One long text: a list may have tens of thousands of them.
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
    """Returns the limit for subscribers while the client is one."""
    # Weak, or the client and its outbox would keep each other alive after the connection has ended.
    reference = weakref.ref(client)

    def limit() -> BufferLimit | None:
        found = reference()
        if found is None or not found.is_subscribed:
            return None
        return found.service.live_settings.buffer_limits["pubsub"]

    return limit
