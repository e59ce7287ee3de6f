"""Terminal output of the prompt, the loader and the manager.

Rule 1: keys, values, file names and the replies of servers are data. Everything is printed through
``escaped``, so that the terminal shows control characters and does not obey them.
Rule 2: a broken pipe, a full disk or a lost terminal never aborts work that is half done
(``safe_printer``).
"""

import argparse
import io
import json
import re
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import IO, Final, NoReturn, TextIO, cast

lazy from rich.console import Console

# The errors of a failed write. Writing to a closed file raises ValueError.
_FAILURES = OSError, ValueError
# The characters to escape: the C0 controls except line feed, DEL, the C1 controls, Unicode's
# bidirectional controls and line separators, and the surrogates that stand for non-UTF-8 bytes.
_CONTROL: Final = re.compile(
    r"[\x00-\x09\x0b-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]"
)


def escaped(text: str) -> str:
    """The text with control characters as JSON escapes, such as ``\\u001b``. Line breaks stay."""
    return _CONTROL.sub(_json_escape, text.replace("\r\n", "\n"))


def escaped_line(text: str) -> str:
    """Escape all control characters, including line breaks, so that the text stays on one line."""
    return _CONTROL.sub(_json_escape, text).replace("\n", "\\n")


def _json_escape(found: re.Match[str]) -> str:
    return json.dumps(found[0])[1:-1]


def escape_unencodable_output() -> None:
    """Let stdout escape the characters that its encoding lacks, as stderr does, and not fail."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")


def print_text(text: str) -> None:
    """Print escaped text on standard output."""
    _print(text, sys.stdout)


def print_error(text: str) -> None:
    """Print escaped text on standard error."""
    _print(text, sys.stderr)


def _print(text: str, stream: TextIO | None) -> None:
    if stream is not None:
        stream.write(escaped(text) + "\n")
        stream.flush()


def without_passwords(text: str) -> str:
    """The text with the user and the password of each URL hidden."""
    return re.sub(r"://.*@", "://***@", text, flags=re.DOTALL)


class ArgumentParser(argparse.ArgumentParser):
    """An argument parser whose error messages escape control characters and hide passwords."""

    def error(self, message: str) -> NoReturn:
        super().error(escaped(without_passwords(message)))


def safe_printer(write: Callable[[str], object]) -> Callable[[str], None]:
    """Wrap ``write`` so that it escapes the text and ignores output errors."""

    def write_if_possible(text: str) -> None:
        with suppress(*_FAILURES):
            write(escaped(text))

    return write_if_possible


def safe_console(stream: TextIO) -> Console:
    """A console for progress bars that ignores output errors."""
    return Console(file=cast("IO[str]", _ErrorIgnoringStream(stream)))


class _ErrorIgnoringStream(io.TextIOBase):
    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> int:
        with suppress(*_FAILURES):
            self._stream.write(text)
        return len(text)

    def flush(self) -> None:
        with suppress(*_FAILURES):
            self._stream.flush()

    def isatty(self) -> bool:
        return self._stream.isatty()
