"""Reads small files that people edit, such as certificates.

Editors on Windows may put a byte order mark before the text. This module removes it.
"""

from __future__ import annotations

import codecs
from pathlib import Path


def read_text(path: Path) -> str:
    """The text of the file. Raises OSError, or ValueError if it is not UTF-8."""
    try:
        text = strip_bom(path.read_bytes()).decode()
    except UnicodeDecodeError as error:
        raise ValueError(f"save it as UTF-8 ({error})") from error
    if "\0" in text:
        raise ValueError("it has zero bytes, as UTF-16 does: save it as UTF-8")
    return text


def strip_bom(data: bytes) -> bytes:
    """Return ``data`` without a UTF-8 byte order mark. Raises ValueError for a UTF-16 mark."""
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        raise ValueError("it is UTF-16: save it as UTF-8")
    return data.removeprefix(codecs.BOM_UTF8)
