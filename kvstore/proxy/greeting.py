"""ONCE PROXY: the first request on each connection to a node, and its reply. No I/O.

It is sent before any login, so that a node of another cluster never gets a password.
``kvstore/node/server_commands/once_commands.py`` has the node's side.
"""

from typing import Any, Final, NamedTuple

from kvstore.failover.commands import pack
from kvstore.failover.errors import UPGRADE_STEP, LinkError, ReplyError, old_node_error
from kvstore.failover.nodes import KnownNode
from kvstore.protocol.error_kinds import ErrorKind, error_kind
from kvstore.protocol.timeouts import KEEPALIVE_S

# A client counts as gone when its host has not answered for this long. This default applies until a
# node reports its own value.
DEAD_HOST_S: Final = 2 * KEEPALIVE_S


class Greeting(NamedTuple):
    """A node's limits and status, as it reports them when the proxy connects (ONCE PROXY)."""

    token: bytes
    request_bytes_max: int
    is_logged_in: bool
    is_serving: bool
    dead_host_s: int  # a client whose host is silent this long is gone: twice ``tcp-keepalive``
    # Whether the node would accept a new connection from this client without a password.
    admits_newcomers: bool


def greeting_request(remote_address: str = "") -> bytes:
    """Return the first request that the proxy sends on a new connection to a node.

    ``remote_address`` is the application's address, or "" if it runs on the proxy's host.
    """
    if remote_address:
        return pack(b"ONCE", b"PROXY", remote_address.encode())
    return pack(b"ONCE", b"PROXY")


def parse_greeting(reply: Any, node: KnownNode) -> Greeting:
    """Parse a node's reply to ONCE PROXY, the first request on each of the proxy's connections.

    Raises a LinkError.
    """
    match reply:
        case [bytes(token), int(size_bytes), int(is_logged_in), int(is_serving), *rest]:
            # Some nodes of level 11 leave out the last two items.
            dead_host_s, admits_newcomers, *_ = rest or (DEAD_HOST_S, 0)
            flags = bool(is_logged_in), bool(is_serving)
            return Greeting(token, size_bytes, *flags, dead_host_s, bool(admits_newcomers))
        case ReplyError() if error_kind(reply) is ErrorKind.UNKNOWN_COMMAND:
            raise ReplyError(
                f"ERR kv-proxy: {node} is not a KV Store node, but Redis or a proxy. Or it is too "
                f"old: {UPGRADE_STEP}"
            )
        case ReplyError() if error_kind(reply) is ErrorKind.TLS_REQUIRED:
            raise ReplyError(f"ERR kv-proxy: {node} speaks TLS: start kv-proxy with --tls-ca")
        case ReplyError() if error_kind(reply) is ErrorKind.UNKNOWN_SUBCOMMAND:
            raise old_node_error(node)
        case ReplyError():
            raise reply
    raise LinkError("the server is not a KV Store node")


def is_login_error(error: LinkError) -> bool:
    """Whether the node has demanded a login, or has refused one."""
    return isinstance(error, ReplyError) and str(error).startswith(
        ("NOAUTH", "WRONGPASS", "DENIED")
    )
