"""ONCE: the subcommands that concern the connection. See ``kvstore/service/batch_session.py``."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from kvstore.errors import BadRequestError, NotYetKnownError
from kvstore.protocol.replies import OK, Argv, Reply
from kvstore.service.batch_session import BatchSessionMode
from kvstore.service.client import Client
from kvstore.version import BATCH_SESSIONS_LEVEL


def once(client: Client, argv: Argv) -> Reply:
    """HELLO and FAILWATCH. A valid BATCH or RESUME does not get here, and ACK is a write."""
    subcommand = argv[1].upper()
    if subcommand == b"HELLO":
        return _hello(client)
    if subcommand == b"FAILWATCH":
        client.fail_watch()
        return OK
    raise BadRequestError(
        f"ONCE {subcommand.decode()} must be in upper case, after ONCE HELLO and outside a batch"
    )


def _hello(client: Client) -> int:
    """Begin session mode, and return the lowest batch number that can open a session."""
    service = client.service
    if client.parser is None or client.language != "resp":
        raise BadRequestError("ONCE needs a connection in Redis' protocol")
    if service.store.cluster_level.level < BATCH_SESSIONS_LEVEL:
        service.proposer.catch_up()  # this node may have just started
    store = service.store
    if store.cluster_level.level < BATCH_SESSIONS_LEVEL:
        raise NotYetKnownError.at(store.cluster_level.level, BATCH_SESSIONS_LEVEL)
    client.session_mode = client.session_mode or BatchSessionMode()
    now_ms = max(service.node.cluster_clock.now_ms(), store.last_stamp_ms)
    return max(now_ms * 10**6, store.sessions.batches.floor) + 1


FUNCTIONS: Final[Mapping[str, Callable[[Client, Argv], Reply]]] = {"ONCE": once}
