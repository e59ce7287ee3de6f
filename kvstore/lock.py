"""The public import path for locks, which are implemented in ``kvstore/client/lock.py``."""

from kvstore.client.lock import Lock, LockLostError, LockTimeoutError

__all__ = ["Lock", "LockLostError", "LockTimeoutError"]
