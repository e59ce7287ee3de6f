"""SUBSCRIBE for ``kv-client``. After a failover, it subscribes again at the new primary."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing
from typing import Final

from kvstore.client.client import KVStoreClient
from kvstore.client.pool import NodeConnection
from kvstore.client.terminal_output import print_error
from kvstore.errors import KVError, NoPrimaryError
from kvstore.protocol.replies import Argv, Reply
from kvstore.protocol.resp import encode_request

SUBSCRIBE_COMMANDS: Final = frozenset(("SUBSCRIBE", "PSUBSCRIBE", "SSUBSCRIBE"))
# After this much silence, the client sends a PING. If that gets no reply within the same time, the
# connection counts as lost.
IDLE_S: Final = 3.0


def subscribe(client: KVStoreClient, argv: Argv) -> Iterator[Reply]:
    """Yield the confirmations and the messages, without end. Raises KVError."""
    while True:
        with closing(client.open_connection()) as connection:
            is_subscribed = False
            try:
                for push in _pushes(connection, argv):
                    is_subscribed = True
                    yield push
            except OSError as error:
                if not is_subscribed:
                    raise NoPrimaryError(
                        f"{connection.address} does not answer: {error}"
                    ) from error
                print_error(
                    f"The connection to {connection.address} was lost. Subscribing again: messages "
                    "that are published until then are missed."
                )


def _pushes(connection: NodeConnection, argv: Argv) -> Iterator[Reply]:
    """Send the subscribe command ``argv``, and yield the messages that arrive.

    Raises OSError when the connection is lost.
    """
    connection.send(encode_request(argv), time.monotonic() + IDLE_S)
    while True:
        try:
            pushes = connection.pushes(IDLE_S)
        except TimeoutError:
            connection.send(encode_request([b"PING"]), time.monotonic() + IDLE_S)
            pushes = connection.pushes(IDLE_S)
        for push in pushes:
            if isinstance(push, KVError):
                raise push
            if push != [b"pong", b""]:
                yield push
