"""Tells the application's own exceptions from the errors of a connection.

A signal handler or another greenlet can raise any exception at any line. If that is a TimeoutError,
redis-py takes it for the socket's, and raises one of its own instead. So each handler that goes on
after an error calls ``raise_interruption`` first.
"""

from __future__ import annotations

from types import TracebackType
from typing import Final

from redis import RedisError

_ASYNCIO_MODULES: Final = ("asyncio.", "async_timeout.", "uvloop.")
# The modules that run during a call, and whose exceptions are about the connection.
_IO_MODULES: Final = (
    *_ASYNCIO_MODULES,
    *("kvstore.redis.", "redis.", "socket.", "ssl.", "select.", "selectors.", "encodings."),
    *("contextlib.", "concurrent.", "gevent.", "eventlet."),
)


def find_interruption(error: BaseException) -> BaseException | None:
    """The application's own exception, if ``error`` is one or was raised in the place of one."""
    if not isinstance(error, Exception):
        return error
    each: BaseException | None = error
    while each is not None and (traceback := each.__traceback__) is not None:
        if each is not error and not _module_of(traceback).startswith(_IO_MODULES):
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
    if traceback.tb_frame.f_code.co_name in ("get_connection", "ensure_connection"):
        interruption = find_interruption(error)
        if isinstance(interruption, OSError):
            raise interruption


def _is_from_application(error: BaseException, traceback: TracebackType) -> bool:
    if isinstance(error, RedisError) or not isinstance(error, Exception):
        return False  # asyncio's timeouts follow a CancelledError
    if isinstance(error, OSError) and error.errno and not isinstance(error, TimeoutError):
        return False  # from a system call, whoever has wrapped it
    while traceback.tb_next is not None:
        traceback = traceback.tb_next
    module = _module_of(traceback)
    if not module.startswith(_IO_MODULES):
        return True  # a signal handler has a frame of its own
    # An exception that is thrown into a greenlet or a thread has none.
    is_timeout = isinstance(error, TimeoutError)
    return is_timeout and not (module.startswith(_ASYNCIO_MODULES) or "timed out" in str(error))


def _module_of(traceback: TracebackType) -> str:
    return f"{traceback.tb_frame.f_globals.get('__name__')}."
