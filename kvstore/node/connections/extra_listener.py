"""An additional listening socket for clients: another address of ``bind``, or the Unix socket.

Each has its own thread ``accept-extra``. Its clients count against the limit of the ``TCPServer``.
"""

import socket
from collections.abc import Callable

from kvstore.node.connections.accept_loop import AcceptLoopServer
from kvstore.node.connections.connection_limit import LimitedTCPServer


class ExtraListener(AcceptLoopServer):
    """Accepts clients on a socket that is already listening. Until it starts, they wait in the
    backlog.
    """

    def __init__(self, listening: socket.socket, port: LimitedTCPServer) -> None:
        super().__init__(listening)
        self._port = port
        self.between_accepts: Callable[[], None] = lambda: None

    def get_request(self) -> tuple[socket.socket, object]:
        """Accept a client."""
        return self._port.accept(self.socket)

    def service_actions(self) -> None:
        """Call ``between_accepts``. The accept loop calls this method after each new connection."""
        self.between_accepts()

    def process_request(self, request: object, client_address: object) -> None:
        """Hand the connection to the main TCP server, which enforces the connection limit."""
        self._port.process_request(request, client_address)
