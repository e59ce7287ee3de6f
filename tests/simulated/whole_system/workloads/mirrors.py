"""Clients that keep a copy of a counter: watchers, stream readers, replicas and client-side caches."""

import math
import time
from contextlib import suppress
from functools import partial

from kvstore.errors import ChangesGoneError, KVError
from tests.simulated.whole_system.clients import Client, Route
from tests.simulated.whole_system.cluster import poll_until
from tests.simulated.whole_system.connections import Connection, Error, encode, require
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.limits import (
    Harm,
)
from tests.simulated.whole_system.setups import Setup
from tests.simulated.whole_system.workloads.base import BARE_ROUTES, SILENCE_S_MAX, Workload
from tests.simulated.whole_system.workloads.subscribers import check_close

STALE_S_MAX = 5.0  # How long a cached value may be stale without a fault.
# The bound from docs/COMMANDS.md, plus the second between two checks of a cache.
STALE_IN_A_FAILURE_S_MAX = 16.0 + 1.0

STALL_S = 60.0  # A node closes a connection that reads none of its output for this long.


class Mirrors(Workload):
    """One client increments a counter. In the end, all listeners must have its last value."""

    listener = ""
    close_harm = Harm.CLOSED_FEED  # The harm that excuses a listener's closed connection.
    can_be_idle = False  # Whether the setting ``timeout`` may close a listener.

    def start(self) -> None:
        self.values: dict[Client, int] = {}
        self.written_s: dict[int, float] = {}  # When the write of each value was acknowledged.
        self.call(*self.increment())
        self.spawn(self._write)
        self.start_listeners()

    def start_listeners(self) -> None:
        raise NotImplementedError

    def increment(self) -> tuple:
        return "INCR", self.name

    def add_listener(self, listen, routes=BARE_ROUTES) -> None:
        self.values[self.spawn(listen, routes, listens=True)] = 0

    def _write(self, client: Client) -> None:
        while self.think():
            if (answer := client.call(*self.increment())).is_done:
                self.written_s[answer.value] = history.now_s

    def take_next_value(self, client: Client, value: int) -> None:
        """Record a listener's next value, and check that it has skipped none."""
        if self.values[client] not in (0, value - 1):
            history.fail(
                "order", f"{self.listener} {client} got {value} after {self.values[client]}"
            )
        self.values[client], client.heard_s = value, history.now_s

    def keep_listening(self, listen, client: Client, mode: str = "") -> None:
        """Run ``listen``, which yields after each message, and reconnect after each error.

        After a reply, it yields the time of the request. A proxy that must close a connection first
        answers its request, so a fault since then explains the close.
        """
        while True:
            since_s, backlog_ends_s, opened_s = None, 0.0, history.now_s
            try:
                with client.connect_bare() as connection:
                    for asked_s in listen(client, connection):
                        # After such a long silence, the node may have closed the connection, and
                        # this may be old buffered data.
                        if not backlog_ends_s and history.now_s > (since_s or math.inf) + STALL_S:
                            backlog_ends_s = history.now_s + 1
                        if history.now_s > backlog_ends_s:
                            since_s, backlog_ends_s = asked_s or history.now_s, 0.0
            except OSError as error:
                is_idle = self.can_be_idle and client.may_have_been_idle(opened_s, history.now_s)
                if since_s is not None and not is_idle:
                    check_close(
                        client,
                        f"{self.listener} {mode}".strip(),
                        error,
                        since_s - 1,
                        self.close_harm,
                    )
                time.sleep(0.5)

    def check(self) -> None:
        last = self.call(*self.increment())
        values = self.values.items()
        poll_until(lambda: all(v >= last or self.may_be_deaf(c) for c, v in values), SILENCE_S_MAX)
        for client, value in self.values.items():
            if value != last:
                self.report_silence(self.listener, client, f"it has {value} in place of {last}")


class Watchers(Mirrors):
    """``FOLLOW`` must deliver each change once and in order, even after a reconnect with ``SINCE``."""

    chance, listener = 0.3, "a watcher"

    def start_listeners(self) -> None:
        self._revisions: dict[Client, int] = {}
        for _ in range(2):
            self.add_listener(partial(self.keep_listening, self._follow))
        self.add_listener(self._watch, [Route.LIBRARY])

    def _follow(self, client: Client, connection: Connection):
        connection.send("FOLLOW", self.name, "SINCE", self._revisions.get(client, 0))
        while not isinstance(message := connection.read(), Error):
            if message[0] == b"changes":
                for value in message[5::4]:
                    self.take_next_value(client, int(value))
                self._revisions[client] = message[1] or self._revisions.get(client, 0)
            yield
        if message.code != "GONE":
            raise ConnectionError(message)
        # GONE tells the watcher that changes were dropped, so it starts over.
        self._revisions[client] = self.values[client] = 0

    def _watch(self, client: Client) -> None:
        while True:
            self.values[client] = 0
            try:
                with client.open_own_client() as kv:
                    for change in kv.watch(self.name, since=0):
                        self.take_next_value(client, change.value)
            except KVError as error:
                history.note(f"KVStoreClient.watch raised {error!r}", 1)
                is_told_to_reread = isinstance(error, ChangesGoneError) and client.may_suffer(
                    Harm.CLOSED_FEED, client.heard_s
                )
                if not (is_told_to_reread or client.may_get_error(error, history.now_s - 15)):
                    history.fail("availability", f"KVStoreClient.watch raised {error!r}")
                time.sleep(0.5)


class StreamReaders(Mirrors):
    """A blocked ``XREAD`` must get each entry in order."""

    chance, listener = 0.2, "a reader of a stream"

    def increment(self) -> tuple:
        script = """local id = redis.call('XLEN', KEYS[1]) + 1
        redis.call('XADD', KEYS[1], id, 'field', id) return id"""
        return "EVAL", script, 1, self.name

    def start_listeners(self) -> None:
        for _ in range(2):
            self.add_listener(self._read, (*BARE_ROUTES, Route.LIBRARY))

    def _read(self, client: Client) -> None:
        while True:
            args = "XREAD", "BLOCK", 0, "STREAMS", self.name, self.values[client]
            if not (answer := client.call(*args, may_block=True)).is_done:
                time.sleep(0.5)
                continue
            ((_, entries),) = answer.value.items() if client.protocol == 3 else answer.value
            for _, (_, value) in entries:
                self.take_next_value(client, int(value))


class Replicas(Mirrors):
    """A Redis replica must get each write once and in order, and resumes by its offset at any node."""

    chance, listener = 0.2, "a Redis replica"

    @classmethod
    def fits(cls, setup: Setup) -> bool:
        return not setup.has_small_disk  # A full sync needs 64 MiB of free disk space.

    def increment(self) -> tuple:
        script = "local value = redis.call('INCR', KEYS[1]) redis.call('SET', KEYS[2], value) return value"
        return "EVAL", script, 2, self.name, f"{self.name}:copy"

    def start_listeners(self) -> None:
        self._stream_id, self._offset = "?", -2
        self.add_listener(partial(self.keep_listening, self._replicate), [Route.NODE])

    def check(self) -> None:
        """Increment until the replica has seen a value, since it does not parse the RDB file."""
        poll_until(lambda: self.call(*self.increment()) and all(self.values.values()), 30, 1)
        super().check()

    def _replicate(self, client: Client, connection: Connection):
        # Introduce the replica as a Redis 8, which is served even if hash fields have an expiry.
        capabilities = "REPLCONF", "capa", "psync2", "capa", "rdb-channel-repl"
        connection.pipeline([("REPLCONF", "listening-port", 6379), capabilities])
        kind, *position = require(
            connection.call("PSYNC", self._stream_id, self._offset + 1)
        ).split()
        if kind == "FULLRESYNC":
            self._stream_id, self._offset, self.values[client] = "?", -2, 0
            assert connection.read_file().startswith(b"REDIS")
            self._stream_id, self._offset = position[0], int(position[1])
        while True:
            command = require(connection.read())
            self._offset += len(encode(command))
            connection.send("REPLCONF", "ACK", self._offset)
            if command[:2] == [b"SET", f"{self.name}:copy".encode()]:
                self.take_next_value(client, int(command[2]))
            yield


class Caches(Mirrors):
    """A cached value must be invalidated soon after it changes, or its connection must be closed."""

    chance, listener = 0.35, "a client-side cache"
    close_harm = Harm.CLOSED_SUBSCRIPTION
    can_be_idle = True

    def start_listeners(self) -> None:
        for _ in range(3):
            mode = self.rng.choice(
                ("", "REDIRECT", f"BCAST PREFIX {self.name}", "OPTIN", "NOLOOP", "REDIRECT")
            )
            self.add_listener(
                partial(self.keep_listening, partial(self._cache, mode.split()), mode=mode)
            )

    def _cache(self, mode: list[str], client: Client, connection: Connection):
        require(connection.call("HELLO", 3))
        reader = connection
        # Read on a second connection, which may be at another node than the first.
        if mode == ["REDIRECT"]:
            reader = Client(self.site, self.rng, client.machine, client.route, 30.0).connect_bare()
            require(reader.call("HELLO", 3))
            mode = ["REDIRECT", require(connection.call("CLIENT", "ID"))]
        with reader:
            require(reader.call("CLIENT", "TRACKING", "ON", *mode))
            while True:
                reads = [("CLIENT", "CACHING", "YES")] * (mode == ["OPTIN"]) + [("GET", self.name)]
                asked_s = history.now_s
                value = self.values[client] = int(require(reader.pipeline(reads)[-1]))
                client.heard_s = history.now_s
                yield asked_s
                self._await_invalidation(client, connection, reader, value)

    def _await_invalidation(
        self, client: Client, connection: Connection, reader: Connection, value: int
    ) -> None:
        """Wait for a push message, and fail if the cached value stays stale for too long."""
        cached_s = history.now_s
        connection.sock.settimeout(1)
        while True:
            with suppress(TimeoutError):
                connection.read()
                break
            changed_s = max(cached_s, self.written_s.get(value + 1, history.now_s))
            if history.now_s - changed_s > self._find_stale_s_max(client, changed_s - 1):
                text = f"a client-side cache {client} still has {value}"
                client.report("silence", text, changed_s - 1)
            # PING may block at a hung node, so it comes last: the loop then reads again before it
            # checks staleness.
            if reader is not connection:
                require(reader.call("PING"))
                if reader.pushes:
                    raise ConnectionError(reader.pushes[0][0].decode())
        connection.sock.settimeout(None)

    @staticmethod
    def _find_stale_s_max(client: Client, since_s: float) -> float:
        """Return how long a cached value may be stale, given the faults since ``since_s``."""
        if client.may_suffer(Harm.STALE_CACHE, since_s):
            return math.inf
        is_failure = client.may_suffer(Harm.LOST_INVALIDATION | Harm.HOLD, since_s)
        return STALE_IN_A_FAILURE_S_MAX if is_failure else STALE_S_MAX
