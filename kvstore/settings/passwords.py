"""Reads the password file, for the server and for the tools on its host.

Each line that is not blank is a password. A line ``PASSWORD expires=TIME`` ends that password at an
ISO 8601 time, so that the overlap of a rotation ends by itself. The expiry also holds if another
line has the same password without one.

A line that only resembles an expiry is refused. As a password, it would be easy to guess, and the
password that it was meant for would be gone.
"""

import math
import os
import re
import time
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from kvstore.errors import AccessError
from raft.util.text_file import read_text

DEFAULT_USER: Final = "default"  # for clients that give no user name
_EXPIRING_LINE: Final = re.compile(r"(.*\S)\s+expires?(?:\s*=|[:\s]+(?=\d))(.*)", re.IGNORECASE)
_MISPLACED_EXPIRY: Final = re.compile(r"expir\w*\W{0,3}(?:[=:]|\s\d)", re.IGNORECASE)
# A date, an option, the start of a comment, or a word about expiring that something follows.
_ANNOTATION: Final = re.compile(
    r"(?:^|[\s=:(,;])\d{4}-\d\d-\d\d|\s(?:[\w-]+\s*=|#|expir\w*\W+\S)", re.IGNORECASE
)
_COMMENT: Final = re.compile(r"\s*#+(\s.*)?")


class PasswordFileError(AccessError):
    """The password file can't be used. The text says what to do."""


def read_passwords(path: Path) -> tuple[str, ...]:
    """Return the passwords of a file that have not expired. Raises PasswordFileError."""
    return select_unexpired(read_password_expiries(path), time.time())


def select_unexpired(expiries: Mapping[str, float], now_s: float) -> tuple[str, ...]:
    """Return the passwords that are still valid at the Unix time ``now_s``."""
    return tuple(password for password, expiry_s in expiries.items() if now_s < expiry_s)


def read_password_expiries(path: Path) -> dict[str, float]:
    """Return each password of a file with the Unix time at which it expires, or infinity.

    At least one password never expires. Raises PasswordFileError.
    """
    expiries: dict[str, float] = {}
    lines = _read_lines(path)
    for line in lines:
        password, expiry_s = line, math.inf
        if found := _EXPIRING_LINE.fullmatch(line):
            password, expiry_s = found[1], _parse_expiry(path, found[2].strip())
        # A file's only line can't be meant to expire, so that password may be any other text.
        if _MISPLACED_EXPIRY.search(password) or (len(lines) > 1 and _ANNOTATION.search(password)):
            raise PasswordFileError(
                f"a line of the password file {path} seems to have an expiry or a comment, which "
                "would be taken for a password. Write it as: PASSWORD expires=2030-01-31T18:00Z"
            )
        expiries[password] = min(expiry_s, expiries.get(password, math.inf))
    if math.inf not in expiries.values():
        raise PasswordFileError(
            f"every password in {path} has an expiry: add the new password on a line of its own"
        )
    return expiries


def _parse_expiry(path: Path, text: str) -> float:
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        # The message leaves the text out, because it may be part of a password.
        raise PasswordFileError(
            f"an expiry in the password file {path} is not a time: write it as in "
            "expires=2030-01-31T18:00Z"
        ) from None
    return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()


def _read_lines(path: Path) -> tuple[str, ...]:
    try:
        found = tuple(filter(str.strip, read_text(path).splitlines()))
    except PermissionError as error:
        why = why_unreadable(path, error)
        raise PasswordFileError(f"can't read the password file {path}: {why}") from None
    except (OSError, ValueError) as error:
        raise PasswordFileError(f"can't read the password file {path}: {error}") from None
    if not found:
        raise PasswordFileError(f"the password file {path} is empty: write a password into it")
    if len(found) > 1 and any(map(_COMMENT.fullmatch, found)):
        raise PasswordFileError(
            f"the password file {path} has a comment, which would be a password too: remove it"
        )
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
