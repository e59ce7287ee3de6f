"""The ways in which a connection can fail, and functions that classify a node's error replies.

Applications never see these exceptions, because ``kvstore.redis`` and the proxy translate them into
their own errors.
"""

import ssl
from typing import Final

from kvstore.protocol.error_kinds import ErrorKind, error_kind

UPGRADE_STEP: Final = "stop all nodes, and start them with this release"

TOO_MANY_CLIENTS: Final = "max number of clients reached"
_TLS_CLOSED: Final = (ssl.SSLEOFError, ssl.SSLZeroReturnError, ssl.SSLSyscallError)


class LinkError(Exception):
    """A connection to a node has failed. The node's other connections may still work."""


class DeadConnectionError(LinkError):
    """This connection is broken although it was not closed. Its node still answers probes."""


class VerdictError(LinkError):
    """The failure detector has found the connection's node unavailable."""


class NodeUnavailableError(LinkError):
    """The node can't serve any connection now."""


class SilenceError(NodeUnavailableError):
    """No byte has arrived in time."""


class NotServingError(NodeUnavailableError):
    """A node says that it can't serve now, for example because it is starting or has no primary."""


class RefusedError(LinkError):
    """Connecting has failed for a reason that waiting won't cure: the login, TLS or an option."""


class ReplyError(RefusedError):
    """An error reply that any other node would give too. The text begins with the error code."""


class DeadlineError(Exception):
    """The caller's timeout has run out."""


class GaveUpError(Exception):
    """The failover has given up, because no node could serve the connection. The text says why."""


class ConnectTimeoutError(GaveUpError):
    """Every node was tried, and the caller's connect timeout has expired."""


class MessagesMissedError(GaveUpError):
    """No node can continue a subscriber's messages without a gap."""


class AbandonedError(GaveUpError):
    """A client of kv-proxy has sent EOF, and its requests would have to wait."""

    def __init__(self) -> None:
        super().__init__("the client closed its side while a request had to wait: keep it open")


class UnresumableError(Exception):
    """A write in flight can't be retried safely, and it is unknown whether it took effect."""


def old_node_error(node: object) -> ReplyError:
    """Return the error for a node below level 11, which lacks some of the ONCE subcommands."""
    return ReplyError(f"ERR {node} runs a version of KV Store before 0.10.0: {UPGRADE_STEP}")


def failure_of_reply(text: str) -> LinkError:
    """Classify an error reply to one of the client's internal requests, such as a probe."""
    kind = error_kind(text)
    is_witness = kind in (ErrorKind.WITNESS_HAS_NO_DATA, ErrorKind.WITNESS_HAS_NO_USERS)
    if text.startswith("MOVED ") or is_witness:
        return NodeUnavailableError(text)
    if text.startswith(("LOADING ", "CLUSTERDOWN ")) or kind is ErrorKind.INTERRUPTED_BATCH:
        return NotServingError(text)
    return LinkError(text) if kind is ErrorKind.TOO_MANY_CLIENTS else ReplyError(text)


def failure_of_os_error(error: BaseException) -> type[LinkError]:
    """Return the LinkError class for an error of a socket, of TLS, or of a TLS file."""
    if isinstance(error, TimeoutError):
        return SilenceError
    is_setup = isinstance(error, ssl.SSLError | FileNotFoundError)
    return RefusedError if is_setup and not isinstance(error, _TLS_CLOSED) else LinkError


# The functions below run for every error reply, so they first check the error code, which is cheap.
# The code alone is not enough, because a script can return an error with any code.


def is_expired_batch(text: str) -> bool:
    """Whether an error says that a batch has expired, so that the rest of it did not run."""
    return text.startswith("EXPIRED ") and error_kind(text) is ErrorKind.EXPIRED_BATCH


def is_interrupted_batch(text: str) -> bool:
    """Whether this is the error RESUME, which tells the client to reconnect and retry."""
    return text.startswith("RESUME ") and error_kind(text) is ErrorKind.INTERRUPTED_BATCH


def is_too_large(text: str) -> bool:
    """Whether an error says that a request has more bytes or arguments than the node accepts."""
    return error_kind(text) is ErrorKind.TOO_LARGE


def is_lost_reply(text: str) -> bool:
    """Whether this is REPLYLOST: a request was retried, but its first reply was not kept."""
    return text.startswith("REPLYLOST ") and error_kind(text) in (
        ErrorKind.REPLY_LOST,
        ErrorKind.REPLY_LOST_AFTER_EXECUTION,
        ErrorKind.REPLY_LOST_OUTCOME_UNKNOWN,
    )


def was_executed(lost_reply: str) -> bool:
    """Whether a REPLYLOST error says that the request was definitely executed."""
    return error_kind(lost_reply) is ErrorKind.REPLY_LOST_AFTER_EXECUTION
