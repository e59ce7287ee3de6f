"""Rules for which stored values are JSON. Any other value is text.

The store holds bytes. The client library converts them to Python values and back, and the
plain-text protocol shows them as JSON. Both follow the rules here.

*JSON* is strict here: no NaN, no Infinity, no number beyond a float's range, at most 256 levels
deep. A value that is one number has to be spelled as people write it: 19.90, but 1e3 and -0 are
text.
So is, for the client library, an object that has a key twice: to read it would lose one.

No I/O.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Collection
from operator import add
from typing import Final, SupportsFloat

from raft.util.json_input import DEPTH_MAX, parse_json


class FloatWithSourceText(float):
    """A number that remembers how it was spelled, because ``float`` would spell it otherwise.

    So the price 19.90 is a number as 19.95 is, and ``str`` of the version 1.10 is "1.10". It is equal
    to the float of its value. What is computed from it is a plain float; ``Decimal(str(price))`` has
    all digits.
    """

    __slots__ = ("_spelling",)
    _spelling: str

    def __new__(cls, spelling: str | SupportsFloat) -> FloatWithSourceText:
        """Raises ValueError if JSON has no such number."""
        if not isinstance(spelling, str):  # ``statistics`` gives its results the type of the data
            return float(spelling)  # type: ignore[return-value]
        number = super().__new__(cls, spelling)
        if not _SPELLING.fullmatch(spelling) or math.isinf(number):
            raise ValueError(f"{spelling[:20]!r} is no number of JSON, or beyond a float")
        number._spelling = spelling
        return number

    def __repr__(self) -> str:
        return self._spelling

    def __reduce__(self) -> tuple[type[FloatWithSourceText], tuple[str]]:
        return FloatWithSourceText, (self._spelling,)  # for pickle and copy


def json_or_text(value: bytes) -> object:
    """Decode a stored value as JSON, or else as text.

    Bytes that are not UTF-8 are kept as surrogates (PEP 383), so that nothing is lost.
    """
    try:
        return _parse_strict(value.decode(), _JSON_WITHOUT_LOSS)
    except ValueError:
        return value.decode("utf-8", "surrogateescape")


def text_or_json_bytes(value: object) -> bytes:
    """The text to store so that ``json_or_text`` gives ``value`` again, with its type.

    Text is stored as it is, unless it would be read as JSON. Then, like all other values, it is
    stored as JSON. That includes text such as 1.10, which other readers of JSON take for a number.
    Raises ValueError or TypeError for what JSON can't hold.
    """
    if isinstance(value, str) and (data := _encode_unless_json(value)) is not None:
        return data
    if isinstance(value, FloatWithSourceText) and not _DECIMAL.fullmatch(str(value)):
        value = float(value)  # alone, 1e3 would be text
    # First: encoding too deep a value can crash the process.
    holds_spelling = _has_float_with_source_text(value)
    try:
        text = _dump_keeping_float_text(value) if holds_spelling else _COMPACT_JSON.encode(value)
    except RecursionError as error:  # the caller itself stands deep in the stack
        raise ValueError("nested too deep") from error
    # A lone surrogate is written as JSON escapes it: \ud800.
    return text.encode("utf-8", "backslashreplace")


def _dump_keeping_float_text(value: object) -> str:
    """Encode like ``_COMPACT_JSON``, but keep the spelling of each FloatWithSourceText."""
    if isinstance(value, FloatWithSourceText):
        return str(value)
    if isinstance(value, dict):
        # The encoder knows which keys that are no text have one.
        names = (_COMPACT_JSON.encode({key: 0})[1:-2] for key in value)
        return f"{{{','.join(map(add, names, map(_dump_keeping_float_text, value.values())))}}}"
    if isinstance(value, list | tuple):
        return f"[{','.join(map(_dump_keeping_float_text, value))}]"
    return _COMPACT_JSON.encode(value)


def _encode_unless_json(text: str) -> bytes | None:
    """The text as bytes; None if those would be read as something else."""
    try:
        data = text.encode("utf-8", "surrogateescape")
        if data.decode("utf-8", "surrogateescape") != text:
            return None
    except UnicodeEncodeError:  # a lone surrogate, which JSON can escape
        return None
    try:
        _parse(data.decode(), _JSON)
    except ValueError:
        return data
    return None


def read_json(text: str) -> object:
    """Parse ``text`` as JSON. Raises ValueError if it counts as text.

    An object may have a key twice: this is for showing ``text`` itself, which loses nothing.
    """
    return _parse_strict(text, _JSON)


def _parse_strict(text: str, decoder: json.JSONDecoder) -> object:
    found = _parse(text, decoder)
    if isinstance(found, str | dict | list) or text in (repr(found), *_LITERALS):
        return found
    # Within documents decimals are plain floats, as other readers of JSON have them.
    if isinstance(found, float) and _DECIMAL.fullmatch(text):
        return FloatWithSourceText(text)
    raise ValueError("not the canonical spelling of a JSON value")


def _parse(text: str, decoder: json.JSONDecoder) -> object:
    if not _START.match(text):
        raise ValueError("no JSON value begins like this")
    return parse_json(text, decoder)


_LITERALS: Final = ("true", "false", "null")
_DECIMAL: Final = re.compile(r"-?(?:0|[1-9][0-9]*)\.[0-9]+")
_SPELLING: Final = re.compile(r"-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][+-]?[0-9]+)?")
# The characters that JSON can begin with. Most text does not begin so, and to try it would take
# three times as long.
_START = re.compile(r'[ \t\n\r]*+(?:[{\["0-9-]|true|false|null)')


def _has_float_with_source_text(value: object) -> bool:
    """Whether ``value`` contains a FloatWithSourceText. Raises ValueError if nested too deep."""
    found = type(value) is FloatWithSourceText
    # What is yet to be looked at, by level. Depth first: so a list that holds itself is soon too deep.
    levels = [[value]]
    while levels:
        if not levels[-1]:
            levels.pop()
        elif children := _children(levels[-1].pop()):
            if len(levels) > DEPTH_MAX:
                raise ValueError(f"nested more than {DEPTH_MAX} deep")
            found = found or FloatWithSourceText in map(type, children)
            levels.append([child for child in children if isinstance(child, dict | list | tuple)])
    return found


def _children(value: object) -> Collection[object]:
    if isinstance(value, dict):
        return value.values()
    return value if isinstance(value, list | tuple) else ()


def _parse_finite_float(text: str) -> float:
    number = float(text)
    if math.isinf(number):
        raise ValueError(f"{text[:20]} is beyond a float")
    return number


def _reject_constant(name: str) -> object:
    raise ValueError(f"{name} is not JSON")


def _dict_without_duplicates(members: list[tuple[str, object]]) -> dict[str, object]:
    found = dict(members)
    if len(found) < len(members):
        raise ValueError("an object has a key twice")
    return found


# Made once: json.loads and json.dumps with options make a decoder or encoder for each call.
_JSON = json.JSONDecoder(parse_float=_parse_finite_float, parse_constant=_reject_constant)
_JSON_WITHOUT_LOSS = json.JSONDecoder(
    parse_float=_parse_finite_float,
    parse_constant=_reject_constant,
    object_pairs_hook=_dict_without_duplicates,
)
_COMPACT_JSON = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"))
