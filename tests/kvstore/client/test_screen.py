"""What is printed while work is done: its end is not the end of the work."""

from __future__ import annotations

import errno
import io

from kvstore.client.screen import steady, steady_console


class Gone(io.StringIO):
    """A terminal that is gone."""

    def write(self, text: str) -> int:
        raise OSError(errno.EIO, "Input/output error")

    def flush(self) -> None:
        raise OSError(errno.EIO, "Input/output error")

    def isatty(self) -> bool:
        return True


def test_screen_is_gone_then_nobody_who_prints_hears_of_it() -> None:
    from rich.progress import Progress

    steady(Gone().write)("text")
    with Progress(console=steady_console(Gone())) as progress:
        progress.update(progress.add_task("copied", total=2), completed=1)
