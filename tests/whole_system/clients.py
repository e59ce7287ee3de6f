"""The ways in which an application reaches the cluster, and redis-py clients that take them."""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, StrEnum
from random import Random
from typing import NamedTuple

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry
from redis.sentinel import Sentinel

import kvstore.redis
from kvstore import KVStoreClient
from kvstore.client.login import Login
from kvstore.redis.errors import NoNodeError, OutcomeUnknownError, ReplyLostError
from tests.whole_system.cluster import PROXY_ADDRESS, Node
from tests.whole_system.connections import Connection
from tests.whole_system.history import history
from tests.whole_system.site import Site
from tests.whole_system.trouble import Severity

# The longest that a request may wait while one machine has failed: twice the longest election
# timeout, and a margin for slow processors.
FAILOVER_S_MAX = 20.0
SHORT_TIMEOUT_S = 3.0


class Route(StrEnum):
    NODE = "at a node"
    SENTINEL = "by Sentinel"
    PROXY = "through kv-proxy"
    LIBRARY = "with kvstore.redis"

    @property
    def hides_failures(self) -> bool:
        return self in (Route.PROXY, Route.LIBRARY)


class Outcome(Enum):
    DONE, REFUSED, UNKNOWN = range(3)


class Answer(NamedTuple):
    outcome: Outcome
    value: object  # the reply, or the exception

    @property
    def is_done(self) -> bool:
        return self.outcome is Outcome.DONE


class Client:
    """One application's connection, with its settings. After an error it connects again, at any node."""

    def __init__(
        self, site: Site, rng: Random, route: Route, timeout_s: float | None = None
    ) -> None:
        self.site, self.route, self.timeout_s, self._rng = site, route, timeout_s, rng
        self.protocol, self.has_keepalive = rng.choice((2, 3)), rng.random() < 0.3
        self.node: Node | None = None  # for Route.NODE
        self._redis: redis.Redis | None = None
        self._nodes: list[Node] = []  # those that it could use when it opened that
        self._login = site.users.login
        self.has_called = False
        self.heard_s = 0.0  # when a listener has last got what was due to it
        self._worked_s = history.now_s  # when the last call began that has succeeded

    def __str__(self) -> str:
        text = f"at {self.node}" if self.node else str(self.route)
        if self.route is Route.PROXY and self.site.setup.is_balanced:
            text += " and a balancer"
        return f"{text} (timeout {self.timeout_s:g} s)" if self.timeout_s else text

    @property
    def is_impatient(self) -> bool:
        return self.timeout_s is not None and self.timeout_s <= SHORT_TIMEOUT_S

    @property
    def has_old_login(self) -> bool:
        """Whether the operator has changed the password since it connected. A move then closes it."""
        return self._login != self.site.users.login

    def copy_settings(self) -> Client:
        """A client like this one that has never been used."""
        fresh = Client(self.site, self._rng, self.route, self.timeout_s)
        fresh.protocol = self.protocol
        return fresh

    def _pick_address(self) -> tuple[str, int]:
        if self.route is Route.PROXY:
            return PROXY_ADDRESS
        self.node = self._rng.choice(self._list_own(self.site.cluster.data_nodes))
        return self.node.address

    def _list_own(self, nodes: list[Node]) -> list[Node]:
        """Those to which it may connect. Only our own clients can tell a node of another cluster."""
        return [node for node in nodes if self.route.hides_failures or not node.has_stranger]

    def connect_bare(self) -> Connection:
        """A connection without redis-py, at a node or through the proxy. Raises OSError."""
        self._login = self.site.users.login
        connection = Connection(self._pick_address(), self._login, self.timeout_s or 30)
        connection.sock.settimeout(self.timeout_s)
        return connection

    def open_redis(self) -> redis.Redis:
        """A new redis-py client, which gives replies as they came and repeats nothing."""
        login = self._login = self.site.users.login
        addresses = [node.address for node in self._list_own(self.site.cluster.nodes)]
        options = {
            "username": login.password and login.user,
            "password": login.password,
            "protocol": self.protocol,
            "socket_timeout": self.timeout_s,
            "socket_keepalive": self.has_keepalive,
            "retry": Retry(NoBackoff(), 0),
        }
        if self.route is Route.LIBRARY:
            nodes = ",".join(
                "{}:{}".format(*each) for each in self._rng.sample(addresses, len(addresses))
            )
            client = kvstore.redis.Redis.from_url(
                f"redis://{nodes}/0", discover=self._rng.random() < 0.3, **options
            )
        elif self.route is Route.SENTINEL:
            own = {"socket_timeout": 1, "retry": Retry(NoBackoff(), 0), "protocol": 2}
            client = Sentinel(addresses, sentinel_kwargs=own).master_for("mymaster", **options)
        else:
            client = redis.Redis(*self._pick_address(), **options)
        client.response_callbacks.clear()
        return client

    def open_own_client(self) -> KVStoreClient:
        user, password = self.site.users.login
        login = Login(user=user, password=password) if password else Login()
        return KVStoreClient(self.site.cluster.endpoints.split(","), login=login, timeout_s=30)

    @property
    def redis(self) -> redis.Redis:
        nodes = self._list_own(self.site.cluster.nodes)
        if self._redis is None or self.has_old_login or nodes != self._nodes:
            self._redis, self._nodes = self.open_redis(), nodes
        return self._redis

    def call(self, *args: object, may_block: bool = False) -> Answer:
        return self.pipeline([args], may_block=may_block)[0]

    def pipeline(
        self, commands: Sequence[Sequence], *, is_transaction: bool = False, may_block: bool = False
    ) -> list[Answer]:
        """Send the commands at once. An error or a delay that no fault excuses is a failure."""
        began_s, self.has_called = history.now_s, True
        try:
            if len(commands) == 1 and not is_transaction:
                replies = [self.redis.execute_command(*commands[0])]
            else:
                pipeline = self.redis.pipeline(transaction=is_transaction)
                for args in commands:
                    pipeline.execute_command(*args)
                replies = pipeline.execute(raise_on_error=False)
        except redis.RedisError as error:
            replies = [error] * len(commands)
        is_whole = len(commands) == 1 or is_transaction
        answers = [Answer(_outcome_of(reply, is_whole=is_whole), reply) for reply in replies]
        errors = [answer.value for answer in answers if not answer.is_done]
        if errors:
            self._on_error(commands[0][0], errors[0], began_s)
        else:
            self._worked_s, took_s = began_s, history.now_s - began_s
            if took_s > FAILOVER_S_MAX and not may_block and not self.is_excused(began_s):
                self.report("availability", f"{commands[0][0]} {self} took {took_s:.0f} s", began_s)
        return answers

    def _on_error(self, command: str, error: Exception, began_s: float) -> None:
        text = f"{command} {self} raised {type(error).__name__}: {error}"
        history.note(text, 1)
        is_own_timeout = self.is_impatient and isinstance(error, redis.TimeoutError)
        is_redirect = self.site.setup.has("--secondaries") and not self.route.hides_failures
        # A plain connection finds out only at its next use that its node has closed it.
        if not (is_own_timeout or is_redirect or self.is_excused(min(began_s, self._worked_s))):
            self.report("availability", text, began_s)
        if self.route is Route.NODE:
            self._redis.close()
            self._redis = None

    def report(self, check: str, text: str, since_s: float) -> None:
        """Record a failure of this client, with the faults that there have been since then."""
        history.fail(check, f"{text} (during: {self.site.trouble.name_faults(since_s)})")

    def is_excused(self, since_s: float) -> bool:
        """Whether there has been a fault since then that this client's route need not hide."""
        hidden = Severity.FAILURE if self.route.hides_failures else Severity.NONE
        return self.has_old_login or self.site.trouble.worst(since_s) > hidden


def _outcome_of(reply: object, *, is_whole: bool) -> Outcome:
    """What a reply or an exception says. One for a whole pipeline may come after some of its writes."""
    if not isinstance(reply, Exception):
        return Outcome.DONE
    if isinstance(reply, OutcomeUnknownError | ReplyLostError) or str(reply).startswith("UNKNOWN"):
        return Outcome.UNKNOWN
    if isinstance(reply, redis.ResponseError):
        return Outcome.UNKNOWN if "caused error: UNKNOWN" in str(reply) else Outcome.REFUSED
    is_definite = isinstance(reply, NoNodeError) or (
        is_whole and isinstance(reply, redis.BusyLoadingError)
    )
    return Outcome.REFUSED if is_definite else Outcome.UNKNOWN
