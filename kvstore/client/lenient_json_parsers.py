"""Lenient parsers for JSON written by people and other tools: numbers, times, base64.

Any unambiguous value is accepted: ``2``, ``2.0`` and ``"2"`` are the same number. Otherwise the
parsers raise ValueError, with a message that begins with the value.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterable, Mapping
from decimal import Decimal
from typing import Any, Final

from raft.util.json_input import DEPTH_MAX, parse_json

_NUMBER: Final = re.compile(r"[+-]?(\d{1,400}(\.\d*)?|\.\d+)([eE][+-]?\d{1,3})?", re.ASCII)
_MAY_BE_THOUSANDS: Final = re.compile(r"[1-9]\d{0,2}\.\d{3}")  # 3.600 is 3600 in many countries
_INFINITY: Final = re.compile(r"[+-]?inf(inity)?", re.IGNORECASE)
_URL_SAFE: Final = str.maketrans("-_", "+/")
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


def is_blank(value: object) -> bool:
    """Whether a field is null or blank text, which is how empty spreadsheet cells export."""
    return value is None or (isinstance(value, str) and not value.strip())


def parse_number(value: object) -> Decimal:
    """Return the exact value of a JSON number, or of a string that contains a number."""
    text = str(value).strip() if isinstance(value, str | int | float) else ""
    if not _NUMBER.fullmatch(text):
        raise ValueError(f"{preview(value)} is not a number")
    return Decimal(text)


def parse_whole_number(value: object) -> int:
    """Parse a non-negative integer.

    A string such as "3.000" is refused, because its dot may be a thousands separator.
    """
    if isinstance(value, str) and _MAY_BE_THOUSANDS.fullmatch(value.strip()):
        raise ValueError(
            f"{preview(value)} is ambiguous: write it without quotes, or without the dot"
        )
    found = parse_number(value)
    if found < 0 or found != int(found):
        raise ValueError(f"{preview(value)} is not a whole number from 0 on")
    return _as_int64(found, value)


def _as_int64(found: Decimal, value: object) -> int:
    if found >= 2**63:
        raise ValueError(f"{preview(value)} is too large")
    return int(found)


def parse_score(value: object) -> float:
    """The score of a member of a sorted set, which may be "inf" or "-inf"."""
    if isinstance(value, str | float) and _INFINITY.fullmatch(str(value).strip()):
        return float(value)
    found = float(parse_number(value))
    if abs(found) == float("inf"):
        raise ValueError(f"{preview(value)} is too large for a score")
    return found


def parse_unix_ms(value: object) -> int:
    """A Unix time in milliseconds, without its fraction."""
    found = _as_int64(parse_number(value), value)
    if found < UNIX_MS_MIN:
        hint = "This looks like seconds: multiply it by 1000"
        if found < _UNIX_S_MIN:
            hint = "For no expiry write null"
        raise ValueError(f"{preview(value)} is not a Unix time in milliseconds. {hint}")
    return found


def from_base64(value: object) -> bytes:
    """Decode standard or URL-safe base64. Line breaks and missing padding are accepted."""
    if isinstance(value, str):
        text = "".join(value.split()).translate(_URL_SAFE)
        try:
            return base64.b64decode(text + "=" * (-len(text) % 4), validate=True)
        except ValueError:
            pass
    raise ValueError(f"{preview(value)} is not base64")
