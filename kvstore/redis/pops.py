"""Returns the element of a blocking pop to the cluster if the application did not get it.

The cluster requeues an element by itself until it is acknowledged. But a call can be interrupted
after that, at any line up to its return. So each layer that the exception passes calls ``requeue``.

Nobody requeues it after this process has exited, as many workers do on an error. So a pop whose ONCE ACK
no node answers within ``failover_timeout`` returns its element, although that may deliver it twice.

A call that succeeds does nothing more: there is no last step that could be interrupted.
"""

from __future__ import annotations

import logging
import threading
import time
import weakref
from collections.abc import Callable, Iterable
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Final

from redis import RedisError, ResponseError, exceptions

from kvstore.failover.clock import now_s
from kvstore.failover.session import Pop
from kvstore.protocol.timeouts import REQUEUE_S_MAX

log = logging.getLogger(__name__)

_RETRY_S: Final = 1.0


class CallerPop(Pop):
    """A pop that belongs to the current call, and can be requeued from any thread."""

    __slots__ = ("is_settled", "make_connection")

    def __init__(
        self, make_connection: Callable[[], Any], logins: list[bytes], nack: bytes
    ) -> None:
        super().__init__(logins, nack)
        self.make_connection = make_connection  # a blocking one, with failover
        self.is_settled = False  # it was requeued, or is not to be
        if (reference := _current_call.get()) and (call := reference()) is not None:
            call.append(self)


class CallPops(list[Pop]):
    """The pops of one call of a client or pipeline, which outlasts its use of a connection."""

    def __init__(self) -> None:
        _current_call.set(weakref.ref(self))


_current_call: Final[ContextVar[weakref.ref[CallPops] | None]] = ContextVar("call", default=None)


def keep_popped(pop: Pop) -> None:
    """Keep ``requeue`` from returning this element."""
    assert isinstance(pop, CallerPop)
    pop.is_settled = True


def requeue(pops: Iterable[Pop], error: BaseException | None = None) -> None:
    """Requeue these elements in the background, so that the caller's exception is not delayed.

    The thread is no daemon: a process that ends on the exception waits for its current attempt.
    """
    if isinstance(error, ResponseError):
        return  # as in redis-py, one command's error reply undoes no other command of a pipeline
    if due := [pop for pop in pops if isinstance(pop, CallerPop) and not pop.is_settled]:
        with suppress(RuntimeError):  # the interpreter is shutting down
            threading.Thread(
                target=_send, args=(due,), name="kvstore-requeue", daemon=False
            ).start()
        for pop in due:
            pop.is_settled = True


def _send(pops: list[CallerPop]) -> None:
    """An outage may outlast ``failover_timeout``. Go on trying, unless the process waits to exit."""
    until_s = now_s() + REQUEUE_S_MAX
    for pop in reversed(pops):  # each goes back to the front
        while (error := _try_nack(pop)) is not None:
            has_time = now_s() < until_s and threading.main_thread().is_alive()
            if not (has_time and _is_outage(error)):
                log.warning("the element of an interrupted blocking pop may be lost: %s", error)
                break
            time.sleep(_RETRY_S)


def _is_outage(error: RedisError) -> bool:
    is_unreachable = isinstance(error, exceptions.ConnectionError | exceptions.TimeoutError)
    return is_unreachable and not isinstance(error, exceptions.AuthenticationError)


def _try_nack(pop: CallerPop) -> RedisError | None:
    connection = pop.make_connection()
    try:
        for request in (*pop.logins, pop.nack):
            connection.send_packed_command([request])
            connection.read_response()
    except RedisError as error:
        return error
    finally:
        connection.disconnect()
    return None
