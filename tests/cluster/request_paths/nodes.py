"""A three-node cluster for the tests of request paths, with an admin connection to each node.

Elections are disabled, so each node keeps its role for a whole test module.
"""

import itertools
import re
import urllib.request
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final, Self

from kvstore.errors import KVError
from kvstore.manager.ports import find_free_ports
from kvstore.protocol.replies import Reply
from kvstore.settings.address import Address
from tests.support.processes.cluster import (
    ANSWER_S,
    NO_ELECTIONS,
    Cluster,
    RespConnection,
    eventually,
)
from tests.support.processes.proxy import ProxyProcess
from tests.support.processes.route_switching_server import SCRIPT, RouteSwitches

PASSWORD: Final = "a-long-password"
REQUEST_BYTES_MAX: Final = 1024 * 1024
FLAGS: Final = (
    *("--fsync=no", "--notify-keyspace-events=KEA"),
    f"--max-request-bytes={REQUEST_BYTES_MAX}",
)
_CALLS: Final = re.compile(r"(calls|rejected_calls|failed_calls)=(\d+)")

_COUNTER: Final = re.compile(r"^(\w+_(?:total|count|sum|bucket)\b.*) (\S+)$", re.MULTILINE)

_numbers = itertools.count()


def fresh(prefix: str = "own") -> str:
    """Return a name that has not been used yet."""
    return f"{prefix}:{next(_numbers)}"


# Tests must poll for statistics, because some are updated only after the reply is sent.
soon = partial(eventually, within_s=ANSWER_S)


class Nodes:
    """The cluster that the tests of one module share."""

    proxy_type = ProxyProcess

    def __init__(self, *flags: str, server_script: Path = SCRIPT) -> None:
        """Another ``server_script`` must call ``install_switches`` too."""
        flags = *NO_ELECTIONS, *FLAGS, f"--http-port={find_free_ports(3)[0]}", *flags
        self.cluster = Cluster(*flags, server_script=server_script)
        self.routes = RouteSwitches(self.cluster.directory)

    def __enter__(self) -> Self:
        self.cluster.__enter__()
        self.primary = self.cluster.primary()
        self.secondary, self._bystander = self.cluster.others(self.primary)
        self._operators = {node_id: self.cluster.resp(node_id) for node_id in self.cluster.node_ids}
        self._proxies: dict[str, ProxyProcess] = {}
        self._closing = ExitStack()
        self._closing.callback(self.cluster.close)
        return self

    def __exit__(self, *error: object) -> None:
        for operator in self._operators.values():
            operator.close()
        self._closing.close()

    @property
    def node_ids(self) -> tuple[str, ...]:
        return tuple(self._operators)

    def address(self, node_id: str) -> Address:
        return self.cluster.address(node_id)

    def http_address(self, node_id: str) -> Address:
        return Address("127.0.0.1", self.cluster.node(node_id).http_port)

    def proxy(self, node_id: str) -> ProxyProcess:
        """Return the kv-proxy for this node, and start it on first use."""
        if node_id not in self._proxies:
            proxy = self.proxy_type([self.address(node_id)])
            self._proxies[node_id] = self._closing.enter_context(proxy)
        return self._proxies[node_id]

    # ---- What operators do ----

    def ask(self, *args: str, at: str = "", database: int = 0) -> Any:
        """Send a request to node ``at`` (default: the primary). Raise if the reply is an error."""
        operator = self._operators[at or self.primary]
        if database:
            operator.ask("SELECT", str(database))
        reply = operator.ask(*args)
        if database:
            operator.ask("SELECT", "0")
        if isinstance(reply, KVError):
            raise reply
        return reply

    def everywhere(self, *args: str) -> None:
        for node_id in self.node_ids:
            self.ask(*args, at=node_id)

    def exists(self, key: str, database: int = 0) -> bool:
        return bool(self.ask("EXISTS", key, database=database))

    @contextmanager
    def setting(self, name: str, value: str) -> Iterator[None]:
        """Change a setting on all nodes for the duration of the ``with`` block."""
        _, before = self.ask("CONFIG", "GET", name)
        self.everywhere("CONFIG", "SET", name, value)
        try:
            yield
        finally:
            self.everywhere("CONFIG", "SET", name, before.decode())

    def new_user(self, *rules: str) -> str:
        """Create an ACL user with full access to ``own:*``, plus ``rules``. Return its name."""
        name = f"user{next(_numbers)}"
        common = ("on", f">{PASSWORD}", "~own:*", "&own:*", "+@all")
        self.ask("ACL", "SETUSER", name, *common, *rules)
        self.everywhere("EXISTS", "k")  # A read makes each node apply the new user first.
        return name

    @contextmanager
    def pause(self, at: str, mode: str) -> Iterator[None]:
        """Hold CLIENT PAUSE during the block. Then unpause, and wait until all nodes know."""
        mark = fresh("mark")
        with ExitStack() as stack:
            listeners = [stack.enter_context(Listener(self, node_id)) for node_id in self.node_ids]
            for listener in listeners:
                listener.ask("SUBSCRIBE", "request_paths")
            self.ask("CLIENT", "PAUSE", "600000", mode, at=at)
            try:
                yield
            finally:
                self.ask("CLIENT", "UNPAUSE", at=at)
                self.ask("PUBLISH", "request_paths", mark, at=at)
                for listener in listeners:
                    listener.until(mark)

    # ---- What they see ----

    def info(self, section: str, at: str) -> dict[str, str]:
        text = self.ask("INFO", section, at=at)
        assert isinstance(text, bytes)
        rows = (line.partition(":") for line in text.decode().splitlines())
        return {name: value for name, colon, value in rows if colon}

    def calls(self) -> Counter[tuple[str, str]]:
        """Return INFO commandstats summed over all nodes, keyed by (command, counter name)."""
        found: Counter[tuple[str, str]] = Counter()
        for node_id in self.node_ids:
            for name, row in self.info("commandstats", node_id).items():
                for kind, count in _CALLS.findall(row):
                    found[name.removeprefix("cmdstat_").upper(), kind] += int(count)
        return found

    def stats(self) -> Counter[str]:
        """Return the command and error counters of INFO, summed over all nodes."""
        found: Counter[str] = Counter()
        for node_id in self.node_ids:
            stats = self.info("stats", node_id)
            names = ("total_commands_processed", "total_error_replies")
            found.update({name: int(stats[name]) for name in names})
            for name, row in self.info("errorstats", node_id).items():
                found[name] += int(row.removeprefix("count="))
        return found

    def lookups(self) -> Counter[str]:
        """Return the cluster's keyspace hits and misses, counting each lookup once.

        A read that goes through the Raft log is counted by every node. The third node has no
        clients and counts only such reads, so subtracting its counts removes the duplicates.
        """
        self.everywhere("DBSIZE")  # Make each node apply all entries.
        found: Counter[str] = Counter()
        for node_id, sign in ((self.primary, 1), (self.secondary, 1), (self._bystander, -1)):
            stats = self.info("stats", node_id)
            for name in ("hits", "misses"):
                found[name] += sign * int(stats[f"keyspace_{name}"])
        return found

    def metrics(self) -> dict[str, float]:
        """Return all nodes' Prometheus counters, keyed by node id, metric name and labels."""
        found = {}
        for node_id in self.node_ids:
            port = self.cluster.node(node_id).http_port
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=ANSWER_S) as it:
                rows = _COUNTER.findall(it.read().decode())
            found.update({f"{node_id} {name}": float(value) for name, value in rows})
        return found


class Listener:
    """A connection that collects pushed messages up to a marker that the test sends last.

    This shows that a message was *not* sent, without relying on a timeout.
    """

    def __init__(self, nodes: Nodes, at: str) -> None:
        self.connection: RespConnection = nodes.cluster.resp(at)
        self.replies = self.connection.replies()

    def ask(self, *args: str) -> Reply:
        self.connection.send(*args)
        return next(self.replies)

    def until(self, mark: str) -> list[str]:
        """Return the messages that arrive before the one that contains ``mark``."""
        return [*itertools.takewhile(lambda message: mark not in message, map(str, self.replies))]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.connection.close()
