"""Parses a line of a JSONL file, and the numbers, times and base64 in its fields.

A number must be a JSON number, because text such as "3.600" has different meanings in different
countries. The parsers of fields raise ValueError, with a message that begins with the value.
"""

import base64
import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, Final

from raft.util.json_input import DEPTH_MAX, parse_json

# The earliest accepted Unix time in milliseconds, which is in 1973. A smaller number is probably a
# duration, or a Unix time in seconds.
UNIX_MS_MIN: Final = 10**11
# A number between this (the year 2001) and UNIX_MS_MIN is probably a Unix time in seconds.
_UNIX_S_MIN: Final = 10**9


class FloatLiteral(float):
    """A float whose ``repr`` is its spelling in the file, such as 1.10."""

    __slots__ = ("_spelling",)

    def __init__(self, spelling: str) -> None:
        self._spelling = spelling

    def __repr__(self) -> str:
        return self._spelling


class _RepeatedNames(dict[str, Any]):
    """A JSON object with duplicate names. The dict has the last values, and ``pairs`` has all."""

    def __init__(self, pairs: list[tuple[str, Any]]) -> None:
        super().__init__(pairs)
        self.pairs = pairs


def _object_from_pairs(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    return found if len(found) == len(pairs) else _RepeatedNames(pairs)


_DECODER: Final = json.JSONDecoder(parse_float=FloatLiteral, object_pairs_hook=_object_from_pairs)


def parse_line(text: str) -> object:
    """Parse a line of JSON without losing details. Raises ValueError.

    If an object has a name twice, both values are kept. A float such as 1.10 keeps its spelling.
    """
    # The stored value may be nested DEPTH_MAX deep, and the line's ``{"key": ..., "value": ...}``
    # adds one level.
    return parse_json(text, _DECODER, depth_max=DEPTH_MAX + 1)


def all_pairs(members: Mapping[str, Any]) -> Iterable[tuple[str, Any]]:
    """Return all (name, value) pairs of a JSON object, including those with repeated names."""
    return members.pairs if isinstance(members, _RepeatedNames) else members.items()


def preview(value: object) -> str:
    """Return the value as JSON, shortened to 40 characters for an error message."""
    text = repr(value) if isinstance(value, float) else json.dumps(value, ensure_ascii=False)
    return text if len(text) <= 40 else f"{text[:37]}..."


def _parse_number(value: object, limit: float = 2**63) -> float:
    """Return a JSON number whose magnitude is below ``limit``. An integer stays an integer."""
    if isinstance(value, str):
        raise ValueError(f"{preview(value)} is not a number: write a number without quotes")
    if isinstance(value, bool) or not isinstance(value, int | float) or value != value:
        raise ValueError(f"{preview(value)} is not a number")
    if abs(value) >= limit:
        raise ValueError(f"{preview(value)} is too large")
    return value


def parse_whole_number(value: object) -> int:
    """Parse a non-negative integer."""
    found = _parse_number(value)
    if found < 0 or found != int(found):
        raise ValueError(f"{preview(value)} is not a whole number from 0 on")
    return int(found)


def parse_score(value: object) -> float:
    """Parse the score of a member of a sorted set, which may be "inf" or "-inf"."""
    if value in ("inf", "-inf"):
        return float(str(value))
    return float(_parse_number(value, 2**1024 - 2**970))  # from there on, a float is infinite


def parse_unix_ms(value: object) -> int:
    """Parse a Unix time in milliseconds, and drop its fraction."""
    found = int(_parse_number(value))
    if found < UNIX_MS_MIN:
        hint = "This looks like seconds: multiply it by 1000"
        if found < _UNIX_S_MIN:
            hint = "For no expiry write null"
        raise ValueError(f"{preview(value)} is not a Unix time in milliseconds. {hint}")
    return found


def from_base64(value: object) -> bytes:
    """Decode standard base64."""
    if isinstance(value, str):
        with suppress(ValueError):
            return base64.b64decode(value, validate=True)
    raise ValueError(f"{preview(value)} is not base64: use + and /, pad with =, and add no spaces")
