"""Wraps redis-py's retry policy, to clean up after a failed call and never repeat a write.

redis-py runs each command, or whole pipeline, as ``connection.retry.call_with_retry(do, fail)``.
``do`` makes one attempt, and ``fail`` is called after each failed attempt. If ``fail`` raises,
there are no more retries.

A subscriber's call is not retried either, because ``fail`` subscribes again, and the application
would not learn that it has missed messages.
"""

import weakref
from contextlib import suppress
from copy import deepcopy
from typing import Any

from redis import RedisError

from kvstore.failover.session import Session
from kvstore.redis.errors import (
    MessagesMissedError,
    NoNodeError,
    NoNodeTimeoutError,
    OutcomeUnknownError,
)
from kvstore.redis.interruptions import find_interruption, raise_interruption
from kvstore.redis.pops import requeue


class GuardedRetry:
    """Wraps a redis-py ``Retry`` object, so that a call that has sent a write is never retried."""

    def __init__(self, policy: Any, connection: Any, session: Session) -> None:
        self.policy: Any = policy.policy if isinstance(policy, GuardedRetry) else policy
        # The reference is weak, so that a connection still closes when the application drops it.
        self._connection = weakref.ref(connection)
        self._session = session

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "policy"), name)

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        """Return a copy of the plain ``Retry`` object, without this wrapper.

        redis-py makes such a copy for each new connection.
        """
        return deepcopy(self.policy, memo)

    def call_with_retry(self, do: Any, fail: Any, *args: Any, **options: Any) -> Any:
        batch_count, was_subscribed = self._session.batch_count, self._is_subscribed

        def on_failure(error: Exception, *details: Any) -> Any:
            if self._is_quiet_channel(error):
                return None
            if self._may_retry(error, batch_count) and not was_subscribed:
                return fail(error, *details)
            # Do not retry. Still call redis-py's ``fail`` callback, because it resets the
            # connection. But ignore what ``fail`` raises: a WatchError would wrongly tell the
            # caller that nothing was written.
            with suppress(RedisError):
                fail(error, *details)
            raise error

        try:
            return self.policy.call_with_retry(do, on_failure, *args, **options)
        except BaseException as error:
            if (connection := self._abandon(error, batch_count)) is not None:
                connection.disconnect()
            raise

    @property
    def _is_subscribed(self) -> bool:
        return self._session.subscriptions.is_subscribed

    def _is_quiet_channel(self, error: Exception) -> bool:
        """Whether a subscriber's wait has only timed out, so that it must stay connected."""
        raise_interruption(error)
        return isinstance(error, NoNodeTimeoutError) and self._is_subscribed

    def _may_retry(self, error: Exception, batch_count: int) -> bool:
        has_written = self._session.batch_count != batch_count
        has_used_failover_timeout = type(error) is NoNodeError
        is_final = isinstance(error, OutcomeUnknownError | MessagesMissedError)
        return not (has_written or has_used_failover_timeout or is_final)

    def _abandon(self, error: BaseException, batch_count: int) -> Any:
        """Clean up after a call that has raised.

        Returns the connection if the caller has to disconnect it, and otherwise None.
        """
        session, connection = self._session, self._connection()
        if session.batch_count != batch_count:
            requeue(session.pops, error)
        # As in redis-py, a subscriber stays connected after an exception such as KeyboardInterrupt.
        # That is safe because a subscriber does not pair replies with requests, so an unread reply
        # does no harm.
        if connection is None or connection.is_subscriber():
            return None
        return connection if connection.awaits_reply or find_interruption(error) else None


class AsyncGuardedRetry(GuardedRetry):
    """A ``GuardedRetry`` for ``redis.asyncio``, whose ``do`` and ``fail`` are awaited."""

    async def call_with_retry(self, do: Any, fail: Any, *args: Any, **options: Any) -> Any:
        batch_count, was_subscribed = self._session.batch_count, self._is_subscribed

        async def on_failure(error: Exception, *details: Any) -> Any:
            if self._is_quiet_channel(error):
                return None
            if self._may_retry(error, batch_count) and not was_subscribed:
                return await fail(error, *details)
            with suppress(RedisError):
                await fail(error, *details)
            raise error

        try:
            return await self.policy.call_with_retry(do, on_failure, *args, **options)
        except BaseException as error:
            if (connection := self._abandon(error, batch_count)) is not None:
                await connection.disconnect(nowait=True)
            raise
