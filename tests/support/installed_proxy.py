"""Runs an installed kv-proxy, for the tests of both distributions."""

import socket
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from kvstore.manager.ports import find_free_ports
from tests.support.program import RUN_TIMEOUT_S


def incr_through_proxy(
    command: Sequence[object], endpoints: str, cwd: Path, environ: Mapping[str, str]
) -> int:
    """Start the proxy, increment the key ``proxied`` through it, stop it, and return the value."""
    (port,) = find_free_ports(1)
    argv = [*map(str, command), f"--port={port}", f"--endpoints={endpoints}"]
    with subprocess.Popen(argv, cwd=cwd, env=environ, stderr=subprocess.PIPE, text=True) as proxy:
        try:
            log = ""
            while f"port={port}" not in log:
                line = proxy.stderr.readline()
                assert line, log
                log += line
            with socket.create_connection(("127.0.0.1", port), RUN_TIMEOUT_S) as client:
                client.sendall(b"INCR proxied\r\n")
                with client.makefile("rb") as replies:
                    reply = replies.readline()
        finally:
            proxy.terminate()
            _, rest = proxy.communicate()
    assert proxy.returncode == 0, log + rest
    return int(reply.removeprefix(b":"))
