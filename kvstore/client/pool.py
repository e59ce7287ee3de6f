"""The client library's connection pool. Each call has a connection to itself.

The pool uses no mutex. A fork could copy a mutex that is held, an interrupt could leave one held,
and a signal handler that uses the client would wait for the very call that it interrupts. Instead,
each step on shared data is one atomic operation of a list.
"""

import logging
import os
import threading
from collections.abc import Callable, Generator, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from typing import Final

from kvstore.client.cluster_connection import ClusterConnection
from kvstore.client.failover_io import LoginProber
from kvstore.client.known_nodes import NodeDirectory
from kvstore.client.login import Login
from kvstore.errors import KVError
from kvstore.failover.blocking import SILENCE_TIMEOUT_S
from kvstore.failover.commands import Request
from kvstore.failover.link import FailoverOptions
from kvstore.failover.session import Pop
from kvstore.protocol.replies import Reply
from kvstore.settings.address import Address

log = logging.getLogger(__name__)

# How long an interrupt, such as Ctrl-C, may be delayed in order to put popped elements back.
REQUEUE_TIMEOUT_S: Final = 2.0


class ConnectionPool:
    """One client's connections. There are at most as many as calls have run at once."""

    def __init__(self, seeds: Sequence[Address], login: Login, timeout_s: float) -> None:
        self.directory, self.login = NodeDirectory(seeds), login
        self._options = FailoverOptions(SILENCE_TIMEOUT_S, timeout_s, is_adaptive=True)
        self._prober = LoginProber(login, self._options)
        self._idle: list[ClusterConnection] = []
        self._is_closed = False
        self._last_call = threading.local()

    @property
    def last_node(self) -> str | None:
        """The node that answered this thread's last call."""
        node = getattr(self._last_call, "node", None)
        return None if node is None else str(node)

    def check_open(self) -> None:
        if self._is_closed:
            raise RuntimeError("the client is closed")

    def run(self, call: Callable[[ClusterConnection], list[Reply]]) -> list[Reply]:
        """Make a call with a connection that no other call is using."""
        self.check_open()
        self._last_call.node = None
        connection = self._take()
        try:
            replies = call(connection)
            self._last_call.node = connection.answered_by
        except BaseException:
            self._requeue(connection.close())
            raise
        self._idle.append(connection)
        # Another thread may have closed the client. This check must come after the line above, or
        # that thread could act between the two.
        if self._is_closed:
            self.close()
        return replies

    def subscribe(self, request: Request) -> Generator[Reply]:
        """Subscribe on a connection of its own, which is closed with the generator."""
        self.check_open()
        with closing(self._new_connection(self._options)) as connection:
            yield from connection.subscribe(request)

    def close(self) -> None:
        """Close the idle connections. Each of the others is closed when its call ends."""
        self._is_closed = True
        with suppress(IndexError):
            while True:
                self._idle.pop().close()
        for node in self.directory.nodes:
            node.detector.release(self._prober)

    def _take(self) -> ClusterConnection:
        with suppress(IndexError):
            while (connection := self._idle.pop()).process_id != os.getpid():
                connection.close()  # it was inherited through a fork, and stays open in the parent
            return connection
        return self._new_connection(self._options)

    def _new_connection(self, options: FailoverOptions) -> ClusterConnection:
        return ClusterConnection(self.directory, self.login, options, self._prober)

    def _requeue(self, pops: list[Pop]) -> None:
        """Put back the elements that an interrupted call has popped, but not returned."""
        if not pops:
            return
        options = replace(self._options, failover_s=REQUEUE_TIMEOUT_S)
        with closing(self._new_connection(options)) as other:
            try:
                # Each element goes to the front of its list, so go backwards to keep the order.
                replies = other.execute([(b"ONCE", pop.nack) for pop in reversed(pops)])
            except KVError as error:
                replies = [error]
        for reply in replies:
            if isinstance(reply, KVError):
                log.warning("the element of an interrupted blocking pop may be lost: %s", reply)
