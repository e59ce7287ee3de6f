"""Returns the element of a blocking pop to the cluster if the application did not get it.

Until an element is acknowledged with ONCE ACK, the cluster requeues it by itself. But an exception
can interrupt the call after that, at any line up to its return. So each layer that the exception
passes through calls ``requeue``.

Many workers exit on an error, and then nobody can requeue the element. So if no node answers the
ONCE ACK within ``failover_timeout``, the pop returns its element instead of raising, although that
may deliver it twice.

A successful call needs no final confirmation, so there is no last step that could be interrupted.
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
        self.make_connection = make_connection  # creates a blocking connection with failover
        self.is_settled = False  # True once it was requeued, or must not be
        if (reference := _current_call.get()) and (call := reference()) is not None:
            call.append(self)


class CallPops(list[Pop]):
    """Collects the pops of one client call or pipeline, even after its connection is released."""

    def __init__(self) -> None:
        _current_call.set(weakref.ref(self))


_current_call: Final[ContextVar[weakref.ref[CallPops] | None]] = ContextVar("call", default=None)


def keep_popped(pop: Pop) -> None:
    """Keep ``requeue`` from returning this element."""
    assert isinstance(pop, CallerPop)
    pop.is_settled = True


def requeue(pops: Iterable[Pop], error: BaseException | None = None) -> None:
    """Requeue these elements in the background, so that the caller's exception is not delayed.

    The thread is not a daemon, so a process that exits on the exception waits for the current
    attempt.
    """
    if isinstance(error, ResponseError):
        # An error reply is no interruption. As in redis-py, it does not undo the other commands of
        # a pipeline.
        return
    if due := [pop for pop in pops if isinstance(pop, CallerPop) and not pop.is_settled]:
        with suppress(RuntimeError):  # the interpreter is shutting down
            threading.Thread(
                target=_send, args=(due,), name="kvstore-requeue", daemon=False
            ).start()
        for pop in due:
            pop.is_settled = True


def _send(pops: list[CallerPop]) -> None:
    """Send ONCE NACK for each pop. Retry during an outage, unless the process is exiting."""
    until_s = now_s() + REQUEUE_S_MAX
    for pop in reversed(pops):  # reversed, because each goes back to the front of its list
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
