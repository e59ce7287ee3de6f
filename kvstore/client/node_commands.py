"""Commands about one node, for the prompt and for ``kv-client``: INFO, MONITOR and their like.

The client library sends every command to the primary. But a user who names a node with -h, -p or -u
expects these commands to run on that node.
"""

import time
from collections.abc import Iterator
from contextlib import closing, suppress
from typing import Final

from kvstore.client.client import KVStoreClient
from kvstore.client.terminal_output import print_error
from kvstore.errors import (
    BadRequestError,
    KVError,
    NoPrimaryError,
    NotPrimaryError,
    OutcomeUnknownError,
)
from kvstore.protocol.replies import OK, Argv, Reply
from kvstore.protocol.resp import encode_request
from kvstore.settings.address import Address

# Commands whose reply or effect depends on the node that receives them.
NODE_COMMANDS: Final = frozenset(
    b"BGSAVE CLUSTER CONFIG INFO LASTSAVE LATENCY MEMORY PING ROLE SAVE STATUS TIME".split()
)
REPLY_TIMEOUT_S: Final = 10.0


def is_node_command(argv: Argv) -> bool:
    is_about_key = b" ".join(argv[:2]).upper() == b"MEMORY USAGE"
    return argv[0].upper() in NODE_COMMANDS and not is_about_key


def execute_at(client: KVStoreClient, node: Address, argv: Argv) -> Reply:
    """Like ``KVStoreClient.execute``, but at this node and without retries. Raises KVError."""
    with closing(client.open_connection(node)) as connection:
        try:
            reply = connection.ask(argv, time.monotonic() + REPLY_TIMEOUT_S)
        except OSError as error:
            raise OutcomeUnknownError(f"The answer was lost: {node}: {error}") from error
    # Do not follow the redirect, because the user would take the primary's reply for this node's.
    if isinstance(reply, NotPrimaryError):
        primary = Address(reply.host, reply.port)
        raise BadRequestError(f"{node} does not answer this command. The primary is {primary}")
    if isinstance(reply, KVError):
        raise reply
    return reply


def monitor(client: KVStoreClient, node: Address | None, argv: Argv) -> Iterator[Reply]:
    """Run MONITOR on ``node``, or on the primary if it is None, and yield its output lines.

    Raises KVError.
    """
    with closing(client.open_connection(node)) as connection:
        try:
            connection.send(encode_request(argv), time.monotonic() + REPLY_TIMEOUT_S)
            while True:
                lines: list[Reply] = []
                # Just keep waiting if the node is silent. Don't check it with PING, because every
                # client that runs MONITOR would see that PING.
                with suppress(TimeoutError):
                    lines = connection.pushes(REPLY_TIMEOUT_S)
                for line in lines:
                    if isinstance(line, KVError):
                        raise line
                    if line == OK:
                        print_error(
                            f"Showing the requests that {connection.address} gets, until Ctrl-C. "
                            "-h and -p choose another node."
                        )
                    yield line
        except OSError as error:
            raise NoPrimaryError(f"{connection.address}: {error}") from error
