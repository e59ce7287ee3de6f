"""Parses one line of a JSONL file into a key with its value, expiry and database.

Rule 1: a known field, such as ``expires_ms``, is never ignored. If it cannot be applied, the line
is refused with the reason.
Rule 2: an unknown field is ignored with a warning. Even ``ttl`` and ``db`` are ignored, because
they may be the user's own data, but the warning suggests ``expires_ms`` or ``database`` instead.

``kvstore/manager/import_export.py`` writes such lines, and has examples of them.
"""

import codecs
import difflib
import json
import re
from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final, NamedTuple

from kvstore.client import json_collections, json_fields
from kvstore.client.json_fields import all_pairs, preview
from kvstore.errors import BadRequestError
from kvstore.protocol.json_values import FloatWithSourceText, text_or_json_bytes
from kvstore.store.data.rdb.serialization import RdbValue

# The fields that can hold the value, each with the Redis type that it creates.
_TYPES: Final[dict[str, str]] = {
    **dict.fromkeys(("value", "text", "base64"), "string"),
    **{kind: kind.replace("sorted_set", "zset") for kind in json_collections.COLLECTION_KINDS},
}
_OPTIONS: Final = ("database", "expires_ms", json_collections.FIELD_EXPIRIES_FIELD)
# The known fields, keyed by name in lower case and without separators. So expiresMs is accepted for
# expires_ms.
_FIELDS: Final = {
    name.replace("_", ""): name for name in ("key", "key_base64", "type", *_TYPES, *_OPTIONS)
}
# The sets of names that most lines have, each with its field for the value. Such a line can't
# contradict itself, and so needs fewer checks.
_USUAL_NAMES: Final = {
    frozenset(("key", kind, *options)): kind
    for kind in _TYPES
    for options in ((), ("database",), ("expires_ms",), ("database", "expires_ms"))
}
_SEPARATORS: Final = re.compile(r"[\s_-]")
_OTHER_EXPIRY: Final = re.compile(
    r"(p?expir(e|es|y|ation)|p?ttl|timetolive|ex|px)"
    r"(at|in|on|after|time|date|timestamp)?(ms|millis|milliseconds|s|secs?|seconds)?"
)
_ONE_OBJECT_PER_LINE: Final = "Write one whole object on each line, as `jq -c` does"
_YEAR_10000_MS: Final = 253_402_300_800_000


class ParsedLine(NamedTuple):
    """A key with its value, expiry and database, as parsed from one line."""

    key: bytes
    content: RdbValue
    expires_ms: int = 0  # Unix time; 0 means that the key never expires
    database: int | None = None  # None if the line names no database
    notes: frozenset[str] = frozenset()  # warnings for the user, each shown once per file


def parse_entry(raw: bytes, key_field: str | None, now_ms: int) -> ParsedLine:
    """Parse one line. Raises BadRequestError with the reason if it is invalid.

    With ``key_field``, the line can be any JSON object. It is stored whole, and the value of that
    field is the key.
    """
    try:
        text = raw.removeprefix(codecs.BOM_UTF8).decode().strip()
        found = json_fields.parse_line(text)
        if isinstance(found, list):
            raise BadRequestError("an array: write one object on each line, as `jq -c '.[]'` does")
        if not isinstance(found, dict) or (key_field is not None and key_field not in found):
            raise BadRequestError(f"no object with {key_field or 'key and value'}")
        if key_field is None:
            return _parse_object(found, text, now_ms)
        text_or_json_bytes(found)  # raises ValueError for values that JSON forbids, such as NaN
        keys = {_parse_key(value) for name, value in all_pairs(found) if name == key_field}
        if len(keys) > 1:
            raise BadRequestError(f"{key_field} comes twice, with different values")
        return ParsedLine(keys.pop(), text.encode())
    except UnicodeDecodeError as error:
        raise BadRequestError(
            f"byte {error.start + 1} is not UTF-8: save the file as UTF-8"
        ) from None
    except json.JSONDecodeError as error:
        raise BadRequestError(
            f"no JSON: {error.msg} (column {error.colno}). {_ONE_OBJECT_PER_LINE}"
        ) from None
    except (ValueError, RecursionError) as error:
        raise BadRequestError(f"no JSON: {error}") from None


def _parse_object(found: dict[str, Any], text: str, now_ms: int) -> ParsedLine:
    notes: set[str] = set()
    if type(found) is dict and (kind := _USUAL_NAMES.get(frozenset(found))):
        fields, key, name = found, _parse_key(found["key"]), kind
    else:
        fields, names = _extract_known_fields(found, notes)
        key, kind = _choose_key_and_kind(found, fields, names, notes)
        name = names[kind]
    if kind == "value":
        content: RdbValue = _parse_value(found, text, name, notes)
    else:
        content = _parse_exported_value(fields, kind)
    database = _optional_field(fields, "database", json_fields.parse_whole_number)
    return ParsedLine(key, content, _expiry_ms(fields, now_ms, notes), database, frozenset(notes))


def _choose_key_and_kind(
    found: dict[str, Any], fields: dict[str, Any], names: dict[str, str], notes: set[str]
) -> tuple[bytes, str]:
    """Return the key, and the field that has the value. Raises BadRequestError if that is unclear."""
    keys = {_parse_key(fields["key"])} if "key" in fields else set()
    if (binary_key := _optional_field(fields, "key_base64", json_fields.from_base64)) is not None:
        keys.add(binary_key)
    kinds = [kind for kind in _TYPES if kind in fields]
    # Ignore value fields that are null. A file that was exported from a database table has a column
    # for every type ("list", "hash" and so on), and only one of them is filled in.
    kinds = [kind for kind in kinds if kind == "value" or fields[kind] is not None] or kinds
    if not keys or not kinds:
        has = ", ".join(map(preview, [*found][:5])) or "no fields"
        raise BadRequestError(f"no object with key and value: it has {has}")
    if len(keys) > 1:
        raise BadRequestError("key and key_base64 name different keys: remove one")
    kind, *others = kinds
    if others and kind != "value":
        raise BadRequestError(f"it has both {kind} and {others[0]}: remove one")
    filled = [other for other in others if fields[other] != ""]
    if filled and fields[kind] in (None, ""):
        raise BadRequestError(
            f"value is {preview(fields[kind])}, but {filled[0]} is filled: remove one"
        )
    # The field "value" takes precedence over fields such as "text" or "list". Warn that those other
    # fields are ignored.
    notes.update(f"The field {names[o]!r} is left out where there is a value." for o in others)
    _check_type(fields, kind, notes)
    return keys.pop(), kind


# ---- Names ---------------------------------------------------------------------------------------


def _extract_known_fields(
    found: dict[str, Any], notes: set[str]
) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the values of the known fields, and how the file spells their names.

    Both dicts are keyed by the canonical field name. Each unknown field adds a note to ``notes``.
    """
    fields: dict[str, Any] = {}
    names: dict[str, str] = {}
    for name, value in all_pairs(found):
        field, resembles = _resolve_field_name(name)
        # Ignore an unknown field. Also ignore a variant spelling such as "Value" if the line has
        # "value" too. Options such as expires_ms are the exception: both spellings are read, and
        # the next branch refuses different values.
        if field is None or (field != name and field in found and field not in _OPTIONS):
            hint = f" If it is meant as {resembles}, rename it." if resembles else ""
            notes.add(_ignored_field_note(name) + hint)
        elif field in fields and repr(fields[field]) != repr(value):
            raise BadRequestError(f"{field} comes twice, with different values")
        else:
            fields[field], names[field] = value, name
    return fields, names


@lru_cache(1024)
def _resolve_field_name(name: str) -> tuple[str | None, str]:
    """Map a field name in the file to a known field, ignoring case and separators.

    Return (field, "") for a known name. For an unknown name return (None, suggestion), where the
    suggestion is a similar known field or "".
    """
    normalized = _SEPARATORS.sub("", name).lower()
    if normalized in _FIELDS:
        return _FIELDS[normalized], ""
    close = difflib.get_close_matches(normalized, [o.replace("_", "") for o in _OPTIONS], 1, 0.82)
    field = _FIELDS[close[0]] if close else "database" if normalized == "db" else ""
    if field in ("database", json_collections.FIELD_EXPIRIES_FIELD):
        return None, field
    if field == "expires_ms" or _OTHER_EXPIRY.fullmatch(normalized):
        return None, "expires_ms (Unix time in milliseconds)"
    return None, ""


def _ignored_field_note(name: str) -> str:
    return f"The field {name!r:.40} means nothing here and is left out."


def _optional_field[T](fields: dict[str, Any], name: str, parse: Callable[[object], T]) -> T | None:
    """The value of an optional field; None if it has none. Raises BadRequestError."""
    try:
        return None if fields.get(name) is None else parse(fields[name])
    except ValueError as error:
        raise BadRequestError(f"{name}: {error}") from None


# ---- Expiry and type -----------------------------------------------------------------------------


def _expiry_ms(fields: dict[str, Any], now_ms: int, notes: set[str]) -> int:
    """Return the Unix time in milliseconds at which the key expires, or 0 for never."""
    expires_ms = _optional_field(fields, "expires_ms", json_fields.parse_unix_ms) or 0
    if 0 < expires_ms <= now_ms:
        notes.add("Some keys have expired already. They are deleted at once.")
    if expires_ms >= _YEAR_10000_MS:
        notes.add("Some keys expire after the year 9999. Is expires_ms in milliseconds there?")
    return expires_ms


def _check_type(fields: dict[str, Any], kind: str, notes: set[str]) -> None:
    """Raise BadRequestError if ``type`` or the field expiries contradict the value's type."""
    if kind != "hash" and fields.get(json_collections.FIELD_EXPIRIES_FIELD) is not None:
        raise BadRequestError(
            f"{json_collections.FIELD_EXPIRIES_FIELD} belongs to a hash, not to {kind}"
        )
    if fields.get("type") is None:
        return
    declared = str(fields["type"]).strip().lower().replace("zset", "sorted_set")
    if declared != "string" and declared not in json_collections.COLLECTION_KINDS:
        notes.add(_ignored_field_note("type"))
    elif _TYPES.get(declared, declared) != _TYPES[kind]:
        wanted = "value" if declared == "string" else declared
        raise BadRequestError(
            f"type is {preview(fields['type'])}, but the field {kind} makes a {_TYPES[kind]}: rename that "
            f"field to {wanted}, or remove type"
        )


# ---- Keys and values -----------------------------------------------------------------------------


def _parse_key(key: object) -> bytes:
    """The key as bytes. Raises BadRequestError or ValueError."""
    if type(key) not in (str, int):
        raise BadRequestError(f"the key is neither text nor an integer: {preview(key)}")
    return str(key).encode()


def _parse_exported_value(fields: dict[str, Any], kind: str) -> RdbValue:
    """Parse a ``text``, ``base64`` or collection field. Raises BadRequestError or ValueError."""
    value = fields[kind]
    if kind in json_collections.COLLECTION_KINDS:
        return json_collections.from_json(
            kind, value, fields.get(json_collections.FIELD_EXPIRIES_FIELD)
        )
    if not isinstance(value, str):
        raise BadRequestError(f"{kind} is not text: {preview(value)}")
    return (
        value.encode()
        if kind == "text"
        else _optional_field(fields, kind, json_fields.from_base64) or b""
    )


def _parse_value(found: dict[str, Any], text: str, name: str, notes: set[str]) -> bytes:
    """Return the bytes to store for the field ``value``, which this line spells as ``name``.

    Raises ValueError if the value is not valid JSON. NaN is accepted, because Python's ``json``
    writes it, so an export may have it.
    """
    value = found[name]
    if isinstance(value, (dict, list)):
        try:
            _FINITE_JSON.encode(value)
        except ValueError:
            notes.add("A document with NaN or Infinity is no JSON: it is stored as text.")
        # Store the JSON text exactly as it is in the file. Encoding it again would round long
        # decimals, and turn 1.10 into 1.1.
        return _raw_json_field_text(found, text, name).encode()
    if isinstance(value, float):
        value = FloatWithSourceText(_raw_json_field_text(found, text, name))
    return text_or_json_bytes(value)


_JSON: Final = json.JSONDecoder()
_FINITE_JSON: Final = json.JSONEncoder(allow_nan=False, check_circular=False)
# What comes before a member's value in valid JSON: a brace or a comma, the name, and a colon.
_BEFORE_VALUE: Final = re.compile(r'\s*[{,]\s*"(?:[^"\\]++|\\.)*+"\s*:\s*')


def _raw_json_field_text(found: dict[str, Any], document: str, name: str) -> str:
    """Return the source text of a JSON object's member. If the name repeats, the last wins.

    ``found`` is the parsed ``document``, which must end with its closing brace.
    """
    text, end = "", 0
    members = [*all_pairs(found)]
    for number, (member, _) in enumerate(members, start=1):
        before = _BEFORE_VALUE.match(document, end)
        assert before is not None
        start = before.end()
        # The last value ends at the brace, so it need not be parsed again.
        end = -1 if number == len(members) else _JSON.raw_decode(document, start)[1]
        if member == name:
            text = document[start:end].rstrip()
    return text
