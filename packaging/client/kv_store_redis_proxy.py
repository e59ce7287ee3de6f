"""The command ``kv-proxy`` of kv-store-redis.

It lies outside ``kvstore``, so that it can explain when an older kv-store-server hides that package.
"""

import os
import sys
from importlib.util import find_spec

import kvstore


def main() -> int:
    if find_spec("kvstore.proxy") is None:
        sys.exit(
            f"kv-proxy: {os.path.dirname(kvstore.__file__)} has no proxy, and hides the newer"
            " kv-store-redis. Upgrade or uninstall kv-store-server, or install kv-store-redis into"
            " a virtual environment of its own"
        )
    from kvstore.proxy import __main__ as program

    return program.main()
