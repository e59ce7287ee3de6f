"""Pub/sub commands: PUBSUB, and those with which a subscriber moves to another node.

The handlers follow the conventions of ``kvstore/node/server_commands/server_commands.py``. SUBSCRIBE
and its kin need none, because they are requests (``kvstore/node/execution/subscriptions.py``).
"""

from collections.abc import Sequence
from functools import partial
from itertools import chain
from typing import Final, Protocol, cast

from kvstore.errors import BadRequestError, ChangesGoneError
from kvstore.node.client_state.client import Client
from kvstore.node.feeds.pubsub import SubscriptionRequest
from kvstore.node.feeds.subscribers import Position
from kvstore.node.feeds.tracking.invalidation_messages import CHANNEL as INVALIDATION_CHANNEL
from kvstore.node.peers.cluster_query import ClusterQuery
from kvstore.node.server_commands.registration import handles
from kvstore.node.server_commands.subcommands import check_max_args, run_subcommand
from kvstore.node.service.service import Service
from kvstore.protocol.arguments import parse_int, printable
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.replies import OK, Argv, Reply
from kvstore.protocol.subscription_kind import SubscriptionKind
from kvstore.store.commands.dispatch import parse_command
from kvstore.store.commands.registry import command_name

SUBSCRIPTION_KINDS: Final = {
    "SUBSCRIBE": SubscriptionKind.CHANNEL,
    "UNSUBSCRIBE": SubscriptionKind.CHANNEL,
    "PSUBSCRIBE": SubscriptionKind.PATTERN,
    "PUNSUBSCRIBE": SubscriptionKind.PATTERN,
    "SSUBSCRIBE": SubscriptionKind.SHARD,
    "SUNSUBSCRIBE": SubscriptionKind.SHARD,
}


class Caller(Protocol):
    """The caller of PUBSUB, a client or a script. The handlers need only its ``service``."""

    @property
    def service(self) -> Service: ...


def parse_subscription_request(argv: Argv) -> SubscriptionRequest:
    name = command_name(argv[0])
    return SubscriptionRequest("UNSUBSCRIBE" not in name, SUBSCRIPTION_KINDS[name], argv[1:])


def _catch_up_with_level(service: Service) -> None:
    """Make sure that the cluster has no table of subscriptions, if this node knows of none."""
    if not service.feeds.subscribers.has_table:
        service.proposer.catch_up(forward_to_leader=True)


def _require_new_subscriber(client: Client) -> None:
    if client.session_mode is None or client.is_subscribed or client.queue is not None:
        raise BadRequestError(
            "send this after ONCE HELLO, before any subscription, and not in MULTI"
        )


@handles("ONCE POSITIONS")
def _ask_for_positions(client: Client, argv: Argv) -> Reply:
    _require_new_subscriber(client)
    client.wants_positions = True
    return OK


@handles("ONCE RESUBSCRIBE")
def _resubscribe(client: Client, argv: Argv) -> Reply:
    """ONCE RESUBSCRIBE: continue the subscriptions that this client had on another connection.

    Returns None, because the OK is written directly to the client's stream, ahead of the missed
    messages.
    """
    service, position = client.service, Position.parse(argv[2])
    _require_new_subscriber(client)
    read_count, attempt = parse_int(argv[3]), parse_int(argv[4])
    if read_count < 0 or attempt < 1:
        raise BadRequestError("the count must not be negative, and attempts begin with 1")
    subscriptions = []
    for command, name in zip(argv[5::2], argv[6::2], strict=True):
        if command not in (b"SUBSCRIBE", b"PSUBSCRIBE", b"SSUBSCRIBE"):
            raise BadRequestError("the kind must be SUBSCRIBE, PSUBSCRIBE or SSUBSCRIBE")
        if error := service.access.refusal(client, parse_command([command, name])):
            raise error
        subscriptions.append((SUBSCRIPTION_KINDS[command.decode()], name))
    if service.settings.witness or INVALIDATION_CHANNEL in argv[6::2]:
        raise ChangesGoneError("this node can't replay these messages: subscribe again")
    _catch_up_with_level(service)
    check = partial(service.access.check_subscriptions, client)
    service.feeds.subscribers.resume(client, position, read_count, attempt, subscriptions, check)
    client.wants_positions = True
    service.commit_waiters.renew()
    return None


@handles("PUBLISH")
@handles("SPUBLISH")
def _broadcast(client: Client, argv: Argv) -> Reply:
    """Publish below LOGGED_MESSAGES_LEVEL. From that level on, the store executes the command."""
    return client.service.feeds.broadcast(argv)


def _local_channels(service: Service, args: Argv) -> Sequence[bytes]:
    kind, *pattern = args
    return service.feeds.pubsub.names(SubscriptionKind(kind), *pattern)


def _local_subscriber_counts(service: Service, args: Argv) -> Sequence[bytes]:
    kind, *names = args
    return [
        b"%d" % service.feeds.pubsub.listener_count(SubscriptionKind(kind), name) for name in names
    ]


_CHANNELS_QUERY: Final = ClusterQuery("SUBSCRIBED", _local_channels, reads=True)
_COUNTS_QUERY: Final = ClusterQuery("SUBSCRIBERS", _local_subscriber_counts, reads=True)


def _list_channels(kind: SubscriptionKind, client: Caller, argv: Argv) -> Reply:
    check_max_args(argv, 3)
    found = client.service.cluster_queries.query_all(_CHANNELS_QUERY, kind.value, *argv[2:]).found
    return [*dict.fromkeys(chain.from_iterable(found))]


def _count_subscribers(kind: SubscriptionKind, client: Caller, argv: Argv) -> Reply:
    if len(argv) == 2:
        return []
    found = client.service.cluster_queries.query_all(_COUNTS_QUERY, kind.value, *argv[2:]).found
    counts: list[Reply] = []
    for name, column in zip(argv[2:], zip(*found, strict=True), strict=True):
        counts += (name, sum(map(int, column)))
    return counts


@handles("PUBSUB NUMPAT")
def _count_patterns(client: Caller, argv: Argv) -> Reply:
    found = client.service.cluster_queries.query_all(
        _CHANNELS_QUERY, SubscriptionKind.PATTERN.value
    ).found
    return len({*chain.from_iterable(found)})


@handles("PUBSUB CHANNELS")
def _pubsub_channels(client: Caller, argv: Argv) -> Reply:
    return _list_channels(SubscriptionKind.CHANNEL, client, argv)


@handles("PUBSUB NUMSUB")
def _pubsub_numsub(client: Caller, argv: Argv) -> Reply:
    return _count_subscribers(SubscriptionKind.CHANNEL, client, argv)


@handles("PUBSUB SHARDCHANNELS")
def _pubsub_shardchannels(client: Caller, argv: Argv) -> Reply:
    return _list_channels(SubscriptionKind.SHARD, client, argv)


@handles("PUBSUB SHARDNUMSUB")
def _pubsub_shardnumsub(client: Caller, argv: Argv) -> Reply:
    return _count_subscribers(SubscriptionKind.SHARD, client, argv)


def pubsub(caller: Caller, argv: Argv) -> Reply:
    """Run PUBSUB for a script. The cast is safe, because the handlers need only a ``Caller``."""
    return run_subcommand("PUBSUB", cast("Client", caller), argv)


def subscribed_mode_error(client: Client, spec: CommandSpec, argv: Argv) -> BadRequestError | None:
    """Return the error for a command that a subscribed or monitoring client may not send, or None.

    In RESP2, a subscriber could mistake the command's reply for a message.
    """
    is_monitor = client in client.service.feeds.monitors
    if is_monitor and spec.flags & {"read", "write", "script", "publishes"}:
        return BadRequestError("Replica can't interact with the keyspace")
    if client.protocol == 3 or not client.is_subscribed:
        return None
    # kv-proxy may send its own ONCE FENCE command on a subscriber's connection. Allow it, so that
    # the error below goes only to the client's commands.
    if spec.name in _ALLOWED_WHILE_SUBSCRIBED or [*argv[:2]] == [b"ONCE", b"FENCE"]:
        return None
    name = spec.name.lower()
    if spec.name in _CONTAINERS and len(argv) > 1:
        name += f"|{printable(argv[1]).lower()}"
    return BadRequestError(
        f"Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are "
        "allowed in this context"
    )


_ALLOWED_WHILE_SUBSCRIBED: Final = frozenset(("PING", "QUIT", "RESET", *SUBSCRIPTION_KINDS))
# For these commands, Redis' error message includes the subcommand, as in 'client|list'.
_CONTAINERS: Final = frozenset(("CLIENT", "CLUSTER", "COMMAND", "CONFIG", "PUBSUB"))
