"""The package ``kvstore`` where only the client is installed: ``kvstore.redis`` and the proxy.

Python prefers a package to a module of the same name, so kv-store-server takes over if it is there.
"""

import os

__path__ = [os.path.join(os.path.dirname(__file__), "kv_store_redis", "kvstore")]
