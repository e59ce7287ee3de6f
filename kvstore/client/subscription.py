"""SUBSCRIBE for ``kv-client``. If messages were missed, it says so and subscribes again."""

from collections.abc import Generator

from kvstore.client.client import KVStoreClient
from kvstore.client.terminal_output import print_error
from kvstore.errors import ChangesGoneError
from kvstore.protocol.replies import Argv, Reply


def subscribe(client: KVStoreClient, argv: Argv) -> Generator[Reply]:
    """Yield the confirmations and the messages, without end. Raises KVError."""
    while True:
        try:
            yield from client.open_subscription(*argv)
        except ChangesGoneError as error:
            print_error(f"{str(error).rstrip('.')}. Subscribing again.")
