"""Runs the server for tests, patched so that its outgoing connections identify the node.

    python -P launcher.py NAME RELAY_PORT,... SERVER_SCRIPT FLAG...

In a test cluster, nodes reach each other through *relays*: TCP proxies that can partition the
network. To cut a node off, the relays must also block its outgoing connections, so they have to
know who is calling. But all nodes call from the same address, and TLS hides the name in their
handshake. So this launcher patches ``socket.connect`` to send the node's name first. The server
itself stays unchanged.
"""

import os
import runpy
import socket
import sys
from typing import Any


def main() -> None:
    _, name, ports, *sys.argv = sys.argv
    relays = {("127.0.0.1", int(port)) for port in ports.split(",")}
    connect = socket.socket.connect

    def connect_and_say_name(sock: socket.socket, address: Any) -> None:
        connect(sock, address)
        if address in relays:
            sock.sendall(f"{name}\n".encode())

    socket.socket.connect = connect_and_say_name  # type: ignore[assignment, method-assign]
    sys.path.insert(0, os.path.dirname(sys.argv[0]))  # as Python does when it runs a script
    runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    main()
