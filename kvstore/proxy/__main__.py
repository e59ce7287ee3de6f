"""The entry point of ``kv-proxy`` and ``python -m kvstore.proxy``."""

import signal
import sys

from kvstore.proxy.signals import OTHER_SIGNALS


def main() -> int:
    # Before the imports, which are most of the start. The event loop unblocks them.
    signal.pthread_sigmask(signal.SIG_BLOCK, OTHER_SIGNALS)
    from kvstore.proxy.command_line import main as run

    return run()


if __name__ == "__main__":
    sys.exit(main())
