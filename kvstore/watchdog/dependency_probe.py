"""A child process that tries out the packages that a node needs, and prints the results as JSON.

    python -m kvstore.watchdog.dependency_probe VERSION [DEPENDENCY ...]

The node can't try them itself. After an upgrade of the operating system it still runs on the old
Python, while its children, and the node after its next restart, get the new one.
"""

from __future__ import annotations

import json
import sys

from kvstore.version import REDIS_VERSION, VERSION


def _try_lua(node_version: str) -> str:
    if node_version != VERSION:  # The script worker would refuse to start.
        return f"version {VERSION} has replaced the files of this running node"
    from kvstore.scripts.lua_sandbox import Sandbox

    Sandbox(lambda _: None, lambda _: None, REDIS_VERSION)
    return ""


def _try_prometheus_client(node_version: str) -> str:
    import prometheus_client.core  # noqa: F401

    return ""


_TRIALS = {"lua": _try_lua, "prometheus_client": _try_prometheus_client}


def main() -> None:
    """Print a line for each dependency: why it does not work, or an empty string if it does."""
    for name in sys.argv[2:]:
        try:
            failure = _TRIALS[name](sys.argv[1])
        except Exception as error:  # noqa: BLE001  # a broken package may raise anything
            failure = f"{str(error) or type(error).__name__} in Python {sys.version.split()[0]}"
        # A broken library may crash this process, so each result is sent at once.
        sys.stdout.write(f"{json.dumps(failure)}\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main()
