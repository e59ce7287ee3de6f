"""Reads the small text files that people edit, such as settings and passwords.

Such a file is UTF-8. It may have a byte order mark, and its lines may end with LF, CRLF or CR.
"""

from contextlib import suppress
from io import BytesIO, TextIOWrapper
from pathlib import Path
from typing import Final

NOT_UTF8: Final = "it is not UTF-8: save it as UTF-8"
FILE_BYTES_MAX: Final = 16 * 1024**2


def read_text(path: Path, errors: str = "strict") -> str:
    """Return the file's text, with LF as its line end. ``errors`` is as for ``open``.

    Raises OSError, or ValueError if the file is not UTF-8 or is too large.
    """
    with path.open("rb") as file:
        data = file.read(FILE_BYTES_MAX + 1)
    if len(data) > FILE_BYTES_MAX:
        raise ValueError(f"it has more than {FILE_BYTES_MAX >> 20} MiB")
    # UTF-16 without a byte order mark would decode as UTF-8, with a zero byte beside each letter.
    if b"\0" not in data:
        with suppress(UnicodeDecodeError):
            return TextIOWrapper(BytesIO(data), "utf-8-sig", errors).read()
    raise ValueError(NOT_UTF8)


def read_byte_lines(path: Path) -> list[bytes]:
    """Return the stripped lines of a file that may also hold other bytes, as those of Redis may.

    Raises OSError, or ValueError if the file is UTF-16 or is too large.
    """
    data = read_text(path, "surrogateescape").encode(errors="surrogateescape")
    return [line.strip() for line in data.splitlines()]
