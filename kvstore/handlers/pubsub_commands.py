"""Pub/sub commands: the SUBSCRIBE and UNSUBSCRIBE variants, PUBLISH and PUBSUB.

The handlers follow the conventions of ``kvstore/handlers/server_commands.py``. Subscribing commands
reply with one push per channel, and return None. ``kvstore/feeds/pubsub.py`` tracks the
subscriptions.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Final

from kvstore.errors import BadRequestError
from kvstore.feeds.pubsub import Kind
from kvstore.handlers.subcommands import Subcommand, Subcommands, check_words
from kvstore.protocol.arguments import printable
from kvstore.protocol.command_spec import Command
from kvstore.protocol.replies import Argv, Reply
from kvstore.service.client import Client
from kvstore.service.cluster_query import Question
from kvstore.service.service import Service


def _subscribe(kind: Kind, client: Client, argv: Argv) -> Reply:
    client.service.feeds.pubsub.subscribe(client, kind, argv[1:])
    return None


def _unsubscribe(kind: Kind, client: Client, argv: Argv) -> Reply:
    client.service.feeds.pubsub.unsubscribe(client, kind, argv[1:])
    return None


def _publish(client: Client, argv: Argv) -> Reply:
    return client.service.feeds.publish(argv)


def _names_here(service: Service, words: Argv) -> Sequence[bytes]:
    kind, *pattern = words
    return service.feeds.pubsub.names(Kind(kind), *pattern)


def _counts_here(service: Service, words: Argv) -> Sequence[bytes]:
    kind, *names = words
    return [b"%d" % service.feeds.pubsub.listener_count(Kind(kind), name) for name in names]


_NAMES: Final = Question("SUBSCRIBED", _names_here, reads=True)
_COUNTS: Final = Question("SUBSCRIBERS", _counts_here, reads=True)


def _names(kind: Kind, client: Client, argv: Argv) -> Reply:
    check_words(argv, 3)
    found = client.service.all_nodes.ask(_NAMES, kind.value, *argv[2:]).found
    return [*dict.fromkeys(chain.from_iterable(found))]


def _counts(kind: Kind, client: Client, argv: Argv) -> Reply:
    if len(argv) == 2:
        return []
    found = client.service.all_nodes.ask(_COUNTS, kind.value, *argv[2:]).found
    counts: list[Reply] = []
    for name, column in zip(argv[2:], zip(*found, strict=True), strict=True):
        counts += (name, sum(map(int, column)))
    return counts


def _pattern_count(client: Client, argv: Argv) -> Reply:
    found = client.service.all_nodes.ask(_NAMES, Kind.PATTERN.value).found
    return len({*chain.from_iterable(found)})


pubsub: Final = Subcommands(
    "PUBSUB",
    Subcommand(
        "CHANNELS [<pattern>]",
        -2,
        "Lists the channels that have subscribers.",
        partial(_names, Kind.CHANNEL),
    ),
    Subcommand("NUMPAT", 2, "Returns how many patterns have subscribers.", _pattern_count),
    Subcommand(
        "NUMSUB [<channel> ...]",
        -2,
        "Returns how many subscribers each channel has, not counting patterns.",
        partial(_counts, Kind.CHANNEL),
    ),
    Subcommand(
        "SHARDCHANNELS [<pattern>]",
        -2,
        "Lists the shard channels that have subscribers.",
        partial(_names, Kind.SHARD),
    ),
    Subcommand(
        "SHARDNUMSUB [<channel> ...]",
        -2,
        "Returns how many subscribers each shard channel has.",
        partial(_counts, Kind.SHARD),
    ),
)


SUBSCRIPTIONS: Final = {
    "SUBSCRIBE": partial(_subscribe, Kind.CHANNEL),
    "PSUBSCRIBE": partial(_subscribe, Kind.PATTERN),
    "SSUBSCRIBE": partial(_subscribe, Kind.SHARD),
    "UNSUBSCRIBE": partial(_unsubscribe, Kind.CHANNEL),
    "PUNSUBSCRIBE": partial(_unsubscribe, Kind.PATTERN),
    "SUNSUBSCRIBE": partial(_unsubscribe, Kind.SHARD),
}


def refusal(client: Client, command: Command, argv: Argv) -> BadRequestError | None:
    """Return the error for a command that a subscribed or monitoring client may not send.

    In RESP2, its reply could be mistaken for a message.
    """
    is_monitor = client in client.service.feeds.monitors
    if is_monitor and command.flags & {"read", "write", "script", "primary"}:
        return BadRequestError("Replica can't interact with the keyspace")
    if client.protocol == 3 or not client.is_subscribed:
        return None
    if command.name in _ALLOWED:
        return None
    name = command.name.lower()
    if command.name in _CONTAINERS and len(argv) > 1:
        name += f"|{printable(argv[1]).lower()}"
    return BadRequestError(
        f"Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are "
        "allowed in this context"
    )


_ALLOWED: Final = frozenset(("PING", "QUIT", "RESET", *SUBSCRIPTIONS))
# The commands whose subcommands Redis counts as commands.
_CONTAINERS: Final = frozenset(("CLIENT", "CLUSTER", "COMMAND", "CONFIG", "PUBSUB"))

FUNCTIONS: Final[Mapping[str, Callable[[Client, Argv], Reply]]] = {
    **SUBSCRIPTIONS,
    "PUBLISH": _publish,
    "SPUBLISH": _publish,
    "PUBSUB": pubsub,
}
