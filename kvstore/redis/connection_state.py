"""The state that requests have given a connection, which a failover restores on the next node.

It follows the replies that were read, so it is the state before the first unanswered request.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from kvstore.redis.commands import STATEFUL, Request, pack, unpack

_CLIENT_SETTINGS: Final = (b"SETNAME", b"SETINFO", b"NO-EVICT", b"NO-TOUCH")
# Replayed in place of a request that MULTI refused: the next node might accept the original.
_ABORTS_TRANSACTION: Final[Request] = (b"GET", pack(b"GET"))


class Watch(NamedTuple):
    """One WATCH request."""

    database: int
    request: bytes
    reply: Any  # "OK token": equal on every node while the keys are unchanged


class ConnectionState:
    """Login, database, watched keys and an open transaction."""

    def __init__(self, database: int) -> None:
        self.database = database
        self.settings: dict[tuple[object, ...], bytes] = {}  # requests, in the order to replay
        self.was_reset = False
        self.watches: list[Watch] = []
        self.watch_failed = False  # a failover has found a watched key changed
        self.transaction: list[Request] = []  # MULTI and the queued requests
        self.is_tracking = False  # CLIENT TRACKING ON

    @property
    def logins(self) -> list[bytes]:
        """The requests that give another connection the same user."""
        return [data for key, data in self.settings.items() if key[0] in (b"AUTH", b"HELLO")]

    def record(self, request: Request, reply: Any) -> Any:
        """Note what an answered request has changed. Returns the reply for the caller."""
        name, has_failed = request[0], isinstance(reply, Exception)
        if self.transaction and name != b"RESET":
            self._record_in_transaction(request, reply)
        elif name == b"WATCH" and not has_failed:
            self.watches.append(Watch(self.database, request[1], reply))
            return reply[:2]
        elif not has_failed:
            self._apply(request)
        return reply

    def _record_in_transaction(self, request: Request, reply: Any) -> None:
        if request[0] in (b"EXEC", b"DISCARD"):
            queued, self.transaction = self.transaction[1:], []
            self._unwatch()
            if isinstance(reply, list):
                for each, result in zip(queued, reply, strict=False):
                    if each[0] in STATEFUL and not isinstance(result, Exception):
                        self._apply(each)
        elif not isinstance(reply, Exception):
            self.transaction.append(request)
        elif request[0] not in (b"MULTI", b"WATCH"):  # their errors leave the transaction valid
            self.transaction.append(_ABORTS_TRANSACTION)

    def _apply(self, request: Request) -> None:
        name, data = request
        match name:
            case b"MULTI":
                self.transaction = [request]
            case b"UNWATCH":
                self._unwatch()
            case b"SELECT":
                self.database = int(unpack(data)[1])
            case b"RESET":
                self._unwatch()
                self.settings, self.transaction = {(name,): data}, []
                self.database, self.was_reset, self.is_tracking = 0, True, False
            case b"AUTH" | b"READONLY" | b"READWRITE":
                self._set((name,), data)
            case b"HELLO":
                self._set((name, len(unpack(data))), data)  # a shorter one keeps the login
            case b"CLIENT":
                self._apply_client([argument.upper() for argument in unpack(data)], data)

    def _apply_client(self, arguments: list[bytes], data: bytes) -> None:
        if arguments[1] in _CLIENT_SETTINGS:
            self._set(tuple(arguments[:-1]), data)
        elif arguments[1] == b"TRACKING":
            self.is_tracking = arguments[2] == b"ON"

    def _set(self, key: tuple[object, ...], data: bytes) -> None:
        self.settings.pop(key, None)
        self.settings[key] = data

    def _unwatch(self) -> None:
        self.watches, self.watch_failed = [], False
