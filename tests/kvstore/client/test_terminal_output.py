"""Progress output: losing the terminal does not stop the work."""

import errno
import io

from kvstore.client.terminal_output import safe_console, safe_printer


class ClosedTerminal(io.StringIO):
    def write(self, text: str) -> int:
        raise OSError(errno.EIO, "Input/output error")

    def flush(self) -> None:
        raise OSError(errno.EIO, "Input/output error")

    def isatty(self) -> bool:
        return True


def test_progress_output_to_a_closed_terminal_does_not_raise() -> None:
    from rich.progress import Progress

    safe_printer(ClosedTerminal().write)("text")
    with Progress(console=safe_console(ClosedTerminal())) as progress:
        progress.update(progress.add_task("copied", total=2), completed=1)
