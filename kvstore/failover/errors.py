"""The failures of a connection, and which of them a node's error reply stands for.

No caller sees these: each driver turns them into its own errors.
"""

from __future__ import annotations

import ssl
from typing import Final

from kvstore.protocol.error_kinds import ErrorKind, error_kind

TOO_MANY_CLIENTS: Final = "max number of clients reached"
_TLS_CLOSED: Final = (ssl.SSLEOFError, ssl.SSLZeroReturnError, ssl.SSLSyscallError)


class LinkError(Exception):
    """A connection to a node has failed. By itself, that says nothing about its other connections."""


class DeadConnectionError(LinkError):
    """The node works, but this connection carries no data."""


class VerdictError(LinkError):
    """The failure detector has found the connection's node unavailable."""


class NodeUnavailableError(LinkError):
    """The node can't serve any connection now."""


class SilenceError(NodeUnavailableError):
    """No byte has arrived in time."""


class NotServingError(NodeUnavailableError):
    """A node with data says that it can't serve now, as while it starts or has no primary."""


class RefusedError(LinkError):
    """Connecting has failed for a reason that waiting won't cure: the login, TLS or an option."""


class ReplyError(RefusedError):
    """An error reply that another node would give too. The text begins with its code."""


class DeadlineError(Exception):
    """The caller's timeout has run out."""


class GaveUpError(Exception):
    """No node has taken over the connection. The text says why."""


class ConnectTimeoutError(GaveUpError):
    """Each node was tried, and the caller's timeout for connecting has run out."""


class UnresumableError(Exception):
    """A write in flight can't be resumed: it took effect once or not at all."""


def failure_of_reply(text: str) -> LinkError:
    """The meaning of an error reply to one of a driver's own requests."""
    kind = error_kind(text)
    is_witness = kind in (ErrorKind.WITNESS_HAS_NO_DATA, ErrorKind.WITNESS_HAS_NO_USERS)
    if text.startswith("MOVED ") or is_witness:
        return NodeUnavailableError(text)
    if text.startswith(("LOADING ", "CLUSTERDOWN ")) or kind is ErrorKind.INTERRUPTED_BATCH:
        return NotServingError(text)
    return LinkError(text) if kind is ErrorKind.TOO_MANY_CLIENTS else ReplyError(text)


def failure_of_os_error(error: BaseException) -> type[LinkError]:
    """The meaning of an error of a socket, of TLS, or of its files."""
    if isinstance(error, TimeoutError):
        return SilenceError
    is_setup = isinstance(error, ssl.SSLError | FileNotFoundError)
    return RefusedError if is_setup and not isinstance(error, _TLS_CLOSED) else LinkError


# Every error reply passes here, and its code rules out most of them cheaply. The code alone is not
# enough, because a script can return an error with any code.


def is_expired_batch(text: str) -> bool:
    """Whether an error reply says that the rest of the batch was refused."""
    return text.startswith("EXPIRED ") and error_kind(text) is ErrorKind.EXPIRED_BATCH


def is_interrupted_batch(text: str) -> bool:
    """Whether an error reply says that the batch must be resumed elsewhere."""
    return text.startswith("RESUME ") and error_kind(text) is ErrorKind.INTERRUPTED_BATCH


def is_unknown_subcommand(text: str) -> bool:
    """Whether an error reply to ONCE says that the node is too old for the request."""
    return error_kind(text) is ErrorKind.UNKNOWN_SUBCOMMAND


def is_lost_reply(text: str) -> bool:
    """Whether an error reply stands for one that a resumed batch has not kept."""
    return text.startswith("REPLYLOST ") and error_kind(text) in (
        ErrorKind.REPLY_LOST,
        ErrorKind.REPLY_LOST_AFTER_EXECUTION,
        ErrorKind.REPLY_LOST_OUTCOME_UNKNOWN,
    )


def was_executed(lost_reply: str) -> bool:
    """Whether the request of a lost reply is known to have been executed."""
    return error_kind(lost_reply) is ErrorKind.REPLY_LOST_AFTER_EXECUTION
