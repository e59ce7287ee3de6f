"""What an import and a move have in common: both copy pages of keys until no change is left."""

import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Final

lazy from rich.markup import escape
lazy from rich.progress import Progress

from kvstore.client.terminal_output import escaped_line, safe_console

# The most bytes of values to read and write in one batch. A larger value gets a batch of its own.
BATCH_BYTES_MAX: Final = 1 << 20


class StaleComparisonError(Exception):
    """Source and target must be compared again, because a change may have been missed."""


@contextmanager
def progress_bar(title: str, total: int) -> Iterator[Callable[[int], None]]:
    """Show a progress bar if stderr is a terminal. Yield a function that sets the count done."""
    if not sys.stderr.isatty():
        yield lambda done: None
        return
    with Progress(*Progress.get_default_columns(), console=safe_console(sys.stderr)) as progress:
        task = progress.add_task(escape(escaped_line(title)), total=total)
        yield lambda done: progress.update(task, completed=done)


def batch_by_size(lengths: Iterable[tuple[bytes, int]]) -> Iterator[list[bytes]]:
    """Group (key, size) pairs into lists of keys of about BATCH_BYTES_MAX bytes at most."""
    batch: list[bytes] = []
    size = 0
    for key, length in lengths:
        if batch and size + length > BATCH_BYTES_MAX:
            yield batch
            batch, size = [], 0
        batch.append(key)
        size += length
    if batch:
        yield batch
