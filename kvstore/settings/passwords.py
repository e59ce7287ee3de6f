"""Reads the password file, for the server and for the tools on its host."""

from __future__ import annotations

import os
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
    except PermissionError as error:
        why = why_unreadable(path, error)
        raise PasswordFileError(f"can't read the password file {path}: {why}") from None
    except (OSError, ValueError) as error:
        raise PasswordFileError(f"can't read the password file {path}: {error}") from None
    if not found:
        raise PasswordFileError(f"the password file {path} is empty: write a password into it")
    return found


def why_unreadable(path: Path, error: OSError) -> str:
    """Explain why a file can't be read.

    If the user may not enter one of the file's parent directories, name that directory. This cause
    is easily overlooked.
    """
    if not isinstance(error, PermissionError):
        return str(error.strerror)
    parents = reversed(path.absolute().parents)
    closed = next((each for each in parents if not os.access(each, os.X_OK)), None)
    what = f"enter the directory {closed}" if closed else "read the file"
    user = os.getuid()
    return f"{error.strerror}. User {user} must be able to {what}, as after chown {user} {closed or path}"
