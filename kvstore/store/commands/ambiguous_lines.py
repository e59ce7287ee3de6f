"""Detects lines that would mean something else to Redis than in the plain-text protocol.

Here SET and CAS take the rest of the line as their value, but Redis reads options after the first
word. ``SET lock me NX EX 60`` could mean either, so it is refused. Sentences such as ``go get it``
or ``what you see is what you get`` are no valid options, and remain values.

This module does no I/O. ``kvstore/store/commands/text_protocol.py`` and the interactive prompt use it.
"""

import re
from collections.abc import Callable
from typing import Final

from kvstore.errors import BadRequestError
from kvstore.protocol.inline import LINE_BYTES_MAX, inline_arguments
from kvstore.store.commands.registry import COMMANDS

# Maps each option of SET to its argument's name in SET's usage text, or to "" if it takes none.
SET_OPTIONS: Final[dict[str, str]] = dict(
    re.findall(r"([A-Z]{2,}) ?([a-z]*)", COMMANDS["SET"].usage[len("SET") :])
)
_EXPIRIES: Final = [name for name, argument in SET_OPTIONS.items() if argument in ("s", "ms")]
_ANY_OPTION: Final = re.compile(
    rf"""\s["']?(?:{"|".join(SET_OPTIONS)})\b""".encode(), re.IGNORECASE
)
# Redis would reject ``hello world EX 60``, but whoever writes that wants an expiry.
_FINAL_EXPIRY: Final = re.compile(
    rf"\s(?:{'|'.join(_EXPIRIES)})\s+\d+(?:\s+(?:NX|XX|GET))*\s*\Z".encode()
)
_FINAL_EXPIRY_BYTES_MAX: Final = 64
_NUMBER: Final = re.compile(rb"[-+]?\d+(?:\.\d*)?")


class AmbiguousLineError(BadRequestError):
    """A line has two plausible meanings. The message says how to write each."""


def ends_with_expiry(rest: bytes) -> bool:
    """Return whether a value ends like ``EX 60``, in upper case."""
    return _FINAL_EXPIRY.search(rest[-_FINAL_EXPIRY_BYTES_MAX:]) is not None


def may_end_with_options(rest: bytes, first_word_end: Callable[[bytes], int]) -> bool:
    """Return whether the text after ``SET key`` could be a value that is followed by options.

    ``first_word_end(rest)`` returns the offset at which such a value would end.
    """
    if ends_with_expiry(rest):
        return True
    # Redis accepts no longer line, and searching a large value would stall the node.
    if len(rest) > LINE_BYTES_MAX or not _ANY_OPTION.search(rest):
        return False
    # The leading space keeps the words from being taken for an HTTP request.
    words = inline_arguments(b" " + rest[first_word_end(rest) :])
    return _are_options(words) if words else False


def _are_options(words: list[bytes]) -> bool:
    remaining = iter(words)
    for word in remaining:
        name = word.upper().decode(errors="replace")
        if name not in SET_OPTIONS:
            return False
        if SET_OPTIONS[name]:
            argument = next(remaining, None)
            if argument is None or (name in _EXPIRIES and not _NUMBER.fullmatch(argument)):
                return False
    return True
