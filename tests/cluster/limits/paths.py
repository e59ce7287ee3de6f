"""The ways to send a row of the limits matrix, built on ``tests/cluster/request_paths/paths.py``."""

from collections.abc import Mapping, Sequence
from types import SimpleNamespace
from typing import Any, ClassVar, Final, Self

from kvstore.errors import KVError
from kvstore.protocol.replies import Reply
from kvstore.store.commands.registry import COMMANDS
from tests.cluster.limits.rows import Row, command_name, decoded
from tests.cluster.limits.servers import Request
from tests.cluster.request_paths.paths import BasicPath, Http, Once, Proxy
from tests.support.in_process.local_cluster import Client


def _has_flag(row: Row, flag: str) -> bool:
    return any(flag in COMMANDS[name].flags for name in row.command_names)


class Alone(BasicPath):
    """Sends a row's requests in one socket write, with no other requests around them."""

    changes_hash: ClassVar = False  # Whether even a refused request changes the state hash.
    connection_type: ClassVar = Client

    def __init__(self, server: Any, node: int = 0) -> None:
        """``node`` is an index into the server's nodes; 0 is the primary."""
        nodes = SimpleNamespace(
            address=lambda _: server.nodes[node].address if node else server.address,
            http_address=lambda _: ("127.0.0.1", server.http_ports[node]),
            proxy=lambda _: server.proxy(node),
        )
        super().__init__(nodes, "")

    @staticmethod
    def takes(row: Row) -> bool:
        """Return whether the row can be sent on this path."""
        return True

    def __enter__(self) -> Self:
        """Make sure that the server has accepted the connection."""
        assert not isinstance(self.exchange([["EXISTS", "other"]])[0], KVError)
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def exchange(self, requests: Sequence[Request]) -> list[Reply]:
        self.send(*requests)
        return [self.next_reply() for _ in requests]

    def confirm_pop(self) -> None:
        """Send another request, which tells the server that a popped element has arrived."""
        self.exchange([["PING"]])


class Pipelined(Alone):
    """Sends the requests in a pipeline, between two GETs."""

    def exchange(self, requests: Sequence[Request]) -> list[Reply]:
        return super().exchange([["GET", "other"], *requests, ["GET", "other"]])[1:-1]

    @staticmethod
    def takes(row: Row) -> bool:
        return not row.before


class OneByOne(Alone):
    """Sends each request only after the reply to the previous one."""

    def exchange(self, requests: Sequence[Request]) -> list[Reply]:
        return [Alone.exchange(self, [request])[0] for request in requests]

    @staticmethod
    def takes(row: Row) -> bool:
        return len(row.requests) > 1


class InSession(Alone):
    """Wraps each write in SESSION DO."""

    changes_hash = True

    def __enter__(self) -> Self:
        self.session, self.serial = self.ask("SESSION", "OPEN"), 0
        return self

    def exchange(self, requests: Sequence[Request]) -> list[Reply]:
        return super().exchange([self._wrapped(request) for request in requests])

    def _wrapped(self, request: Request) -> Request:
        if "write" not in COMMANDS[command_name(request)].flags:
            return request
        self.serial += 1
        return "SESSION", "DO", str(self.session), str(self.serial), "1", *request

    @staticmethod
    def takes(row: Row) -> bool:
        return not (_has_flag(row, "script") or _has_flag(row, "blocking"))


class InBatch(Alone, Once):
    """Sends the requests in a batch session (ONCE BATCH)."""

    changes_hash = True

    def confirm_pop(self) -> None:
        self.ask("ONCE", "ACK", str(self._session), str(self._batch))


class ThroughProxy(Alone, Proxy):
    """Sends the requests through kv-proxy, which puts writes in a batch session."""

    changes_hash = True

    def confirm_pop(self) -> None:
        """Do nothing: the proxy sends ONCE ACK itself before it passes the element on."""


class OverHttp(Alone, Http):
    """Sends the requests over HTTP, which supports neither MULTI nor blocking commands."""

    def exchange(self, requests: Sequence[Request]) -> list[Reply]:
        return [self.execute(*map(decoded, request)) for request in requests]

    @staticmethod
    def takes(row: Row) -> bool:
        is_text = all(decoded(arg).isascii() for request in row.requests for arg in request)
        is_blocking = _has_flag(row, "blocking") or bool(row.waiter)
        return is_text and not is_blocking and "MULTI" not in row.command_names


# The ways to send a request, as (class, node index), where node 0 is the primary. The baseline,
# ``(Alone, 0)``, is left out.
OTHER_PATHS: Final[Mapping[str, tuple[type[Alone], int]]] = {
    "pipelined": (Pipelined, 0),
    "one-by-one": (OneByOne, 0),
    "session": (InSession, 0),
    "batch": (InBatch, 0),
    "http": (OverHttp, 0),
    "secondary": (Alone, 1),
    "secondary-batch": (InBatch, 1),
    "proxy": (ThroughProxy, 0),
    "secondary-proxy": (ThroughProxy, 1),
}
