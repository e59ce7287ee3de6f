"""The package ``kvstore`` where only the client is installed: ``kvstore.redis`` and the proxy.

Python prefers a package to a module of the same name, so kv-store-server takes over if it is there.
"""

import os
import sys

if sys.version_info < (3, 15):  # noqa: UP036
    raise ImportError(
        f"Python 3.15 or newer is needed, and {sys.executable} is {sys.version.split()[0]}"
    )

__path__ = [os.path.join(os.path.dirname(__file__), "kv_store_redis", "kvstore")]
