"""A child process that tries out the packages that a node needs, and prints a line for each.

    python -m kvstore.node.watchdog.dependency_probe DEPENDENCY ...

The node can't try them itself. After an upgrade of the operating system it still runs on the old
Python, while its children, and the node after its next restart, get the new one.
"""

import sys
from typing import Final

from kvstore.version import REDIS_VERSION

# This begins each line with a result, because Python's start-up hooks may print lines too.
RESULT_PREFIX: Final = "dependency "


def _try_lua() -> None:
    from kvstore.node.scripts.lua_sandbox import Sandbox

    Sandbox(lambda _: None, lambda _: None, REDIS_VERSION)


def _try_prometheus_client() -> None:
    import prometheus_client.core  # noqa: F401


_TRIALS: Final = {"lua": _try_lua, "prometheus_client": _try_prometheus_client}


def main() -> None:
    """Print "dependency NAME:" for each argument, followed by the reason if it does not work."""
    for name in sys.argv[1:]:
        failure = ""
        try:
            _TRIALS[name]()
        except MemoryError:
            raise
        except Exception as error:  # noqa: BLE001  # a broken package may raise anything
            words = " ".join(str(error).split()) or type(error).__name__
            failure = f"{words} in Python {sys.version.split()[0]}"
        # A broken library may crash this process, so each result is sent at once.
        sys.stdout.write(f"\n{RESULT_PREFIX}{name}:{failure}\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main()
