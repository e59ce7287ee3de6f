"""Keeps redis-py's ``retry`` from sending a write again as a new request.

redis-py runs each command, or whole pipeline, inside ``connection.retry.call_with_retry``, and
calls ``fail`` before each retry. An error from ``fail`` ends the retries.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from redis import RedisError

from kvstore.redis.errors import NoNodeError, OutcomeUnknownError
from kvstore.redis.session import Session


class GuardedRetry:
    """Stands in for the caller's ``Retry``, and lets it repeat only calls that sent no write."""

    def __init__(self, policy: Any, session: Session) -> None:
        self.policy: Any = policy.policy if isinstance(policy, GuardedRetry) else policy
        self._session = session

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "policy"), name)

    def call_with_retry(self, do: Any, fail: Any, *args: Any, **options: Any) -> Any:
        batch_count = self._session.batch_count

        def on_failure(error: Exception, *details: Any) -> Any:
            if self._may_retry(error, batch_count):
                return fail(error, *details)
            return self._give_up(fail, error, details)

        return self.policy.call_with_retry(do, on_failure, *args, **options)

    def _may_retry(self, error: Exception, batch_count: int) -> bool:
        has_written = self._session.batch_count != batch_count
        has_used_failover_timeout = type(error) is NoNodeError
        return not (
            has_written or has_used_failover_timeout or isinstance(error, OutcomeUnknownError)
        )

    def _give_up(self, fail: Any, error: Exception, details: tuple[Any, ...]) -> Any:
        # ``fail`` cleans up, but its WatchError would claim that nothing was written.
        with suppress(RedisError):
            fail(error, *details)
        raise error


class AsyncGuardedRetry(GuardedRetry):
    """A ``GuardedRetry`` for ``redis.asyncio``, whose ``fail`` is awaited."""

    async def _give_up(self, fail: Any, error: Exception, details: tuple[Any, ...]) -> Any:
        with suppress(RedisError):
            await fail(error, *details)
        raise error
