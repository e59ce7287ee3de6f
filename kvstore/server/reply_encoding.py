"""The bytes of replies, in the language of the client that gets them."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator
from typing import Final

from kvstore.commands import registry, text_protocol
from kvstore.errors import KVError, NoPrimaryError, NotPrimaryError
from kvstore.protocol import resp
from kvstore.protocol.replies import (
    REPLIES_BYTES_MAX,
    Argv,
    Encoded,
    Reply,
    SimpleString,
    reply_size_bytes,
)
from kvstore.service.client import Client
from kvstore.state.migration import StoppedError
from kvstore.state.store import Result

# Replies that are never large. Most are of these types, so they are asked first.
_SMALL: Final = frozenset({SimpleString, int, type(None)})
# Held while a large line is made, which takes several times its size for a moment.
_LARGE_LINE: Final = threading.Lock()


class LoadingError(NoPrimaryError):
    """The same for Redis clients that have not asked for a cluster's map.

    Programs such as Celery's workers end at CLUSTERDOWN, and try again after this.
    """

    resp_code = resp.LOADING


def as_told(client: Client, error: KVError) -> KVError:
    """The error for clients that could make nothing of MOVED or CLUSTERDOWN, if this is one."""
    if type(error) not in (NoPrimaryError, NotPrimaryError, StoppedError):
        return error
    if client.knows_map or client.is_readonly or not client.may_be_served:
        return error
    why = client.service.node.stands_still or str(error).rstrip(".")
    return LoadingError(f"{why}. To find out more: cluster_manager.py --action status")


def encode(client: Client, argv: Argv, reply: Reply, revision: int = 0) -> bytes:
    """The reply to this request. Without words (``[]``) it is in no form of its own."""
    if isinstance(reply, KVError):
        reply = as_told(client, reply)
    if client.language == "lines":
        return text_protocol.encode_reply(argv, reply, revision)
    slot = _slot(argv) if isinstance(reply, NotPrimaryError) else 0
    return resp.encode_reply(reply, client.protocol, slot)


def encode_all(client: Client, answered: Iterable[tuple[Argv, Result]]) -> Iterator[Encoded]:
    """The bytes of the reply to each of these requests."""
    for argv, (reply, revision) in answered:
        if type(reply) in _SMALL or reply_size_bytes(reply) <= REPLIES_BYTES_MAX:
            yield encode(client, argv, reply, revision)
        elif client.language == "lines":
            with _LARGE_LINE:
                line = encode(client, argv, reply, revision)
            yield line
        else:
            yield resp.encode_pieces(reply, client.protocol)


def _slot(argv: Argv) -> int:
    """The hash slot that MOVED names for cluster clients; there is one shard with all slots."""
    argv = registry.acting(argv)
    keys = registry.keys_of(registry.lookup(argv), argv)
    return registry.crc16_slot(keys[0]) if keys else 0
