"""Overwrites the secrets in this process's command line, which every user can read with ``ps``.

Rule 1: each secret byte becomes a ``*``, and all else stays. ``kv-cluster`` and the image's health
check parse the command line of a running node.

Rule 2: ``sys.argv`` is a copy, and keeps the secrets.

A program calls this first in its ``main``. Until then, the secrets are visible, as with Redis.
"""

import ctypes
import os
import re
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

# Matches a flag whose values are secret. As in Redis, "--name value" may be a single argument.
_SECRET_FLAG: Final = re.compile(
    rb"--(requirepass|masterauth|primaryauth|tls-(client-)?key-file-pass|user|backup-command)(=|\s+|$)",
    re.IGNORECASE,
)
_URL_LOGIN: Final = re.compile(rb"(?<=://).*(?=@)|(?<=[?&]password=).*", re.DOTALL)
# The positions of arg_start and arg_end in /proc/self/stat, counted after the program's name.
_ARGUMENT_FIELDS: Final = slice(45, 47)


def hide_secrets(argv: Sequence[str]) -> None:
    """Hide the passwords and commands in ``argv``, the arguments of this process."""
    words = [*map(os.fsencode, argv)]
    _overwrite(words, mask_secrets(words))


def hide_all(argv: Sequence[str]) -> None:
    """Hide all of ``argv``, for a program whose arguments are keys and values."""
    words = [*map(os.fsencode, argv)]
    _overwrite(words, [*map(_mask, words)])


def mask_secrets(words: Sequence[bytes]) -> list[bytes]:
    """Return the arguments with a ``*`` for each secret byte."""
    masked = []
    is_secret = needs_value = False
    for word in words:
        # The first value of a flag may begin with dashes.
        if needs_value or (is_secret and not word.startswith(b"--")):
            masked.append(_mask(word))
            needs_value = False
        elif flag := _SECRET_FLAG.match(word):
            masked.append(flag[0] + _mask(word[flag.end() :]))
            is_secret, needs_value = True, flag[0] == word and not word.endswith(b"=")
        else:
            masked.append(_URL_LOGIN.sub(lambda found: _mask(found[0]), word))
            is_secret = False
    return masked


def _mask(secret: bytes) -> bytes:
    return b"*" * len(secret)


def _overwrite(words: Sequence[bytes], masked: Sequence[bytes]) -> None:
    """Replace the end of the command line. Do nothing if it does not end with ``words``."""
    old, new = (b"".join(word + b"\0" for word in each) for each in (words, masked))
    if old == new:
        return
    with suppress(OSError, ValueError, AttributeError):  # /proc may be missing or incomplete.
        start, end = _find_arguments()
        if end - start >= len(old) and ctypes.string_at(end - len(old), len(old)) == old:
            ctypes.memmove(end - len(old), new, len(new))


def _find_arguments() -> tuple[int, int]:
    """Return the addresses at which the command line begins and ends in this process's memory."""
    if sys.platform == "darwin":
        libc = ctypes.CDLL(None)
        libc._NSGetArgv.restype = ctypes.POINTER(ctypes.POINTER(ctypes.c_void_p))
        pointers = libc._NSGetArgv()[0]
        last = pointers[len(sys.orig_argv) - 1]
        return pointers[0], last + len(ctypes.string_at(last)) + 1
    fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
    start, end = map(int, fields[_ARGUMENT_FIELDS])
    return start, end
