"""The errors and the warning that ``kvstore.redis`` adds to those of redis-py."""

from redis import exceptions


class OutcomeUnknownError(exceptions.RedisError):
    """It is unknown whether a write took effect. Sending it again may apply it twice."""


class UnreachableError(OutcomeUnknownError, exceptions.ConnectionError):
    """A write was in flight, and no node could tell its outcome within ``failover_timeout``."""


class ReplyTimeoutError(OutcomeUnknownError, exceptions.TimeoutError):
    """A write was in flight when the caller's timeout ran out."""


class ReplyLostError(exceptions.ResponseError):
    """The request was executed once, but a failover lost its reply, which was too big to keep."""


class UnknownReplyError(OutcomeUnknownError, exceptions.ResponseError):
    """The reply was lost in a failover, and it is unknown whether the request was executed."""


class NoNodeError(exceptions.ConnectionError):
    """No node served the request in time. Nothing was written, so it is safe to send again."""


class NoNodeTimeoutError(NoNodeError, exceptions.TimeoutError):
    """The caller's timeout ran out. Nothing was written, so the request is safe to send again."""


class MessagesMissedError(exceptions.ConnectionError):
    """A subscriber may have missed messages. If it reads on, it is subscribed again."""


class NotExactlyOnceWarning(RuntimeWarning):
    """The server is plain Redis, so the client behaves like redis-py."""
