"""Tells the application's own exceptions from the errors of a connection.

A signal handler or another greenlet can raise any exception at any line. Such an exception is
called an *interruption* here. If it is a TimeoutError, redis-py mistakes it for a socket timeout,
and raises its own error instead. So every handler that continues after an error calls
``raise_interruption`` first.
"""

from __future__ import annotations

import re
import ssl
from types import FrameType, TracebackType
from typing import Final

from redis import RedisError

_CLIENT_MODULES: Final = ("kvstore.redis.", "kvstore.failover.", "redis.")
_GREENLET_MODULES: Final = ("gevent.", "eventlet.")
# The modules that run during a call, and whose exceptions are about the connection.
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
            # The rest of the chain is older than this call: the application was already handling
            # it.
            break
        if _is_from_application(each, traceback):
            return each
        each = each.__context__
    return None


def raise_interruption(error: BaseException) -> None:
    """If ``error`` is or wraps an exception from the application, raise that exception."""
    if (interruption := find_interruption(error)) is not None:
        raise interruption


def raise_if_swallowed(error: BaseException | None) -> None:
    """Raise the application's own exception if redis-py's pool took it for a socket error.

    The pool would otherwise close the connection and silently go on with a new one.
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
        # redis-py's errors are not the application's. Nor is a CancelledError that is only the
        # context of another exception, because asyncio raises its timeouts while handling one.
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
    # With gevent or eventlet, both a socket timeout and an exception that the application throws
    # into a greenlet are raised in the library's modules. Only the text tells them apart.
    if module.startswith(_GREENLET_MODULES):
        return not _SOCKET_TIMEOUT.fullmatch(str(error))
    # An exception that was injected into this thread, as by PyThreadState_SetAsyncExc, has no
    # arguments. asyncio's own timeouts have none either, so exclude those.
    return not (error.args or module.startswith(("asyncio.", "async_timeout.")))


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
