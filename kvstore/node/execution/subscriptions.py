"""``SubscriptionChange``: the request for a run of SUBSCRIBEs and UNSUBSCRIBEs of any kind.

It waits in the queue of writes, so it keeps its order with them and shares their commit. Its
replies are push messages, which ``kvstore/node/feeds/subscribers.py`` sends when the log entry is
applied. That module also repeats the entry until it is committed, because a subscriber must outlast
a failover.
"""

import operator
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, cast

from kvstore.errors import KVError, NoPrimaryError
from kvstore.node.client_state.client import Client
from kvstore.node.client_state.client_states import OPEN
from kvstore.node.execution.admission import admit
from kvstore.node.execution.reply_encoding import encode
from kvstore.node.execution.request import Request
from kvstore.node.feeds.pubsub import SubscriptionRequest, SubscriptionStep, check_compilation
from kvstore.node.server_commands.connection_commands import ping
from kvstore.node.server_commands.pubsub_commands import (
    SUBSCRIPTION_KINDS,
    parse_subscription_request,
)
from kvstore.protocol.glob_patterns import Matcher
from kvstore.protocol.parser import ParsedRequest
from kvstore.protocol.replies import Argv, without_traceback
from kvstore.store.commands import registry

SUBSCRIBE_GROUP_MAX: Final = 1000  # Up to this many commands share one commit.


def take_subscription_commands(
    client: Client, items: Sequence[ParsedRequest], start: int
) -> list[Argv]:
    """Return the subscription commands from ``start`` on, and the PINGs among and after them.

    PING is the one other command that a subscriber may send in every protocol without leaving.
    """
    commands: list[Argv] = []
    for item in items[start : start + SUBSCRIBE_GROUP_MAX]:
        spec = admit(client, item)
        if isinstance(spec, KVError):
            break
        if spec.name not in SUBSCRIPTION_KINDS and not (commands and spec.name == "PING"):
            break
        commands.append(cast("Argv", item))
    return commands


def prepare_for_pushes(client: Client) -> None:
    """Open the output buffer, through which a subscribing client gets its messages.

    Raises NoPrimaryError if this node is closing a failover client's connection. That client then
    subscribes at another node.
    """
    # A stopping node must not close a client that has just subscribed. It checks for subscriptions
    # under this same lock (``ClientMover._try_end``), so the two can't race.
    with client.service.feeds.tracking.lock:
        if client.state is not OPEN and client.session_mode and not client.is_listening:
            raise NoPrimaryError("this node is closing its connections")
        client.open_output_buffer()
    client.socket.stop_probing(client.service.settings.dead_peer_timeout_s)


class SubscriptionChange(Request):
    """Subscription commands of one client that take effect at one place in the log."""

    __slots__ = ("_matchers", "_needs_log", "_steps", "requests")

    def __init__(self, client: Client, argvs: Sequence[Argv]) -> None:
        super().__init__(client, argvs, "subscribe")
        self._steps: list[SubscriptionStep] = [
            parse_subscription_request(argv)
            if registry.lookup(argv).name in SUBSCRIPTION_KINDS
            else partial(_encode_pong, client, argv)
            for argv in argvs
        ]
        self.requests = [each for each in self._steps if isinstance(each, SubscriptionRequest)]
        self._matchers: dict[bytes, Matcher] = {}
        subscribers = client.service.feeds.subscribers
        # A witness has no data, and serves only Sentinel's clients.
        is_witness = client.service.settings.witness
        self._needs_log = not is_witness and subscribers.needs_log(client, self.requests)
        self.is_local = self.runs_alone = not (self._needs_log or subscribers.is_registered(client))

    @property
    def must_catch_up(self) -> bool:
        """Whether the cluster may have a table of subscriptions that this node has yet to see."""
        return self._needs_log and not self.client.service.feeds.subscribers.has_table

    def prepare(self) -> None:
        """Check the new subscriptions, and compile their patterns. Raises KVError."""
        added = [(r.kind, name) for r in self.requests if r.is_subscribe for name in r.names]
        check_compilation(added)
        self._matchers = self.client.service.feeds.pubsub.prepare(self.client, added)

    def start(self, on_done: Callable[[Sequence[Request], int], None]) -> None:
        """Queue the change for the log, and call ``on_done`` once it is confirmed or has failed."""
        client, service = self.client, self.client.service

        def finish(error: KVError | None) -> None:
            self.error = error
            service.access.check_subscriptions(client)
            service.commit_waiters.renew()
            on_done([self], 0)

        def on_outcome(error: KVError | None) -> None:
            # Checking the permissions for many subscriptions is slow.
            (self.run_on_thread or operator.call)(partial(finish, error))

        try:
            prepare_for_pushes(client)
            service.feeds.subscribers.start_change(
                client,
                self._steps,
                self._matchers,
                partial(service.access.check_subscriptions, client),
                on_outcome,
                needs_log=self._needs_log,
            )
        except KVError as error:
            finish(without_traceback(error))


def _encode_pong(client: Client, argv: Argv) -> bytes:
    return encode(client, argv, ping(client, argv))
