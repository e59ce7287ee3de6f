"""The state that requests have given a connection, which a failover restores on the next node.

The state is updated only when a reply is read. So it is always the state just before the first
unanswered request, which is where the next node has to continue.
"""

from typing import Any, Final, NamedTuple

from kvstore.failover.commands import STATEFUL, Request, pack, unpack
from kvstore.failover.tracking import Tracking

_LIBRARY_INFO: Final = (b"SETINFO", b"LIB-NAME"), (b"SETINFO", b"LIB-VER")
_CLIENT_SETTINGS: Final = ((b"SETNAME",), (b"NO-EVICT",), (b"NO-TOUCH",), *_LIBRARY_INFO)
_RESET: Final = pack(b"RESET")
# A command that every node refuses: GET without a key. When a MULTI is replayed after a failover,
# this stands in for any command that the old node refused. That ensures that EXEC still fails.
ABORTS_TRANSACTION: Final[Request] = (b"GET", pack(b"GET"))


class WatchToken(NamedTuple):
    """A node's reply to WATCH, which any other node can check (``kvstore/node/execution/request.py``)."""

    versions: str  # of the watched keys
    position: int | None  # in the cluster's list of created keys; None below level 12

    @classmethod
    def parse(cls, reply: str | bytes) -> WatchToken:
        """Split the reply ``OK [versions [position]]``."""
        text = reply if isinstance(reply, str) else reply.decode()
        versions, _, position = text.removeprefix("OK ").partition(" ")
        return cls(versions, int(position) if position else None)


class ConnectionState:
    """Login, database, watched keys and an open transaction."""

    def __init__(self, database: int) -> None:
        # The database that a new connection is in after its handshake.
        self.initial_database = database
        self.database = database
        self.logins: list[bytes] = []  # the last AUTH, if there was one
        # The requests that set the protocol, the client name and other options, in replay order.
        self._others: dict[tuple[bytes, ...], bytes] = {}
        self._was_reset = False
        # Maps (database, encoded WATCH command) to the first reply that the command got. That is a
        # ``WatchToken``, which shows after a failover whether the keys have changed.
        self.watches: dict[tuple[int, bytes], Any] = {}
        self.watch_failed = False  # a watched key was found changed during a failover
        self.transaction: list[Request] = []  # MULTI and the queued requests
        self.tracking = Tracking()
        self.is_readonly = False  # True after READONLY, until READWRITE or RESET

    @property
    def settings(self) -> list[bytes]:
        """The requests that give another connection the same user, protocol and options."""
        return self._list_settings(self._others)

    @property
    def shared_settings(self) -> tuple[bytes, ...]:
        """``settings`` without CLIENT SETINFO, which changes no reply to another command."""
        return (*self._list_settings(self._shared_others),)

    @property
    def library_settings(self) -> list[bytes]:
        """The CLIENT SETINFO requests among ``settings``."""
        return [self._others[key] for key in _LIBRARY_INFO if key in self._others]

    def _list_settings(self, others: dict[tuple[bytes, ...], bytes]) -> list[bytes]:
        return [_RESET] * self._was_reset + self.logins + [*others.values()]

    @property
    def _shared_others(self) -> dict[tuple[bytes, ...], bytes]:
        return {key: data for key, data in self._others.items() if key not in _LIBRARY_INFO}

    def copy_shared_settings(self) -> ConnectionState:
        """Return a copy with the database and ``shared_settings``, but no MULTI or WATCH."""
        copy = ConnectionState(self.initial_database)
        copy.database, copy.logins, copy._others = self.database, self.logins, self._shared_others
        copy._was_reset, copy.is_readonly = self._was_reset, self.is_readonly
        return copy

    @property
    def is_resp3(self) -> bool:
        hello = self._others.get((b"HELLO",))
        return hello is not None and unpack(hello)[1] == b"3"

    @property
    def label(self) -> str:
        """The client's name and its library's name, if it has set them, for log messages."""
        requests = (self._others.get(key) for key in ((b"SETNAME",), (b"SETINFO", b"LIB-NAME")))
        return " ".join(unpack(each)[-1].decode(errors="replace") for each in requests if each)

    def record(self, request: Request, reply: Any) -> Any:
        """Update the state after a command such as SELECT, WATCH or MULTI has been answered.

        Returns the reply to pass on to the application. The node answers WATCH with "OK" and a
        token, but the application gets only "OK".
        """
        name, has_failed = request[0], isinstance(reply, Exception)
        if self.transaction and name != b"RESET":
            self._record_in_transaction(request, reply)
        elif name == b"WATCH" and not has_failed:
            self.watches.setdefault((self.database, request[1]), reply)
            return reply[:2]
        elif not has_failed:
            self._apply(request)
        return reply

    def _record_in_transaction(self, request: Request, reply: Any) -> None:
        if request[0] == b"EXEC" or (request[0] == b"DISCARD" and not isinstance(reply, Exception)):
            queued, self.transaction = self.transaction[1:], []
            self._unwatch()
            if isinstance(reply, list):
                for each, result in zip(queued, reply, strict=False):
                    if each[0] in STATEFUL and not isinstance(result, Exception):
                        self._apply(each)
        elif self.transaction[-1] is ABORTS_TRANSACTION:
            return
        elif not isinstance(reply, Exception):
            self.transaction.append(request)
        # Any error inside a transaction makes EXEC fail, except one for a nested MULTI or WATCH.
        elif request[0] not in (b"MULTI", b"WATCH"):
            self.transaction.append(ABORTS_TRANSACTION)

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
                self.logins, self._others, self.transaction = [], {}, []
                self.database = self.initial_database = 0
                self._was_reset, self.is_readonly = True, False
                self.tracking.turn_off()
            case b"AUTH":
                self.logins = [data]
            case b"READONLY" | b"READWRITE":
                self._set((name,), data)
                self.is_readonly = name == b"READONLY"
            case b"HELLO":
                self._apply_hello(unpack(data))
            case b"CLIENT":
                self._apply_client([argument.upper() for argument in unpack(data)], data)

    def _apply_hello(self, arguments: list[bytes]) -> None:
        """Record a HELLO as separate requests for the login, the name and the protocol.

        A later AUTH can then replace just the login. Replaying the original HELLO after a failover
        would fail if its password has been revoked since.
        """
        hello, options = arguments[:2], iter(arguments[2:])
        for option in options:
            if option.upper() == b"AUTH":
                self.logins = [pack(b"AUTH", next(options), next(options))]
            else:
                self._set((b"SETNAME",), pack(*hello, option, next(options)))
        if len(hello) == 2:
            self._set((b"HELLO",), pack(*hello))

    def _apply_client(self, arguments: list[bytes], data: bytes) -> None:
        if (setting := tuple(arguments[1:-1])) in _CLIENT_SETTINGS:
            self._set(setting, data)
        elif arguments[1] == b"TRACKING":
            self.tracking.record(unpack(data)[2:])

    def _set(self, key: tuple[bytes, ...], data: bytes) -> None:
        self._others.pop(key, None)
        self._others[key] = data

    def _unwatch(self) -> None:
        self.watches, self.watch_failed = {}, False
