"""Reads the password file, for the server and for the tools on its host."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from kvstore.errors import AccessError
from raft.util.text_file import read_text

DEFAULT_USER: Final = "default"  # for clients that give no user name


class PasswordFileError(AccessError):
    """The password file can't be used. The text says what to do."""


def read_passwords(path: Path) -> tuple[str, ...]:
    """The lines of a password file that are not blank. Raises PasswordFileError."""
    try:
        found = tuple(filter(str.strip, read_text(path).splitlines()))
    except (OSError, ValueError) as error:
        raise PasswordFileError(f"can't read the password file {path}: {error}") from None
    if not found:
        raise PasswordFileError(f"the password file {path} is empty: write a password into it")
    return found
