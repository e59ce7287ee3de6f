"""Rules for which stored values are JSON. Any other value is text.

The store holds bytes. The client library converts them to Python values and back, and the
plain-text protocol shows them as JSON. Both follow the rules here.

*JSON* is strict here: no NaN, no Infinity, no number beyond a float's range, and at most 256 levels
of nesting. A value that is a single number must be in ordinary notation: 19.90 is a number, but 1e3
and -0 are text. The client library also treats an object with a duplicate key as text, because
decoding it would lose one of the values.

This module does no I/O.
"""

import json
import math
import re
from collections.abc import Iterator
from operator import add
from typing import Any, Final, SupportsFloat

from raft.util.json_input import DEPTH_MAX, parse_json


class FloatWithSourceText(float):
    """A float that remembers how it was written: ``str`` of 19.90 is "19.90", not "19.9".

    A stored value that looks like a number may really be text, such as the version 1.10. This class
    suits both uses. It compares equal to the plain float, and arithmetic on it gives plain floats.
    ``Decimal(str(value))`` keeps all digits.
    """

    __slots__ = ("_spelling",)
    _spelling: str

    def __new__(cls, spelling: str | SupportsFloat) -> FloatWithSourceText:
        """Raise ValueError unless ``spelling`` is a JSON number within the range of a float."""
        # ``spelling`` may also be a number, because ``statistics.mean`` and similar functions call
        # ``type(value)(result)``. Return a plain float in that case.
        if not isinstance(spelling, str):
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
    """Encode a value for storing, so that ``json_or_text`` returns the same value and type.

    Most strings are stored as they are. A string that is valid JSON, such as "12" or "1e3", is
    stored with JSON quotes, so that no reader takes it for another type. All other values are
    stored as JSON.

    Raises ValueError or TypeError if JSON can't represent the value.
    """
    if isinstance(value, str) and (data := _encode_unless_json(value)) is not None:
        return data
    if isinstance(value, FloatWithSourceText) and not _DECIMAL.fullmatch(str(value)):
        # ``json_or_text`` treats a value in exponent notation, such as 1e3, as text. So drop the
        # spelling, and store 1000.0.
        value = float(value)
    # This call raises ValueError if the value is nested too deeply. It must come before the
    # encoding, because encoding such a value can crash the process.
    holds_spelling = _has_float_with_source_text(value)
    try:
        text = _dump_keeping_float_text(value) if holds_spelling else _COMPACT_JSON.encode(value)
    except RecursionError as error:  # the caller's own stack is already deep
        raise ValueError("nested too deep") from error
    # "backslashreplace" writes a lone surrogate as \ud800, which is also its escape in JSON.
    return text.encode("utf-8", "backslashreplace")


def _dump_keeping_float_text(value: object) -> str:
    """Encode like ``_COMPACT_JSON``, but keep the spelling of each FloatWithSourceText."""
    if isinstance(value, FloatWithSourceText):
        return str(value)
    if isinstance(value, dict):
        # Let the encoder convert each key, because it knows how to turn keys such as 1 or None into
        # strings.
        names = (_COMPACT_JSON.encode({key: 0})[1:-2] for key in value)
        return f"{{{','.join(map(add, names, map(_dump_keeping_float_text, value.values())))}}}"
    if isinstance(value, list | tuple):
        return f"[{','.join(map(_dump_keeping_float_text, value))}]"
    return _COMPACT_JSON.encode(value)


def _encode_unless_json(text: str) -> bytes | None:
    """Encode text as UTF-8. Return None if reading the bytes back would not give this string.

    For example, the text "12" would be read back as a number.
    """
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


def check_json(text: str) -> object:
    """Raise ValueError unless ``text`` is strict JSON, for callers that show ``text`` itself.

    NaN is refused. So is a text that is just a number in an unusual spelling, such as ``1e3``. An
    object may have the same key twice. The result has the value's type and keys, but its floats may
    be None.
    """
    if len(text) < _LONG_DOCUMENT_CHARS_MIN or text[0] not in "[{":
        return _parse_strict(text, _JSON)
    # Converting floats takes most of the parser's time, so collect their spellings instead. Only a
    # very long one, or one with a positive exponent, can be beyond a float.
    floats: list[str] = []
    found = _parse(
        text, json.JSONDecoder(parse_float=floats.append, parse_constant=_reject_constant)
    )
    has_exponent = "e" in "".join(floats).lower().replace("e-", "")
    is_long = max(map(len, floats), default=0) > _FLOAT_DIGITS_MAX
    if (has_exponent or is_long) and any(map(math.isinf, map(float, floats))):
        raise ValueError("a number is beyond a float")
    return found


def _parse_strict(text: str, decoder: json.JSONDecoder) -> object:
    found = _parse(text, decoder)
    if isinstance(found, str | dict | list) or text in (repr(found), *_LITERALS):
        return found
    # If the whole value is a decimal such as 19.90, remember how it was written. A number inside a
    # JSON array or object becomes a plain float.
    if isinstance(found, float) and _DECIMAL.fullmatch(text):
        return FloatWithSourceText(text)
    raise ValueError("not the canonical spelling of a JSON value")


def _parse(text: str, decoder: json.JSONDecoder) -> object:
    if not _START.match(text):
        raise ValueError("no JSON value begins like this")
    return parse_json(text, decoder)


_LONG_DOCUMENT_CHARS_MIN: Final = 1024  # for a shorter text, a decoder of its own does not pay
_FLOAT_DIGITS_MAX: Final = 308  # a float can hold any number with this many digits
_CHILDREN_PER_STEP: Final = 1000
_LITERALS: Final = ("true", "false", "null")
_DECIMAL: Final = re.compile(r"-?(?:0|[1-9][0-9]*)\.[0-9]+")
_SPELLING: Final = re.compile(r"-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][+-]?[0-9]+)?")
# Matches the start of a JSON value. It rules out most plain text, three times as fast as a failed
# attempt to parse the text would.
_START = re.compile(r'[ \t\n\r]*+(?:[{\["0-9-]|true|false|null)')


def _has_float_with_source_text(value: object) -> bool:
    """Whether ``value`` contains a FloatWithSourceText. Raises ValueError if nested too deep."""
    found = False
    # A stack with the containers still to visit at each depth. The search is depth-first, so a list
    # that contains itself reaches the depth limit quickly.
    levels: list[Iterator[Any]] = [iter([[value]])]
    while levels:
        # Take the children of many containers together, because their types are collected in C.
        children: list[object] = []
        for each in levels[-1]:
            children += each.values() if isinstance(each, dict) else each
            if len(children) >= _CHILDREN_PER_STEP:
                break
        if not children:
            levels.pop()
            continue
        if len(levels) - 1 > DEPTH_MAX:
            raise ValueError(f"nested more than {DEPTH_MAX} deep")
        types = set(map(type, children))
        found = found or FloatWithSourceText in types
        if nesting := {each for each in types if issubclass(each, (dict, list, tuple))}:
            levels.append(iter([child for child in children if type(child) in nesting]))
    return found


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


# These are created once, because json.loads and json.dumps with options would create a new decoder
# or encoder for each call.
_JSON = json.JSONDecoder(parse_float=_parse_finite_float, parse_constant=_reject_constant)
_JSON_WITHOUT_LOSS = json.JSONDecoder(
    parse_float=_parse_finite_float,
    parse_constant=_reject_constant,
    object_pairs_hook=_dict_without_duplicates,
)
_COMPACT_JSON = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"))
