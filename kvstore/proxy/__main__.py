"""The entry point of ``kv-proxy`` and ``python -m kvstore.proxy``."""

import signal
import sys

from kvstore.proxy.signals import OTHER_SIGNALS


def main() -> int:
    # Block these signals before the imports, which take most of the startup time. They are
    # unblocked once the event loop has handlers for them.
    signal.pthread_sigmask(signal.SIG_BLOCK, OTHER_SIGNALS)
    from kvstore.proxy.command_line import main as run

    return run()


if __name__ == "__main__":
    sys.exit(main())
