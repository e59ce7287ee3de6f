"""Puts the element of a blocking pop back into its list if the application did not get it.

The client acknowledges each popped element with ONCE ACK. If the client fails before that, the
cluster puts the element back by itself. But an exception, such as one from a signal handler, can
interrupt the call after the ACK and before the call returns. So the client's methods catch any
exception and call ``requeue``. A call that returns normally has nothing more to do, so there is no
cleanup that a signal could interrupt.

If no node answers the ONCE ACK within ``failover_timeout``, the pop returns its element instead of
raising, although the element may then be delivered twice. Raising could lose the element: many
workers exit on an error, and then nobody is left to put it back.
"""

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
    """The result of a blocking pop, with all that is needed to undo the pop from any thread.

    The pop is undone if the client call raises before the application has received the element.
    """

    __slots__ = ("is_settled", "make_connection")

    def __init__(
        self, make_connection: Callable[[], Any], logins: list[bytes], nack: bytes
    ) -> None:
        super().__init__(logins, nack)
        self.make_connection = make_connection  # creates a blocking connection with failover
        # True if ``requeue`` must skip this element: it is already being put back, or it is meant
        # to stay popped.
        self.is_settled = False
        if (reference := _current_call.get()) and (call := reference()) is not None:
            call.append(self)


class CallPops(list[Pop]):
    """The elements that one client call or pipeline has popped, to requeue if the call raises.

    Recording them on the connection is not enough, because the call may raise after it has returned
    its connection to the pool.
    """

    def __init__(self, *, will_block: bool = False) -> None:
        self.will_block = will_block
        _current_call.set(weakref.ref(self))


_current_call: Final[ContextVar[weakref.ref[CallPops] | None]] = ContextVar("call", default=None)


def is_in_blocking_call() -> bool:
    """Whether this thread or task is in a call such as ``blpop``.

    redis-py connects before it sends the request, so a new connection could not tell otherwise.
    """
    reference = _current_call.get()
    return reference is not None and (call := reference()) is not None and call.will_block


def keep_popped(pop: Pop) -> None:
    """Mark this element as consumed, so that ``requeue`` does not put it back."""
    assert isinstance(pop, CallerPop)
    pop.is_settled = True


def requeue(pops: Iterable[Pop], error: BaseException | None = None) -> None:
    """Put these popped elements back, in a thread so that the caller's exception is not delayed.

    The thread is not a daemon. So even if the exception ends the program, each element gets one
    attempt to be put back.
    """
    if isinstance(error, ResponseError):
        # One command of a pipeline got an error reply. As in redis-py, the other commands remain in
        # effect, so any elements that they have popped stay popped.
        return
    if due := [pop for pop in pops if isinstance(pop, CallerPop) and not pop.is_settled]:
        with suppress(RuntimeError):  # the interpreter is shutting down
            threading.Thread(
                target=_send, args=(due,), name="kvstore-requeue", daemon=False
            ).start()
        for pop in due:
            pop.is_settled = True


def _send(pops: list[CallerPop]) -> None:
    """Ask the cluster to put each popped element back into its queue.

    During an outage, keep retrying for up to REQUEUE_S_MAX, or until the main thread has ended.
    """
    until_s = now_s() + REQUEUE_S_MAX
    # Each element is pushed onto the front of its list, so go backwards to restore the original
    # order.
    for pop in reversed(pops):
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
