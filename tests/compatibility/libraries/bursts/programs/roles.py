"""Helps a program that is both its library's worker and its caller."""

import asyncio
import inspect
import signal
import sys
from collections.abc import Callable
from contextlib import suppress


def run_role(work: Callable[[], object], call: Callable[[], object]) -> None:
    """Run the role that the command line names. SIGTERM interrupts a worker, as Ctrl-C does."""
    # A shell starts its background jobs with SIGINT ignored, and their children inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    role = {"work": work, "call": call}[sys.argv[1]]
    with suppress(KeyboardInterrupt):
        asyncio.run(role()) if inspect.iscoroutinefunction(role) else role()
