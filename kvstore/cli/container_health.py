"""The image's HEALTHCHECK: exits with 0 if the container's node or proxy serves, else with 1.

It takes the port and the TLS files from the arguments of the node's or proxy's process, and needs
no password. A container that runs neither program counts as healthy.
"""

import argparse
import os
import re
import socket
import ssl
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil

from kvstore.protocol.line_client import LineClient
from kvstore.protocol.resp import encode_request
from kvstore.settings.address import Address
from kvstore.settings.config import ConfigError
from kvstore.settings.container import IMAGE_PASSWORD_VARIABLES
from kvstore.settings.parsing import parse_settings
from kvstore.text.manual_links import NamedCluster, cluster_command
from kvstore.version import VERSION

TIMEOUT_S: Final = 4.0
_LOOPBACK: Final = {"0.0.0.0": "127.0.0.1", "": "127.0.0.1"}
# The health check sends a node the command ONCE PROXY, whose reply has this many lines. The last
# line says whether the node serves clients.
_PROXY_REPLY_LINES: Final = 6


def node_problem(argv: Sequence[str], environ: Mapping[str, str], stdin: Path | None = None) -> str:
    """Return why the node started with these arguments does not serve, or "" if it does.

    Raises OSError or ConfigError.
    """
    if re.search(r"--requirepass[= ]+\*", " ".join(argv), re.IGNORECASE):
        # The node has overwritten that password, so it would seem to differ from a variable's.
        environ = {**environ, **dict.fromkeys(IMAGE_PASSWORD_VARIABLES, "")}
    settings = parse_settings(argv, environ, stdin)
    # Use IPv4 even if the node listens on "::". It accepts IPv4 too, and a container may lack ::1.
    host = {**_LOOPBACK, "::": "127.0.0.1"}.get(settings.host, settings.host)
    sock = _connect(host, settings.port, settings.unix_socket)
    if settings.tls_cert is not None and settings.port:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        # Skip verification. We send no secret, and the certificate may not name this address.
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.load_cert_chain(settings.tls_cert, settings.tls_key)
        sock = context.wrap_socket(sock)
    with sock:
        client = LineClient(sock)
        first = client.request(encode_request([b"ONCE", b"PROXY"]))
        if not first.startswith(b"*"):
            knows_primary = settings.witness and first.startswith(b"-MOVED")
            return "" if knows_primary else _shown(first)
        *_, is_serving = (client.read_line() for _ in range(_PROXY_REPLY_LINES - 1))
    if is_serving == b":1\r\n":
        return ""
    cluster = NamedCluster.at(Address(host, settings.port)) if settings.port else NamedCluster()
    return f"the node serves no requests: see {cluster_command('status', cluster=cluster)}"


def proxy_problem(argv: Sequence[str]) -> str:
    """Return why PING fails through the proxy started with these arguments, or "" if it works.

    Raises OSError.
    """
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--host", default="127.0.0.1")
    parser.add_argument("--port", type=int, default=6379)
    parser.add_argument("--unix-socket")
    args, _ = parser.parse_known_args(argv)
    host = {**_LOOPBACK, "::": "::1"}.get(args.host, args.host)
    with _connect(host, args.port, args.unix_socket) as sock:
        reply = LineClient(sock).request(encode_request([b"PING"]))
    return "" if reply.startswith((b"+PONG", b"-NOAUTH", b"-NOPERM")) else _shown(reply)


def _connect(host: str, port: int, unix_socket: object) -> socket.socket:
    """Connect to the port or, if that is 0, to the socket file. Raises OSError."""
    if port:
        return socket.create_connection((host, port), TIMEOUT_S)
    with socket.socket(socket.AF_UNIX) as sock:
        sock.settimeout(TIMEOUT_S)
        sock.connect(str(unix_socket))
        return sock.dup()


def _shown(reply: bytes) -> str:
    return reply.decode(errors="replace").strip() or "the connection was closed"


def _mount_namespace(pid: int | str) -> Path | None:
    """Return the process's mount namespace, or None if it can't be read."""
    try:
        return Path(f"/proc/{pid}/ns/mnt").readlink()
    except OSError:
        return None


def container_problem() -> str:
    """Find this container's node or proxy process, and return why it is unhealthy.

    Returns "" if it is healthy, or if there is no such process. Raises OSError or ConfigError.
    """
    mounts = _mount_namespace("self")
    for process in psutil.process_iter():
        argv, environ, directory = [], {}, ""
        with suppress(psutil.Error, OSError):
            # Skip other containers' processes, which are visible if a pod shares its pid namespace.
            if _mount_namespace(process.pid) == mounts:
                argv, environ, directory = process.cmdline(), process.environ(), process.cwd()
        program = Path(argv[1]).name if len(argv) > 1 and "python" in argv[0] else ""
        if program in ("kv-store-server", "kv-proxy"):
            os.chdir(directory)
            if program == "kv-proxy":
                return proxy_problem(argv[2:])
            return node_problem(argv[2:], environ, Path(f"/proc/{process.pid}/fd/0"))
    return ""


def main() -> int:
    if sys.argv[1:] == ["--version"]:
        sys.stdout.write(f"container_health.py {VERSION}\n")
        return 0
    try:
        problem = container_problem()
    except (OSError, ConfigError) as error:
        problem = f"no answer: {error}"
    sys.stdout.write(f"{problem or 'ok'}\n")
    return int(bool(problem))


if __name__ == "__main__":
    sys.exit(main())
