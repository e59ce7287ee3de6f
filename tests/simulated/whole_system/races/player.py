"""Sends one client's part of a round, and records its requests and their replies."""

import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace

import redis

from tests.simulated.whole_system.clients import Client, Outcome, Route, outcome_of
from tests.simulated.whole_system.cluster import Node
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.races.holds import Hold
from tests.simulated.whole_system.races.requests import (
    Action,
    Command,
    Failed,
    Request,
    encode,
)
from tests.simulated.whole_system.races.rounds import LAST_VERSION, Part

# The errors that follow from the data. Any other error is the work of a fault.
_DATA_ERRORS = "WRONGTYPE", "MISMATCH", "NOGROUP", "BUSYGROUP"
_DATA_ERRORS += "no such key", "requires the key to exist"


@dataclass
class Record:
    """What the clients have seen in one round."""

    requests: list[Request] = field(default_factory=list)
    # The route of each connection, and its node if it is a direct one.
    routes: dict[str, tuple[Route, Node | None]] = field(default_factory=dict)
    versions: dict[tuple[int, str], int] = field(default_factory=dict)  # The last of each key.
    # True if a fault has failed a SELECT, a MULTI, or a command inside a script or transaction. The
    # model can't follow that.
    is_garbled: bool = False


class Player:
    """A client with one connection, which it replaces after an error."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self._pool: redis.ConnectionPool | None = None
        self._connection: redis.Connection | None = None
        self._database = 0
        self._used_s = history.now_s
        client.protocol = 2

    def disconnect(self) -> None:
        if self._pool is not None:
            self._pool.disconnect()
        self._pool, self._connection, self._database = None, None, 0

    def play(self, part: Part, record: Record, begin_hold: Callable[[Hold, Client], None]) -> None:
        """Play a part to its end, or to its first error."""
        if not self.select(part.database):
            return
        name = chr(ord("A") + len(record.routes))
        record.routes[name] = self.client.route, self.client.node
        for batch in part.batches:
            time.sleep(batch.pause_s)
            if batch.hold:
                begin_hold(batch.hold, self.client)
            database, requests = part.database, []
            for action in batch.actions:
                action = _fill_in_versions(action, database, record)
                requests.append(Request(name, database, action, history.now_s))
                database = _database_after(action, database)
            if requests and not self._send(requests, record):
                self.disconnect()
                return

    def select(self, database: int) -> bool:
        """Connect if necessary, and select a database. Return False after an error."""
        if self.client.has_old_login:
            self.disconnect()
        if database == self._database:
            return True
        has_stranger = any(node.has_stranger for node in self.client.site.cluster.nodes)
        if self._connection is None and self.client.route is Route.LIBRARY and has_stranger:
            return False  # A new client stays with the first cluster that it reaches.
        began_s = history.now_s
        try:
            if self._connection is None:
                self._pool = self.client.open_redis().connection_pool
                self._connection = self._pool.get_connection()
            self._connection.send_command("SELECT", database)
            self._connection.read_response()
        except redis.RedisError as error:
            self._check_errors([error], began_s)
            self.disconnect()
            return False
        self._database = database
        return self._check_errors([], began_s)

    def _send(self, requests: list[Request], record: Record) -> bool:
        """Send requests in one pipeline, and record them. Return False after an error."""
        connection, errors = self._connection, []
        commands = [command for each in requests for command in encode(each.action)]
        record.requests += requests
        try:
            connection.send_packed_command(connection.pack_commands(commands))
            for request in requests:
                for command in encode(request.action):
                    reply = self._read()
                    if isinstance(reply, Exception):
                        errors.append(reply)
                        record.is_garbled |= command[0] in ("SELECT", "MULTI")
                errors += self._record_reply(request, reply, record)
        except redis.RedisError as error:
            errors.append(error)
        return self._check_errors(errors, requests[0].began_s)

    def _read(self) -> object:
        try:
            return _decode(self._connection.read_response())
        except redis.ResponseError as error:
            return _decode(error)

    @staticmethod
    def _record_reply(request: Request, reply: object, record: Record) -> list[Exception]:
        """Record a reply, unless its outcome is unknown. Return the errors of faults inside it."""
        if isinstance(reply, Exception):
            if outcome_of(reply, is_whole=True) is Outcome.REFUSED:
                record.requests[:] = [each for each in record.requests if each is not request]
            return []
        if errors := _list_inner_errors(reply):
            record.is_garbled = True
            return errors
        request.reply, request.ended_s = reply, history.now_s
        _note_versions(request.action, request.database, reply, record)
        return []

    def _check_errors(self, errors: list[Exception], began_s: float) -> bool:
        """Fail the run unless a fault explains the first error. Return whether there is none."""
        self.client.count_call(began_s)
        for error in errors[:1]:
            self.client.check_error("a racing request", error, began_s, self._used_s)
        self.client.record_reply(began_s if errors else self._used_s, began_s)
        self._used_s = began_s
        return not errors


def _decode(reply: object) -> object:
    if isinstance(reply, list):
        return [*map(_decode, reply)]
    if isinstance(reply, Exception):
        return next((Failed(code) for code in _DATA_ERRORS if code in str(reply)), reply)
    return reply.decode() if isinstance(reply, bytes) else reply


def _list_inner_errors(reply: object) -> list[Exception]:
    if isinstance(reply, list):
        return [error for each in reply for error in _list_inner_errors(each)]
    return [reply] if isinstance(reply, Exception) else []


def _database_after(action: Action, database: int) -> int:
    return action[1] if isinstance(action, Command) and action[0] == "SELECT" else database


def _fill_in_versions(action: Action, database: int, record: Record) -> Action:
    if isinstance(action, Command):
        if LAST_VERSION not in action:
            return action
        version = record.versions.get((database, action[1]), 0)
        return tuple(version if each == LAST_VERSION else each for each in action)
    parts = []
    for part in action.parts:
        parts.append(_fill_in_versions(part, database, record))
        database = _database_after(part, database)
    return replace(action, parts=tuple(parts))


def _note_versions(action: Action, database: int, reply: object, record: Record) -> None:
    if not isinstance(reply, list):
        return
    if not isinstance(action, Command):
        for part, its_reply in zip(action.parts, reply, strict=False):
            _note_versions(part, database, its_reply, record)
            database = _database_after(part, database)
    elif action[0] == "GETS":
        record.versions[database, action[1]] = reply[1]
