"""Reports fatal errors of threads that the node can't run without."""

from collections.abc import Callable
from contextlib import ContextDecorator


class FatalErrorGuard(ContextDecorator):
    """Context manager and decorator that passes escaping errors of ``kind`` to ``on_fatal``."""

    def __init__(
        self, on_fatal: Callable[[BaseException], None], kind: type[BaseException] = BaseException
    ) -> None:
        self._on_fatal = on_fatal
        self._kind = kind

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, self._kind):
            self._on_fatal(error)
