"""Returns the element of a blocking pop to the cluster if the application did not get it.

The client confirms each element with ONCE ACK. Until then, the cluster puts the element back by
itself after a failure. But an exception, such as one from a signal handler, can interrupt the call
between the ACK and its return. So each layer that the exception passes through calls ``requeue``.

If no node answers the ONCE ACK within ``failover_timeout``, the pop returns its element instead of
raising, although that may deliver it twice. An error could lose the element, because many workers
exit on an error, and then nobody could put it back.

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
    """A popped element that is put back, from any thread, if the call that popped it raises."""

    __slots__ = ("is_settled", "make_connection")

    def __init__(
        self, make_connection: Callable[[], Any], logins: list[bytes], nack: bytes
    ) -> None:
        super().__init__(logins, nack)
        self.make_connection = make_connection  # creates a blocking connection with failover
        self.is_settled = False  # True once the element was put back, or if it must never be
        if (reference := _current_call.get()) and (call := reference()) is not None:
            call.append(self)


class CallPops(list[Pop]):
    """The elements that one client call or pipeline has popped.

    The list outlives the call's use of its connection, so that a late exception can put them back.
    """

    def __init__(self) -> None:
        _current_call.set(weakref.ref(self))


_current_call: Final[ContextVar[weakref.ref[CallPops] | None]] = ContextVar("call", default=None)


def keep_popped(pop: Pop) -> None:
    """Mark this element as consumed, so that ``requeue`` does not put it back."""
    assert isinstance(pop, CallerPop)
    pop.is_settled = True


def requeue(pops: Iterable[Pop], error: BaseException | None = None) -> None:
    """Put these popped elements back, in a thread so that the caller's exception is not delayed.

    The thread is not a daemon. So if the exception ends the process, it first waits for the current
    attempt.
    """
    if isinstance(error, ResponseError):
        # One command of a pipeline got an error reply. As in redis-py, that does not undo the other
        # commands, so their elements stay popped.
        return
    if due := [pop for pop in pops if isinstance(pop, CallerPop) and not pop.is_settled]:
        with suppress(RuntimeError):  # the interpreter is shutting down
            threading.Thread(
                target=_send, args=(due,), name="kvstore-requeue", daemon=False
            ).start()
        for pop in due:
            pop.is_settled = True


def _send(pops: list[CallerPop]) -> None:
    """Put each element back with ONCE NACK. Retry during an outage, unless the process exits."""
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
