"""What the drivers with blocking I/O share: they run this package's coroutines without a loop."""

import _thread
import socket
import threading
from collections.abc import Callable, Coroutine
from typing import Any, Final

from kvstore.failover.errors import LinkError
from kvstore.failover.link import FailoverOptions
from kvstore.failover.nodes import KnownNode

SILENCE_TIMEOUT_S: Final = 1.0  # the libraries' default for ``FailoverOptions.silence_s``


def complete[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that never suspends, and return its result."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value  # type: ignore[no-any-return]
    raise AssertionError("a coroutine of the blocking client has suspended")


def address_count(node: KnownNode) -> int:
    """Return how many IP addresses the host has. A blocking connect tries each in turn."""
    try:
        return len(socket.getaddrinfo(node.host, node.port, type=socket.SOCK_STREAM)) or 1
    except socket.gaierror, UnicodeError:
        return 1


class ThreadProber:
    """Runs the failure detector in a thread. A subclass adds ``open``, which connects to a node.

    The thread runs only while a connection waits for a probe. So a probe finishes even if the
    caller gives up or the event loop stops. An idle application has no thread, and sends no probes.
    """

    def __init__(self, options: FailoverOptions) -> None:
        self.silence_s, self.is_adaptive = options.silence_s, options.is_adaptive

    def start(self, run: Callable[[], Coroutine[Any, Any, None]]) -> None:
        try:
            # Avoid ``Thread.start``, which waits for the new thread and so would block an event
            # loop.
            _thread.start_new_thread(lambda: complete(run()), ())
        except RuntimeError:  # the interpreter is exiting, or the process may have no more threads
            complete(run())

    async def sleep(self, duration_s: float) -> None:
        threading.Event().wait(duration_s)  # a mock of ``time.sleep`` would make the detector spin

    def on_verdict(self, node: KnownNode, failure: LinkError) -> None:
        """Do nothing, because waiting connections poll the failure detector for its result."""
