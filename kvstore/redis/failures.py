"""Translates redis-py's exceptions into the failures of ``kvstore.failover``."""

from typing import Final

from redis import exceptions

from kvstore.failover.errors import (
    LinkError,
    RefusedError,
    ReplyError,
    SilenceError,
    failure_of_os_error,
    failure_of_reply,
)
from kvstore.redis.interruptions import raise_interruption

_CONNECTION_ERRORS: Final = (exceptions.ConnectionError, exceptions.TimeoutError, OSError)
# redis-py strips these error codes from the message, so they have to be put back.
_CODES: Final = (
    (exceptions.BusyLoadingError, "LOADING "),
    (exceptions.ClusterDownError, "CLUSTERDOWN "),
    (exceptions.MovedError, "MOVED "),
)
_ERROR_REPLIES: Final = (
    exceptions.ResponseError,
    exceptions.AuthenticationError,
    exceptions.BusyLoadingError,
)


def failure_of(error: BaseException) -> LinkError | None:
    """Translate an exception into a LinkError, or return None if it is no connection failure.

    Re-raises an exception that came from the application's code, such as from a signal handler.
    """
    raise_interruption(error)
    if isinstance(error, LinkError):
        return error
    failure: LinkError
    if isinstance(error, _ERROR_REPLIES):
        code = next((code for kind, code in _CODES if isinstance(error, kind)), "")
        failure = failure_of_reply(code + str(error))
    elif isinstance(error, exceptions.TimeoutError | TimeoutError):
        failure = SilenceError(str(error))
    elif isinstance(error, _CONNECTION_ERRORS):
        cause = error.__cause__ or error.__context__  # redis-py wraps the errors of the socket
        is_refusal = cause is not None and failure_of_os_error(cause) is RefusedError
        failure = (RefusedError if is_refusal else LinkError)(str(error))
    else:
        return None
    failure.__cause__ = error
    return failure


def is_login_error(refusal: ReplyError) -> bool:
    return isinstance(refusal.__cause__, exceptions.AuthenticationError)


def may_follow_close(error: BaseException) -> bool:
    """Whether this error can result from another thread closing the connection during a read."""
    is_from_link = isinstance(error, (LinkError, *_CONNECTION_ERRORS))
    return is_from_link or type(error) in (AttributeError, ValueError)
