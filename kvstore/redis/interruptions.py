"""Tells the application's own exceptions from the errors of a connection.

A signal handler or another greenlet can raise any exception at any line. Such an exception is
called an *interruption* here. If it is a TimeoutError, redis-py mistakes it for a socket timeout,
and raises its own error instead. So every handler that continues after an error calls
``raise_interruption`` first.
"""

import re
import ssl
from types import FrameType, TracebackType
from typing import Final

from redis import RedisError

_CLIENT_MODULES: Final = ("kvstore.redis.", "kvstore.failover.", "redis.")
_GREENLET_MODULES: Final = ("gevent.", "eventlet.")
# An exception that is raised in one of these modules comes from our I/O, not from the application.
_IO_MODULES: Final = (*_CLIENT_MODULES, "asyncio.", "socket.", "ssl.", "encodings.")
_SOCKET_TIMEOUT: Final = re.compile(r"(.*The \w+ operation )?timed out")


def find_interruption(error: BaseException) -> BaseException | None:
    """Return the application's own exception, such as one from a signal handler, or None.

    It may be ``error`` itself, or an exception that redis-py has caught and replaced by ``error``.
    """
    if not isinstance(error, Exception):
        return error
    each: BaseException | None = error
    while each is not None and (traceback := each.__traceback__) is not None:
        if each is not error and not _module_of(traceback).startswith(_CLIENT_MODULES):
            # This exception in the chain was caught by the application, which then made the current
            # call from its ``except`` block. So the rest of the chain is older than the call, and
            # did not interrupt it.
            break
        if _is_from_application(each, traceback):
            return each
        each = each.__context__
    return None


def raise_interruption(error: BaseException) -> None:
    """Re-raise the application's own exception, if ``error`` is one or was caused by one.

    An example is an exception from a signal handler, which must not be mistaken for a network
    error.
    """
    if (interruption := find_interruption(error)) is not None:
        raise interruption


def raise_if_swallowed(error: BaseException | None) -> None:
    """Re-raise an OSError from the application's code that redis-py's pool has caught.

    A signal handler may raise TimeoutError, for example. The pool mistakes that for a socket error,
    and would silently go on with a new connection.
    """
    if error is None or (traceback := error.__traceback__) is None:
        return
    is_pool = traceback.tb_frame.f_code.co_name in ("get_connection", "ensure_connection")
    if is_pool and _module_of(traceback).startswith("redis."):
        interruption = find_interruption(error)
        if isinstance(interruption, OSError):
            raise interruption


def _is_from_application(error: BaseException, traceback: TracebackType) -> bool:
    if isinstance(error, RedisError) or not isinstance(error, Exception):
        # Two kinds of exceptions do not come from the application:
        #
        # - A RedisError, which redis-py raises.
        # - A CancelledError that is only the ``__context__`` of another exception. asyncio
        #   implements a timeout by cancelling the task, and then raising TimeoutError.
        return False
    while (inner := traceback.tb_next) is not None:
        if _is_signal_handler(inner, traceback.tb_frame):
            return True
        traceback = inner
    module = _module_of(traceback)
    if not isinstance(error, OSError):
        return not module.startswith(_IO_MODULES)
    if error.errno or isinstance(error, ssl.SSLError):
        return False
    # gevent and eventlet raise two kinds of exceptions from their own modules: socket timeouts, and
    # whatever the application throws into a greenlet. Only the exception's message tells them
    # apart.
    if module.startswith(_GREENLET_MODULES):
        return not _SOCKET_TIMEOUT.fullmatch(str(error))
    # An OSError without arguments was probably injected by the application, as with
    # PyThreadState_SetAsyncExc. The exception is asyncio's own TimeoutError, which has no arguments
    # either.
    return not (error.args or module.startswith("asyncio."))


def _is_signal_handler(traceback: TracebackType, caller: FrameType) -> bool:
    """Whether this frame is a signal handler, which gets the interrupted frame as an argument."""
    if _module_of(traceback).startswith(_IO_MODULES):
        return False
    return any(
        value is caller or (type(value) is tuple and any(each is caller for each in value))
        for value in traceback.tb_frame.f_locals.values()
    )


def _module_of(traceback: TracebackType) -> str:
    return f"{traceback.tb_frame.f_globals.get('__name__')}."
