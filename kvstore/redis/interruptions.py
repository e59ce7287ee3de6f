"""Tells the application's own exceptions from the errors of a connection.

A signal handler or another greenlet can raise any exception at any line. If that is a TimeoutError,
redis-py takes it for the socket's, and raises one of its own instead. So each handler that goes on
after an error calls ``raise_interruption`` first.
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
    """The application's own exception, if ``error`` is one or was raised in the place of one."""
    if not isinstance(error, Exception):
        return error
    each: BaseException | None = error
    while each is not None and (traceback := each.__traceback__) is not None:
        if each is not error and not _module_of(traceback).startswith(_CLIENT_MODULES):
            break  # the application was handling it when it made the call
        if _is_from_application(each, traceback):
            return each
        each = each.__context__
    return None


def raise_interruption(error: BaseException) -> None:
    """Raise what ``find_interruption`` finds."""
    if (interruption := find_interruption(error)) is not None:
        raise interruption


def raise_if_swallowed(error: BaseException | None) -> None:
    """Raise ``error`` if it is the application's, and redis-py has caught it as a socket's.

    redis-py's pool then closes the connection, and would go on with a new one.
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
        return False  # asyncio's timeouts follow a CancelledError
    while (inner := traceback.tb_next) is not None:
        if _is_signal_handler(inner, traceback.tb_frame):
            return True
        traceback = inner
    module = _module_of(traceback)
    if not isinstance(error, OSError):
        return not module.startswith(_IO_MODULES)
    if error.errno or isinstance(error, ssl.SSLError):
        return False
    if module.startswith(_GREENLET_MODULES):  # where a greenlet gets what is thrown into it
        return not _SOCKET_TIMEOUT.fullmatch(str(error))
    # One that is thrown into a thread has no arguments. Nor have asyncio's timeouts.
    return not (error.args or module.startswith(("asyncio.", "async_timeout.")))


def _is_signal_handler(traceback: TracebackType, caller: FrameType) -> bool:
    """Whether this function was given the frame that it has interrupted."""
    if _module_of(traceback).startswith(_IO_MODULES):
        return False
    return any(
        value is caller or (type(value) is tuple and any(each is caller for each in value))
        for value in traceback.tb_frame.f_locals.values()
    )


def _module_of(traceback: TracebackType) -> str:
    return f"{traceback.tb_frame.f_globals.get('__name__')}."
