"""Remembers the scripts that a connection has sent, to load them on the new node after a failover.

Redis caches a script from EVAL for at least as long as the connection lasts, so ioredis sends each
script only once. In a KV Store cluster, only the node that received the script and the primary
cache it.

Rule 1: a script is recorded when it is sent, not when it is answered. If an EVAL is resent after a
failover, the new node may answer with the saved reply instead of running it. That node then has not
cached the script, although the EVAL has succeeded.

Rule 2: memory is bounded, for a connection and for the process. Beyond that, the least recently
used scripts are forgotten.
"""

import hashlib
from collections import OrderedDict
from collections.abc import Iterable
from typing import ClassVar, Final
from weakref import WeakValueDictionary

from kvstore.failover.commands import Request, first_argument, parse_request

CONNECTION_SCRIPTS_MAX: Final = 500  # as many as Redis 7.4 caches for all its clients
CONNECTION_SCRIPTS_BYTES_MAX: Final = 4 * 1024 * 1024
PROCESS_SCRIPTS_BYTES_MAX: Final = 32 * 1024 * 1024
_OVERHEAD_BYTES: Final = 400

_BY_SHA: Final = frozenset((b"EVALSHA", b"EVALSHA_RO"))
SCRIPTING: Final = _BY_SHA | {b"EVAL", b"EVAL_RO", b"SCRIPT"}


class _Script:
    """A script's text. Connections that have sent the same script share one instance."""

    __slots__ = ("__weakref__", "size_bytes", "text")
    by_sha: ClassVar[WeakValueDictionary[bytes, _Script]] = WeakValueDictionary()
    total_bytes: ClassVar[int] = 0

    def __init__(self, text: bytes) -> None:
        self.text, self.size_bytes = text, len(text) + _OVERHEAD_BYTES
        _Script.total_bytes += self.size_bytes

    def __del__(self) -> None:
        # ``size_bytes`` is unset if ``__init__`` was interrupted.
        type(self).total_bytes -= getattr(self, "size_bytes", 0)


class SentScripts:
    """One connection's scripts, by SHA-1."""

    __slots__ = ("_scripts", "_size_bytes", "has_forgotten", "is_incomplete")

    def __init__(self) -> None:
        self._scripts: OrderedDict[bytes, _Script] = OrderedDict()
        self._size_bytes = 0
        self.has_forgotten = False
        self.is_incomplete = False  # the current node may lack a script that was sent

    @property
    def is_empty(self) -> bool:
        """Whether the connection has sent no script since it began, or since SCRIPT FLUSH."""
        return not (self._scripts or self.has_forgotten)

    def texts(self) -> dict[bytes, bytes]:
        return {sha: script.text for sha, script in self._scripts.items()}

    def record(self, request: Request) -> None:
        """Remember the script in an EVAL or SCRIPT LOAD, so that it can be loaded after a failover.

        An EVALSHA only marks its script as recently used.
        """
        name, data = request
        if name in _BY_SHA:
            if self._scripts and (sha := first_argument(data)) in self._scripts:
                self._scripts.move_to_end(sha)
        elif name != b"SCRIPT":
            self._add(*parse_request(data, 0, 2)[0][1:])
        # Remember a SCRIPT LOAD too. It normally reaches every node, but not if it is inside MULTI.
        elif first_argument(data) == b"load":
            self._add(*parse_request(data, 0, 3)[0][2:])

    def on_success(self, script_request: Request, in_flight: Iterable[Request]) -> None:
        """After a successful SCRIPT FLUSH, forget all scripts.

        Scripts in the requests ``in_flight`` are kept, because the node gets those after the flush.
        """
        if first_argument(script_request[1]) == b"flush":
            self._scripts.clear()
            self._size_bytes, self.has_forgotten, self.is_incomplete = 0, False, False
            for request in in_flight:
                if request[0] in SCRIPTING:
                    self.record(request)

    def may_miss(self, requests: Iterable[Request]) -> bool:
        """Whether one of these requests is an EVALSHA whose script a failover may have lost."""
        return self.is_incomplete and any(
            name in _BY_SHA and first_argument(data) not in self._scripts for name, data in requests
        )

    def _add(self, text: bytes | None = None) -> None:
        if text is None:  # the request has no script argument, so the node will refuse it
            return
        scripts = self._scripts
        sha = hashlib.sha1(text, usedforsecurity=False).hexdigest().encode()
        if sha in scripts:
            scripts.move_to_end(sha)
            return
        if len(text) > CONNECTION_SCRIPTS_BYTES_MAX:
            self.has_forgotten = True
            return
        scripts[sha] = _Script.by_sha.get(sha) or _Script.by_sha.setdefault(sha, _Script(text))
        self._size_bytes += scripts[sha].size_bytes
        while scripts and (
            len(scripts) > CONNECTION_SCRIPTS_MAX
            or self._size_bytes > CONNECTION_SCRIPTS_BYTES_MAX
            or _Script.total_bytes > PROCESS_SCRIPTS_BYTES_MAX
        ):
            self._size_bytes -= scripts.popitem(last=False)[1].size_bytes
            self.has_forgotten = True
