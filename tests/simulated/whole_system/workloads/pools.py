"""Applications whose threads share their library's pool of connections to the proxy.

A thread that finds no free connection opens one, with a full handshake. So the proxy gets many new
clients just when the cluster stalls.
"""

import threading
from collections import defaultdict
from dataclasses import dataclass
from functools import partial
from random import Random

from kvstore.node.client_state.client_socket import ClientSocket
from tests.simulated.whole_system.clients import Client, Outcome, Route
from tests.simulated.whole_system.cluster import PROXY_ADDRESS
from tests.simulated.whole_system.connections import Connection, Error, Login, require
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.setups import Setup
from tests.simulated.whole_system.workloads.base import Workload

_LIBRARY = ("CLIENT", "SETINFO", "LIB-NAME", "redis-py"), ("CLIENT", "SETINFO", "LIB-VER", "8.2.1")
_RIGHTS = "~*", "+select", "+get", "+rpush", "+acl|whoami", "+client|setinfo"


@dataclass
class _Write:
    """An element that a thread has appended to the list in its application's database."""

    database: int
    sent_s: float
    outcome: Outcome = Outcome.UNKNOWN
    position: int = 0  # The position in the list according to the reply, counted from 1.


@dataclass
class _Pooled:
    """A connection in a library's pool."""

    client: Client  # Decides which errors and delays this connection may see.
    login: Login
    connection: Connection | None = None
    used_s: float = 0.0  # When the last call began.


class Threads(Workload):
    """Each write must take effect once, and each request must run under its own login and database.

    Each application has its own database. Its pool closes surplus connections, so every stall opens
    new ones.
    """

    chance = 0.3
    DATABASES, THREAD_COUNT = range(3, 5), 10

    def start(self) -> None:
        self._writes: dict[bytes, _Write] = {}
        self._own_logins: dict[int, Login] = {}
        for database in self.DATABASES:
            # Every second application gets its own user, unless an ACL file would delete it.
            if database % 2 and "ACL file" not in self.site.setup.user_source:
                login = self._own_logins[database] = Login(f"{self.name}-{database}", "secret")
                require(self.call("ACL", "SETUSER", login.user, "on", ">secret", *_RIGHTS))
            self._call_in(database, "SET", f"{self.name}:database", database)
            self.spawn(partial(self._run_threads, database), [Route.PROXY])

    def _call_in(self, database: int, *args: object):
        with self.site.cluster.primary().connect() as connection:
            return require(connection.pipeline([("SELECT", database), args])[1])

    def _run_threads(self, database: int, client: Client) -> None:
        free: list[_Pooled] = []
        threads = [
            threading.Thread(target=self._run, args=(database, client, free), daemon=True)
            for _ in range(self.THREAD_COUNT)
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()

    def _run(self, database: int, client: Client, free: list[_Pooled]) -> None:
        rng = Random(self.rng.random())
        while self.await_request(database, rng):
            login = self._own_logins.get(database, self.site.users.login)
            pooled = free.pop() if free else _Pooled(client.copy_settings(), login)
            is_usable = self._use(pooled, database, rng) and not pooled.client.has_old_login
            if is_usable and len(free) < self.free_count_max(database):
                free.append(pooled)
            elif pooled.connection:
                pooled.connection.close()

    def await_request(self, database: int, rng: Random) -> bool:
        """Pause until a thread's next request. Return False once the workload has stopped."""
        return self.pause(rng.uniform(0, 2 if self.site.trouble.is_ongoing else 10))

    def free_count_max(self, database: int) -> int:
        """Return how many unused connections an application's pool keeps open."""
        return 2

    @staticmethod
    def _pick_handshake(pooled: _Pooled, database: int, rng: Random) -> list[tuple]:
        """Return a library's handshake: the login, then SELECT and SETINFO in either order."""
        login = [("AUTH", *pooled.login)] if pooled.login.password else []
        if pooled.client.protocol == 3:
            login = [("HELLO", 3, *(word for command in login for word in command))]
        select = "SELECT", database
        return [*login, *rng.choice(([*_LIBRARY, select], [select, *_LIBRARY]))]

    def _use(self, pooled: _Pooled, database: int, rng: Random) -> bool:
        """Send a request, after a handshake if the connection is new. Return False after an error."""
        client, began_s = pooled.client, history.now_s
        element = b"%d" % rng.getrandbits(60)
        request = rng.choice(
            (
                *[("RPUSH", self.name, element)] * 2,
                ("GET", f"{self.name}:database"),
                ("ACL", "WHOAMI"),
            )
        )
        try:
            handshake = []
            if pooled.connection is None:
                pooled.used_s = began_s
                pooled.connection = Connection(PROXY_ADDRESS, timeout_s=None)
                handshake = self._pick_handshake(pooled, database, rng)
                # Send the handshake command by command, as one pipeline, or with the request.
                for step in rng.choice(([[each] for each in handshake], [handshake], [])):
                    for reply in pooled.connection.pipeline(step):
                        require(reply)
                    handshake = []
            if request[0] == "RPUSH":
                self._writes[element] = _Write(database, began_s)
            *replies, reply = pooled.connection.pipeline([*handshake, request])
            for each in replies:
                require(each)
            self._take_reply(pooled, database, request, reply)
            require(reply)
        except OSError as error:
            client.check_error(f"a thread's {request[0]}", error, began_s, pooled.used_s)
            return False
        finally:
            client.count_call(began_s)
        client.check_wait(f"a thread's {request[0]}", began_s)
        client.record_reply(pooled.used_s, began_s)
        pooled.used_s = began_s
        return True

    def _take_reply(self, pooled: _Pooled, database: int, request: tuple, reply: object) -> None:
        """Record the outcome of a write, or check the reply to a read."""
        if isinstance(reply, Error):
            if request[0] == "RPUSH" and reply.code != "UNKNOWN":
                self._writes[request[2]].outcome = Outcome.REFUSED
            return
        if request[0] == "RPUSH" and isinstance(reply, int):
            write = self._writes[request[2]]
            write.outcome, write.position = Outcome.DONE, reply
            return
        # With stale reads, a secondary may not have the key yet.
        stale = [None] * self.site.setup.has("--replica-reads=stale")
        allowed = {"GET": [b"%d" % database, *stale], "ACL": [pooled.login.user.encode()]}
        if reply not in allowed.get(request[0], ()):
            history.fail(
                "order", f"{pooled.login} in database {database} got {reply!r} for {request}"
            )

    def check(self) -> None:
        places: dict[bytes, list[tuple[int, int]]] = defaultdict(list)
        for database in self.DATABASES:
            for position, element in enumerate(
                self._call_in(database, "LRANGE", self.name, 0, -1), 1
            ):
                places[element].append((database, position))
        for element, write in self._writes.items():
            found = places[element]
            text = f"a thread's {write} is at these databases and positions: {found}"
            if write.outcome is Outcome.DONE and (write.database, write.position) not in found:
                history.fail("durability", text, write.sent_s + 1)
            elif len(found) > (write.outcome is not Outcome.REFUSED):
                history.fail("at most once", text, write.sent_s + 1)


class Visitors(Threads):
    """Checks that the nodes' setting ``timeout`` never closes a new or a busy client.

    Most of the applications connect for each request, as PHP does. They connect just when a node
    closes the proxy's pooled connection as idle. The others keep their connection, and use it a
    little more often than ``timeout`` requires.
    """

    chance = 0.2
    DATABASES, THREAD_COUNT = range(5, 15), 1
    BUSY_DATABASES = range(12, 15)

    @classmethod
    def fits(cls, setup: Setup) -> bool:
        # Slow processors may have the workload ``Crowd``, which would then reconnect constantly.
        return not setup.has_slow_processors

    def start(self) -> None:
        # Each waiting client blocks on a plain lock. An ``Event`` would stay locked if a node were
        # killed while setting it.
        self._waiting: list[threading.Lock] = []
        record_idle_close = ClientSocket.record_idle_close

        def wake_visitors(socket: ClientSocket) -> None:
            record_idle_close(socket)
            while self._waiting:
                self._waiting.pop().release()

        ClientSocket.record_idle_close = wake_visitors
        self.site.set_idle_timeout(self.rng.randint(1, 3))
        super().start()

    def await_request(self, database: int, rng: Random) -> bool:
        timeout_s = self.site.idle_timeout_s
        if database in self.BUSY_DATABASES:
            return self.pause(timeout_s * rng.uniform(0.2, 0.95))
        if not self.pause(timeout_s - 0.1):
            return False
        # Wait until a node closes an idle connection. The race lasts one round trip, so a random
        # time would miss it.
        lock = threading.Lock()
        lock.acquire()
        self._waiting.append(lock)
        lock.acquire(timeout=1.5)  # A node looks for idle clients once a second.
        return self.pause(rng.uniform(0, 2 * self.site.setup.delay_s))

    def free_count_max(self, database: int) -> int:
        return 1 if database in self.BUSY_DATABASES else 0
