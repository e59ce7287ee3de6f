"""Parsers for numbers, sizes and words as Redis spells them in a redis.conf and in CONFIG SET."""

import re
from collections.abc import Callable
from typing import Final

from kvstore.errors import BadRequestError
from kvstore.protocol.arguments import INT64_MAX, parse_int, printable
from kvstore.text.units import parse_size

# Parses a value and returns it as CONFIG GET shows it. Raises ValueError with Redis' error text.
ValueParser = Callable[[bytes], str]

INT32_MAX: Final = 2**31 - 1


def parse_number(text: bytes, low: int, high: int = INT64_MAX) -> int:
    """Parse an integer from ``low`` to ``high``. Raises ValueError with Redis' error text."""
    try:
        value = parse_int(text)
    except BadRequestError:
        raise ValueError("argument couldn't be parsed into an integer") from None
    return _check_range(value, low, high)


def parse_bytes(text: bytes, low: int = 0) -> int:
    """Parse a size such as 64mb. As in Redis, 64m is 64,000,000 and "" is 0. Raises ValueError."""
    if not text:
        return _check_range(0, low, INT64_MAX)
    if match := re.fullmatch(rb"(\d{1,18})([kmg])", text.lower()):
        return _check_range(int(match[1]) * 1000 ** (1 + b"kmg".index(match[2])), low, INT64_MAX)
    try:
        size_bytes = parse_size(text.decode())
    except ValueError:
        raise ValueError("argument must be a memory value") from None
    return _check_range(size_bytes, low, INT64_MAX)


def _check_range(value: int, low: int, high: int) -> int:
    if not low <= value <= high:
        raise ValueError(f"argument must be between {low} and {high} inclusive")
    return value


def enum_parser(*choices: str) -> ValueParser:
    """Return a parser that accepts one of these words, in any case."""

    def parse(text: bytes) -> str:
        value = printable(text).lower()
        if value in choices:
            return value
        if choices == ("yes", "no"):
            raise ValueError("argument must be 'yes' or 'no'")
        raise ValueError(f"argument(s) must be one of the following: {', '.join(choices)}")

    return parse


YES_OR_NO: Final = enum_parser("yes", "no")
