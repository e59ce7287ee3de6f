"""Simulated redis-py clients, and the routes by which they reach the cluster."""

import math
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
from tests.simulated.whole_system.cluster import PROXY_ADDRESS, Node
from tests.simulated.whole_system.connections import Address, Connection
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.kernel.scheduler import Machine
from tests.simulated.whole_system.limits import (
    Harm,
    Limit,
)
from tests.simulated.whole_system.site import Site
from tests.simulated.whole_system.trouble import Excuse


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
    value: object

    @property
    def is_done(self) -> bool:
        return self.outcome is Outcome.DONE


class _RecordingSentinel(Sentinel):
    """A Sentinel client that records each master address that it discovers."""

    def __init__(self, masters: list[Address], *args, **options) -> None:
        super().__init__(*args, **options)
        self._masters = masters

    def discover_master(self, service_name: str) -> Address:
        self._masters.append(super().discover_master(service_name))
        return self._masters[-1]


class Client:
    """One application's connection and its settings. After an error, it reconnects to any node."""

    def __init__(
        self, site: Site, rng: Random, machine: Machine, route: Route, timeout_s: float | None
    ) -> None:
        self.site, self.route, self.timeout_s, self._rng = site, route, timeout_s, rng
        self.protocol, self.has_keepalive = rng.choice((2, 3)), rng.random() < 0.3
        self.machine = machine
        self.node: Node | None = None  # Set only for Route.NODE.
        self._masters: list[Address] = []
        self._redis: redis.Redis | None = None
        self._nodes: list[Node] = []
        self._login = site.users.login
        self.has_called = False
        self.heard_s = 0.0  # When this client last received a message, a change or a job.
        self._used_s = history.now_s  # When the last call began.
        self._may_be_closing = False

    def __str__(self) -> str:
        text = f"at {self.node}" if self.node else str(self.route)
        if self.route is Route.PROXY and self.site.setup.is_balanced:
            text += " and a balancer"
        return f"{text} (timeout {self.timeout_s:g} s)" if self.timeout_s else text

    @property
    def has_old_login(self) -> bool:
        """Whether the password has changed since this client connected."""
        return self._login != self.site.users.login

    def copy_settings(self) -> Client:
        """Return a new, unconnected client with the same settings."""
        fresh = Client(self.site, self._rng, self.machine, self.route, self.timeout_s)
        fresh.protocol = self.protocol
        return fresh

    def is_at(self, node: Node) -> bool:
        """Return whether this client connects directly to the node.

        A Sentinel client that has not found a master yet counts as connected to every node.
        """
        if self.route is Route.SENTINEL:
            return node.address in self._masters or not self._masters
        return self.node is node

    def at_node(self, node: Node) -> Client:
        """Return a direct client of ``node``, to look up which errors such a client may see."""
        plain = Client(self.site, Random(0), self.machine, Route.NODE, self.timeout_s)
        plain.node, plain._login = node, self._login
        return plain

    def _pick_address(self) -> tuple[str, int]:
        if self.route is Route.PROXY:
            return PROXY_ADDRESS
        self.node = self._rng.choice(self._list_own(self.site.cluster.data_nodes))
        return self.node.address

    def _list_own(self, nodes: list[Node]) -> list[Node]:
        """Leave out nodes replaced by another cluster, unless this client can detect that."""
        return [node for node in nodes if self.route.hides_failures or not node.has_stranger]

    def connect_bare(self) -> Connection:
        """Open a connection without redis-py, to a node or to the proxy. Raises OSError."""
        self._login, self._may_be_closing = self.site.users.login, False
        connection = Connection(self._pick_address(), self._login, self.timeout_s or 30)
        connection.sock.settimeout(self.timeout_s)
        return connection

    def open_redis(self) -> redis.Redis:
        """Return a new redis-py client that neither converts replies nor retries."""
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
            own = {"retry": Retry(NoBackoff(), 0), "protocol": 2}
            own |= {"socket_timeout": 1, "socket_connect_timeout": 1}
            client = _RecordingSentinel(self._masters, addresses, sentinel_kwargs=own).master_for(
                "mymaster", **options
            )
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
        """Send the commands at once. An error or a delay fails the run unless a fault allows it."""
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
        answers = [Answer(outcome_of(reply, is_whole=is_whole), reply) for reply in replies]
        errors = [answer.value for answer in answers if not answer.is_done]
        self.count_call(began_s)
        for error in {str(each): each for each in errors}.values():
            self.check_error(commands[0][0], error, began_s, self._used_s)
        if not may_block:
            self.check_wait(commands[0][0], began_s)
        self.record_reply(began_s if errors else self._used_s, began_s)
        self._used_s = began_s
        if not errors:
            del self._masters[:-1]
        elif self.route is Route.NODE:
            self._redis.close()
            self._redis = None
        return answers

    # ---- Which errors and delays the faults allow ----

    def list_excuses(self, since_s: float, until_s: float = math.inf) -> list[Excuse]:
        excuses = self.site.trouble.list_excuses(since_s, until_s)
        if self.has_old_login:
            excuses.append(Excuse(Limit.OLD_PASSWORD, harms=Harm.ERROR | Harm.CLOSE))
        return [each for each in excuses if each.reaches(self)]

    def may_suffer(self, harms: Harm, since_s: float, until_s: float = math.inf) -> bool:
        return any(each.harms & harms for each in self.list_excuses(since_s, until_s))

    def may_get_error(self, error: object, since_s: float) -> bool:
        text = f"{type(error).__name__}: {error}"
        return any(each.allows_error(text) for each in self.list_excuses(since_s))

    def find_deadline_s(self, began_s: float) -> float:
        """Return the time by which a request must be answered, given the faults it has met."""
        excuses = self.list_excuses(began_s)
        held_until_s = [each.ended_s for each in excuses if Harm.HOLD in each.harms]
        by_length = sorted(excuses, key=lambda each: each.wait_s)
        waits_s = {(each.incident, each.limit): each.wait_s for each in by_length}
        return max([began_s, *held_until_s]) + self.site.setup.request_s_max + sum(waits_s.values())

    def record_reply(self, used_s: float, began_s: float) -> None:
        """Note whether the node may have closed this connection as idle just as the last request
        arrived.

        ``used_s`` is the connection's last use before that request. The node still answers such a
        request, so the client notices the close only at its next one.
        """
        self._may_be_closing = used_s < began_s and self._has_met_timeout(used_s, began_s)

    def may_have_been_idle(self, used_s: float, began_s: float) -> bool:
        """Return whether the setting ``timeout`` may have closed a connection before a request
        reached it.

        ``used_s`` is the connection's last use before that request, or ``began_s`` if it is new. A
        new connection can be idle only if a bad network holds up its handshake for that long.
        """
        return self._may_be_closing or self._has_met_timeout(used_s, began_s)

    def _has_met_timeout(self, used_s: float, began_s: float) -> bool:
        timeout_s = self.site.idle_timeout_s
        if not 0 < timeout_s < history.now_s - used_s:
            return False
        if any(each.limit is Limit.IDLE for each in self.list_excuses(used_s)):
            return True
        return used_s < began_s and timeout_s < self.find_deadline_s(began_s) - used_s

    def count_call(self, began_s: float) -> None:
        """Count a call by whether a fault allowed it to fail, to wait, or neither."""
        if self.may_suffer(Harm.ERROR, began_s):
            history.call_counts["excused"] += 1
        else:
            history.call_counts["held" if self.may_suffer(Harm.HOLD, began_s) else "strict"] += 1

    def check_wait(self, what: object, began_s: float) -> None:
        """Fail the run if a request has waited for longer than the injected faults allow."""
        if history.now_s > (deadline_s := self.find_deadline_s(began_s)):
            took_s, allowed_s = history.now_s - began_s, deadline_s - began_s
            text = f"{what} {self} has waited {took_s:.2f} s, and may wait {allowed_s:.2f} s"
            self.report("wait", text, began_s)

    def check_error(self, what: object, error: object, began_s: float, used_s: float) -> None:
        """Fail the run if no injected fault explains this error. A client timeout is judged as a
        long wait.

        A client notices a close only at its next request, so faults since its last use, ``used_s``,
        count too.
        """
        text = f"{what} {self} raised {type(error).__name__}: {error}"
        history.note(text, 1)
        is_close = isinstance(error, OSError | redis.ConnectionError | redis.TimeoutError)
        self.site.has_unanswered_call |= is_close and self.route is Route.PROXY
        is_refused_retry = self.site.has_unanswered_call and "looks like the retry" in text
        if is_refused_retry or self.may_get_error(error, used_s if is_close else began_s):
            return
        if isinstance(error, TimeoutError | redis.TimeoutError):
            self.check_wait(what, began_s)
        elif not (is_close and self.may_have_been_idle(max(used_s, self.heard_s), began_s)):
            self.report("availability", text, began_s)

    def report(self, check: str, text: str, since_s: float) -> None:
        """Fail the run, and name the faults that were active since ``since_s``."""
        limits = ", ".join(dict.fromkeys(each.limit.name for each in self.list_excuses(since_s)))
        faults = self.site.trouble.name_faults(since_s)
        history.fail(check, f"{text} (during: {faults}; limits: {limits or 'none'})")


def outcome_of(reply: object, *, is_whole: bool) -> Outcome:
    """Classify a reply or an exception as done, refused or unknown.

    ``is_whole`` is true for one command or a transaction. A pipeline may raise after some of its
    writes.
    """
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
