"""The failures of a connection, and which of them a node's error reply stands for.

No caller sees these: each driver turns them into its own errors.
"""

from __future__ import annotations

import ssl
from typing import Final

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
    if text.startswith("MOVED ") or "this node is a witness" in text:
        return NodeUnavailableError(text)
    if text.startswith(("LOADING ", "CLUSTERDOWN ")) or is_interrupted_batch(text):
        return NotServingError(text)
    return LinkError(text) if TOO_MANY_CLIENTS in text else ReplyError(text)


def failure_of_os_error(error: BaseException) -> type[LinkError]:
    """The meaning of an error of a socket, of TLS, or of its files."""
    if isinstance(error, TimeoutError):
        return SilenceError
    is_setup = isinstance(error, ssl.SSLError | FileNotFoundError)
    return RefusedError if is_setup and not isinstance(error, _TLS_CLOSED) else LinkError


# A script can return an error with any code, so these compare the text too.


def is_expired_batch(text: str) -> bool:
    """Whether an error reply says that the rest of the batch was refused."""
    return text.startswith("EXPIRED ") and "the batch is older than a session" in text


def is_interrupted_batch(text: str) -> bool:
    """Whether an error reply says that the batch must be resumed elsewhere."""
    return text.startswith("RESUME ") and "continue with ONCE RESUME" in text


def is_unknown_subcommand(text: str) -> bool:
    """Whether an error reply to ONCE says that the node is too old for the request."""
    return "unknown subcommand" in text


def is_lost_reply(text: str) -> bool:
    """Whether an error reply stands for one that a resumed batch has not kept."""
    return text.startswith("REPLYLOST ") and ("not kept" in text or "not at all" in text)


def was_executed(lost_reply: str) -> bool:
    """Whether the request of a lost reply is known to have been executed."""
    return "was executed once" in lost_reply and "not at all" not in lost_reply
