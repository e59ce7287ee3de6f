"""``SharedContext``: an ``ssl.SSLContext`` that many connections share, with session resumption."""

import socket
import ssl
from dataclasses import dataclass
from typing import Any


@dataclass(eq=False)
class NodeContext:
    """Wraps an SSLContext so that connections to one node resume its last TLS session.

    The wrapper is needed because asyncio has no parameter for a TLS session.
    """

    context: ssl.SSLContext
    session: ssl.SSLSession | None = None

    def wrap_socket(self, sock: socket.socket, server_hostname: str) -> ssl.SSLSocket:
        return self.context.wrap_socket(sock, server_hostname=server_hostname, session=self.session)

    def wrap_bio(self, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, **options: Any) -> Any:
        return self.context.wrap_bio(incoming, outgoing, session=self.session, **options)

    def keep_session(self, connection: ssl.SSLSocket | ssl.SSLObject | None) -> None:
        """Save the TLS session of a full handshake for later connections.

        Call this after the first reply, because the session ticket arrives with it.
        """
        if (
            connection is None
            or connection.session_reused
            or connection.context is not self.context
        ):
            return
        if (session := connection.session) is not None and session.has_ticket:
            self.session = session


class SharedContext:
    """An SSLContext, and a TLS session for each address.

    When the certificate files change, the caller must create a new ``SharedContext``.
    """

    def __init__(self, context: ssl.SSLContext) -> None:
        self._context = context
        self._nodes: dict[tuple[str, int], NodeContext] = {}

    def towards(self, host: str, port: int) -> NodeContext:
        return self._nodes.setdefault((host, port), NodeContext(self._context))
