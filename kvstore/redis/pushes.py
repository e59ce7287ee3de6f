"""``PushTap``: shows a subscriber's RESP3 pushes to the failover, also with a ``push_handler_func``.

redis-py gives each push to the application's handler, and returns only the handler's result. But
the failover must count every message and confirmation.
"""

from functools import partial
from typing import Any


class PushTap:
    """Remembers the last push that a parser has passed to the application's handler."""

    __slots__ = ("_push",)

    def __init__(self) -> None:
        self._push: Any = None

    def install(self, parser: Any) -> None:
        """Begin to watch a parser, if it has a handler of the application."""
        default = getattr(parser, "handle_pubsub_push_response", None)
        has_handler = getattr(parser, "pubsub_push_handler_func", default) != default
        if has_handler and not isinstance(parser.handle_push_response, partial):
            parser.handle_push_response = partial(self._on_push, parser.handle_push_response)

    def _on_push(self, handle: Any, push: Any, *others: Any, **options: Any) -> Any:
        self._push = push
        return handle(push, *others, **options)

    def take(self, result: Any) -> Any:
        """Return the frame for which redis-py has returned ``result``."""
        push, self._push = self._push, None
        return result if push is None else push
