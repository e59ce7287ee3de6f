"""Encodes replies in each client's protocol: RESP or plain text."""

import threading
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Final

from kvstore.errors import (
    BadRequestError,
    KVError,
    MovedAwayError,
    NoPrimaryError,
    NotPrimaryError,
    StaleAdmissionError,
)
from kvstore.node.client_state.client import Client
from kvstore.protocol import resp
from kvstore.protocol.hash_slot import crc16_slot
from kvstore.protocol.replies import (
    REPLIES_BYTES_MAX,
    Argv,
    ChunkedBytes,
    ChunkedList,
    Encoded,
    LazyReply,
    Reply,
    SimpleString,
    result_size_bytes,
)
from kvstore.store.commands import registry, text_protocol
from kvstore.store.state.batch_sessions import BatchExpiredError, ResumeError
from kvstore.store.state.local.slow_log import truncated_args
from kvstore.store.state.migration import WritesPausedError
from kvstore.store.state.store import Result
from kvstore.text.manual_links import cluster_command

# Reply types that are never large. They are the most common, so they are checked first.
_SMALL: Final = frozenset({SimpleString, int, type(None)})
# Encoding a large plain-text reply briefly needs several times its size. This lock lets only one
# thread do that at a time.
_LARGE_LINE: Final = threading.Lock()
# The codes of the errors after which a client should reconnect and retry: temporary failures and
# unknown outcomes. Exception classes can't be used for this, because the error of a script that ran
# at the primary arrives here with only its code and text.
_RESUMABLE_CODES: Final = frozenset(
    ("LOADING", "CLUSTERDOWN", "MOVED", "BUSY", "UNKNOWN", "RESUME")
)


class LoadingError(NoPrimaryError):
    """The error LOADING, which replaces CLUSTERDOWN for clients that don't use Redis Cluster.

    Applications such as Celery workers exit on CLUSTERDOWN, but retry on LOADING.
    """

    resp_code = resp.LOADING


def error_for_client(client: Client, error: KVError) -> KVError:
    """Replace MOVED or CLUSTERDOWN with LOADING if the client is not cluster-aware."""
    if type(error) not in (NoPrimaryError, NotPrimaryError, StaleAdmissionError, WritesPausedError):
        return error
    if client.is_cluster_aware or client.is_readonly or not client.is_served_by_any_node:
        return error
    node = client.service.node
    reason = node.halt_reason or node.stall_reason or str(error).rstrip(".")
    return LoadingError(f"{reason}. To find out more: {cluster_command('status')}")


def encode(client: Client, argv: Argv, reply: Reply, revision: int = 0) -> bytes:
    """Encode the reply to a command. With an empty ``argv``, no command-specific format is used."""
    if isinstance(reply, KVError):
        reply = error_for_client(client, reply)
        if client.session_mode is not None:
            reply = _end_batch_if_resumable(client, reply)
    if client.wire_protocol == "lines":
        return text_protocol.encode_reply(argv, reply, revision)
    slot = _hash_slot(argv) if isinstance(reply, NotPrimaryError) else 0
    return resp.encode_reply(reply, client.protocol, slot)


def is_resumable(reply: Reply) -> bool:
    """Whether this reply is a temporary error, which a client can retry with ONCE RESUME."""
    is_final = isinstance(reply, BadRequestError | MovedAwayError)
    return isinstance(reply, KVError) and reply.resp_code in _RESUMABLE_CODES and not is_final


def _end_batch_if_resumable(client: Client, error: KVError) -> KVError:
    """Replace a temporary error with the error RESUME, and close the connection after sending it.

    RESUME tells the client to reconnect and send its unanswered commands again. If the connection
    stayed open, the commands pipelined after the failed one would execute before its retry.
    """
    if error.resp_code == BatchExpiredError.resp_code:
        client.close_after_reply()
    elif is_resumable(error):
        client.close_after_reply()
        return ResumeError(f"{error} (continue with ONCE RESUME)")
    return error


def encode_all(client: Client, answered: Iterable[tuple[Argv, Result]]) -> Iterator[Encoded]:
    """Yield the encoded reply to each command."""
    for argv, result in answered:
        reply, revision = result
        if type(reply) in _SMALL or result_size_bytes(result) <= REPLIES_BYTES_MAX:
            yield encode(client, argv, reply, revision)
        elif client.wire_protocol == "lines":
            with _LARGE_LINE:
                line = encode(client, argv, reply, revision)
            yield _record_large(client, argv, line)
        # Encoding these replies makes a copy of the data for each client. So reserve the memory for
        # the copy before encoding.
        elif isinstance(reply, LazyReply | ChunkedList):
            budget = client.service.request_budget
            build = partial(_build_long_reply, client, reply)
            yield _record_large(client, argv, budget.build_reply(client, build))
            budget.release(client)
        else:
            yield _record_large(client, argv, resp.encode_chunked(reply, client.protocol))


def _record_large(client: Client, argv: Argv, reply: Encoded) -> Encoded:
    """Return the encoded reply. If it is large, record it for the TOP command."""
    size_bytes = sum(map(len, reply)) if isinstance(reply, ChunkedBytes) else len(reply)
    if argv and size_bytes > REPLIES_BYTES_MAX:
        args = truncated_args(registry.unwrap_session(argv))
        client.service.statistics.recent.record_large_reply(size_bytes, args)
    return reply


def _build_long_reply(client: Client, reply: Reply) -> ChunkedBytes:
    with client.service.node.long_work():
        return resp.encode_chunked(reply, client.protocol)


def _hash_slot(argv: Argv) -> int:
    """Return the hash slot for a MOVED error. The cluster has one shard, which holds all slots."""
    argv = registry.unwrap_session(argv)
    keys = registry.keys_of(registry.lookup(argv), argv)
    return crc16_slot(keys[0]) if keys else 0
