"""Clients with different users and databases share a proxy, and disconnect at random moments."""

import time
from contextlib import suppress
from random import Random

from tests.simulated.whole_system.clients import Client, Route
from tests.simulated.whole_system.cluster import PROXY_ADDRESS
from tests.simulated.whole_system.connections import Connection, Error, Login, encode
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.workloads.base import Workload

DATABASES = 13, 14
_RIGHTS = "~tenants*", "+select", "+echo", "+get", "+set", "+multi", "+exec", "+acl|whoami"


class Tenants(Workload):
    """No reply may reach the wrong client, and no request may run under another login or database.

    An error only ends the connection, because the other workloads check availability.
    """

    def start(self) -> None:
        self._logins = [Login(f"tenant{number}", f"secret{number}") for number in (1, 2)]
        for login in self._logins:
            self.call("ACL", "SETUSER", login.user, "on", f">{login.password}", *_RIGHTS)
        self.pause_s = min(self.pause_s, 3.0)
        for _ in range(4):
            self.spawn(self._run, [Route.PROXY])

    def _run(self, client: Client) -> None:
        rng = Random(self.rng.random())
        while self.think() and self._logins:
            with suppress(OSError), Connection(PROXY_ADDRESS, timeout_s=40) as connection:
                self._visit(connection, rng)

    def _visit(self, connection: Connection, rng: Random) -> None:
        login, database = rng.choice(self._logins), rng.choice(DATABASES)
        for setting in ("AUTH", *login), ("SELECT", database):
            if isinstance(reply := connection.call(*setting), Error):
                # WRONGPASS means that an ACL import has deleted the user, so stop trying.
                self._logins = [] if reply.code == "WRONGPASS" else self._logins
                return
        for _ in range(rng.randint(1, 4)):
            commands, allowed = self._pick_requests(rng, login, database)
            if rng.random() < 0.15:
                connection.sock.sendall(b"".join(map(encode, commands)))
                time.sleep(rng.choice((0, 0.0005, 0.003)))
                return
            replies = connection.pipeline(commands)
            if any(isinstance(reply, Error) for reply in replies):
                return
            if any(reply not in each for reply, each in zip(replies, allowed, strict=True)):
                history.fail(
                    "order", f"{login} in database {database} got {replies} for {commands}"
                )
            if rng.random() < 0.5 and not self.think():
                return

    def _pick_requests(self, rng: Random, login: Login, database: int) -> tuple[list, list]:
        """Return a pipeline, and the replies that each of its requests may get."""
        text, place = b"%d" % rng.randrange(10**9), b"%d" % database
        echo, write = ("ECHO", text), ("SET", self.name, place)
        return rng.choice(
            (
                ([("ACL", "WHOAMI"), echo], [[login.user.encode()], [text]]),
                ([("GET", self.name), echo], [[None, place], [text]]),
                ([write, echo], [["OK"], [text]]),
                (
                    [("MULTI",), write, echo, ("EXEC",)],
                    [["OK"], ["QUEUED"], ["QUEUED"], [["OK", text]]],
                ),
            )
        )
