"""The scripts that EVALSHA can run.

Applications load their scripts once at startup and expect them on every node. So SCRIPT LOAD puts a
script in the replicated state. A script from EVAL is cached only on the primary and the receiving
node, because single-use scripts would grow the state without bound.
"""

import hashlib
import threading
from collections import OrderedDict
from typing import Final

from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.store.state.system_keys import SCRIPT, SCRIPTS_FLUSHED

# These limits apply separately to the scripts from SCRIPT LOAD and to those from EVAL. Beyond them,
# the oldest scripts are evicted.
SCRIPTS_MAX: Final = 10_000
SCRIPTS_BYTES_MAX: Final = 64 * 1024 * 1024


def sha_of(code: bytes) -> bytes:
    """Return a script's SHA-1 in hex."""
    return hashlib.sha1(code, usedforsecurity=False).hexdigest().encode()


def encode_script(code: bytes) -> bytes:
    """Prefix a script with a newline, because storing an empty value would delete the key."""
    return b"\n" + code


class ScriptCache:
    """Looks up loaded scripts in the store, and keeps a local LRU cache of EVAL scripts."""

    def __init__(self, machine: StoreMachine) -> None:
        self._machine = machine
        self._lock = threading.Lock()  # guards the fields below
        self._codes: OrderedDict[bytes, bytes] = OrderedDict()  # the local cache, by SHA-1
        self._size_bytes = 0
        self._bytes_max = SCRIPTS_BYTES_MAX
        # The number of scripts added so far. It serves as a clock for the LRU cache: ``_used_at``
        # records for each script what this count was when the script was last used.
        self.added_count = 0
        self._used_at: dict[bytes, int] = {}
        # When the most recently evicted script was last used, on the clock ``added_count``. If a
        # connection began later than that, none of the scripts that it has used was evicted.
        self.evicted_used_at = -1
        self._last_flush: bytes | None = None  # identifies the last SCRIPT FLUSH applied here
        self._flushes_count = 0

    @property
    def local_bytes(self) -> int:
        """The size of the scripts in the local cache."""
        return self._size_bytes

    def set_memory_limit(self, bytes_max: int) -> None:
        """Limit the local cache further. The next script that is added evicts any excess."""
        self._bytes_max = min(bytes_max, SCRIPTS_BYTES_MAX)

    def add_local(self, code: bytes) -> bytes:
        """Add a script to the local cache. Returns its SHA-1."""
        sha = sha_of(code)
        with self._lock:
            self._apply_cluster_flush()
            if sha not in self._codes:
                self._codes[sha] = code
                self._used_at[sha] = self.added_count = self.added_count + 1
                self._size_bytes += len(code)
                # The new script stays even if it is over the limit, because EVALSHA may follow.
                bytes_max = max(self._bytes_max, len(code))
                while len(self._codes) > SCRIPTS_MAX or self._size_bytes > bytes_max:
                    evicted, evicted_code = self._codes.popitem(last=False)
                    self._size_bytes -= len(evicted_code)
                    self.evicted_used_at = self._used_at.pop(evicted)
        return sha

    def get_local(self, sha: bytes) -> bytes | None:
        """Return a script from the local cache, or None."""
        with self._lock:
            self._apply_cluster_flush()
            if sha in self._codes:
                self._codes.move_to_end(sha)
                self._used_at[sha] = self.added_count
            return self._codes.get(sha)

    def get_replicated(self, sha: bytes) -> bytes | None:
        """Return a script that SCRIPT LOAD has replicated, or None."""
        text = self._machine.store.system_value(SCRIPT + sha)
        return None if text is None else text[len(encode_script(b"")) :]

    def get(self, sha: bytes) -> bytes | None:
        code = self.get_replicated(sha)
        return self.get_local(sha) if code is None else code

    def usage(self) -> tuple[int, int]:
        """Return the number of scripts and their total size."""
        loaded = self._machine.store.scripts.copy()
        with self._lock:
            own = [self._codes[sha] for sha in self._codes.keys() - loaded.keys()]
        texts_bytes = sum(loaded.values()) - len(loaded) * len(encode_script(b""))
        return len(loaded) + len(own), texts_bytes + sum(map(len, own))

    @property
    def flushes_count(self) -> int:
        """The number of SCRIPT FLUSHes so far. When it grows, the worker must drop its scripts."""
        with self._lock:
            self._apply_cluster_flush()
            return self._flushes_count

    def _apply_cluster_flush(self) -> None:
        flush = self._machine.store.system_value(SCRIPTS_FLUSHED)
        if flush != self._last_flush:
            self._last_flush = flush
            self._clear()

    def _clear(self) -> None:
        self._codes.clear()
        self._used_at.clear()
        self._size_bytes = 0
        self._flushes_count += 1
