"""Locks: one holder at a time in the whole cluster.

``docs/LOCKS.md`` says what a lock can promise, and how to use one.

Rule 1: a lock is a key that holds a random token. Only the holder knows the token, and needs it to
renew or delete the key. Redis client libraries do the same, so their locks and these exclude each
other.
Rule 2: a holder trusts its lock for ``ttl_s`` from the moment it *sent* the last successful
renewal. The key expires later than that in the cluster. So the holder knows of the loss before
anybody else can acquire the lock, even if no node answers.
Rule 3: a lock that was lost once stays lost, even if its key turns out to still exist.
Rule 4: a process that is paused cannot notice the loss in time. Only ``Lock.fence``, a fencing
token, protects against that.
"""

import os
import secrets
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from queue import Empty, SimpleQueue
from typing import Final

from kvstore.errors import KVError
from kvstore.protocol.replies import Reply
from raft.util.clock import steady_ms

# With three renewals per TTL, the lock survives one failed renewal.
RENEWALS_PER_TTL: Final = 3
# A waiting client polls the lock. The interval starts short, because most locks are held briefly,
# and then grows.
POLL_INTERVAL_S_MIN: Final = 0.001
POLL_INTERVAL_S: Final = 0.1
POLL_GROWTH: Final = 1.5

Execute = Callable[..., Reply]  # the type of ``KVStoreClient.execute``


class LockTimeoutError(KVError):
    """The lock did not become free within the caller's ``wait_s``."""


class LockLostError(KVError):
    """The lock expired before the work under it ended: another holder may have overlapped."""


class Lock:
    """A lock as its holder sees it. Any thread may query it."""

    def __init__(self, execute: Execute, name: str, ttl_ms: int) -> None:
        self.name = name
        # The fencing token, which is higher for each new holder. It is the version of the lock's
        # key.
        self.fence = 0
        self._execute = execute
        self._ttl_ms = ttl_ms
        self._token = secrets.token_hex(16)
        self._process_id = os.getpid()
        # The lock is certainly held until this time, on the ``steady_ms`` clock.
        self._until_ms = 0.0
        self._is_over = False
        self._stop: SimpleQueue[None] = SimpleQueue()

    def is_held(self) -> bool:
        """Whether this holder certainly still has the lock. Once False, it stays False.

        It is False in a forked child: the lock belongs to the process that took it.
        """
        if steady_ms() >= self._until_ms or os.getpid() != self._process_id:
            self._is_over = True
        return not self._is_over

    def _try_acquire(self) -> bool:
        """Take the lock if it is free."""
        if not self._set_key("NX"):
            return False
        reply = self._execute("GETS", self.name)
        # We may have lost the lock between the SET and the GETS: somebody deleted the key, or it
        # expired during a failover.
        if not isinstance(reply, list) or reply[0] != self._token.encode():
            return False
        self.fence = reply[1]
        return self.is_held()

    def _set_key(self, *condition: str) -> bool:
        asked_ms = steady_ms()
        argv = ("SET", self.name, self._token, *condition, "PX", self._ttl_ms)
        if self._execute(*argv) is None:
            return False
        self._until_ms = asked_ms + self._ttl_ms
        return True

    def _release(self) -> bool:
        """Release the lock. Return False if it had already been lost."""
        was_held = self.is_held()
        self._is_over = True
        if os.getpid() != self._process_id:
            return False
        self._stop.put(None)
        # If no node answers, the lock expires by itself.
        with suppress(KVError):
            return self._execute("DELEX", self.name, "IFEQ", self._token) == 1 and was_held
        return was_held

    # ---- Thread renew-lock ----

    def _renew(self) -> None:
        """Renew the lock until it is released or lost."""
        interval_ms = self._ttl_ms / RENEWALS_PER_TTL
        due_ms = steady_ms() + interval_ms
        while self.is_held():
            try:
                self._stop.get(timeout=max(0.0, due_ms - steady_ms()) / 1000)
            except Empty:
                pass
            else:
                return
            due_ms = steady_ms() + interval_ms
            # Ignore a failed renewal, because the next one may still succeed before the lock
            # expires.
            with suppress(KVError):
                if not self._set_key("IFEQ", self._token):
                    self._is_over = True


@contextmanager
def hold_lock(execute: Execute, name: str, ttl_ms: int, wait_s: float) -> Iterator[Lock]:
    """Acquire a lock, and renew it until the block ends: see ``KVStoreClient.lock``."""
    lock = _acquire(execute, name, ttl_ms, wait_s)
    renewer = threading.Thread(target=lock._renew, name="renew-lock", daemon=True)
    was_held = False
    try:
        renewer.start()
        yield lock
    finally:
        was_held = lock._release()
        if renewer.is_alive():
            # A renewal that is still in flight can't bring the released lock back, because it sets
            # the key only if the key still holds our token.
            renewer.join()
    if not was_held:
        raise LockLostError(f"the lock {name!r} was lost before the work under it had ended")


def _acquire(execute: Execute, name: str, ttl_ms: int, wait_s: float) -> Lock:
    give_up_ms = steady_ms() + wait_s * 1000
    pause_s = POLL_INTERVAL_S_MIN
    while not (lock := Lock(execute, name, ttl_ms))._try_acquire():
        # Poll with EXISTS, which is cheaper than SET NX because it does not go through the Raft
        # log.
        while steady_ms() < give_up_ms and execute("EXISTS", name):
            time.sleep(pause_s)
            pause_s = min(POLL_GROWTH * pause_s, POLL_INTERVAL_S)
        if steady_ms() >= give_up_ms:
            raise LockTimeoutError(f"others held the lock {name!r} for {wait_s:g} s")
    return lock
