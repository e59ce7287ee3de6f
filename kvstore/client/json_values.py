"""Converts collections to and from the readable JSON of exports.

    {"list": ["a", "b"]}                {"hash": {"name": "Ann"}, "fields_expire_ms": {"name": 1797850757000}}
    {"set": ["a", "b"]}                 {"sorted_set": {"ann": 1.5, "bob": "inf"}}
    {"stream": {"entries": [{"id": "5-1", "fields": {"name": "Ann"}}], "last_id": "5-1", ...}}

Bytes that are not UTF-8 are written as ``{"base64": "..."}``. An object can't have such names, nor
one name twice: it is then written as a list of pairs, ``[[name, value], ...]``.

``kvstore/manager/export.py`` writes these fields, and ``kvstore/client/json_lines.py`` reads them.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Iterable, Iterator
from math import isfinite
from typing import Final, TypeVar, cast

from kvstore.client.json_fields import (
    UNIX_MS_MIN,
    all_pairs,
    from_base64,
    is_blank,
    score,
    shown,
    unix_ms,
    whole_number,
)
from kvstore.data.rdb.serialization import (
    Content,
    ExpiringHashValue,
    Group,
    HashValue,
    ListValue,
    Pending,
    SetValue,
    SortedSetValue,
    StreamEntry,
    StreamValue,
)
from kvstore.data.stream.ids import format_id, parse_id
from kvstore.errors import BadRequestError

T = TypeVar("T")

KINDS: Final = ("list", "set", "hash", "sorted_set", "stream")
DEADLINES: Final = "fields_expire_ms"
_WHOLE_MAX: Final = 2**53  # beyond it, a float can't tell neighbours apart

# ---- Writing -------------------------------------------------------------------------------------


def to_json(content: Content) -> dict[str, object]:
    """The fields that stand for a collection."""
    match content:
        case ListValue():
            return {"list": [*map(_text, content)]}
        case SetValue():
            return {"set": [*map(_text, content)]}
        case HashValue():
            return {"hash": _object((name, _text(value)) for name, value in content)}
        case ExpiringHashValue():
            return {
                "hash": _object((name, _text(value)) for name, value, _ in content),
                # An earlier time has passed all the same, but would be read as a mistake.
                DEADLINES: _object((name, max(ms, UNIX_MS_MIN)) for name, _, ms in content if ms),
            }
        case SortedSetValue():
            return {"sorted_set": _object((name, _score(number)) for name, number in content)}
        case StreamValue():
            return {"stream": _stream(content)}
    raise TypeError("a string is no collection")


def _text(data: bytes) -> object:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(data).decode()}


def _object(pairs: Iterable[tuple[bytes, object]]) -> object:
    texts = [(_text(name), value) for name, value in pairs]
    names = {name for name, _ in texts if isinstance(name, str)}
    return dict(cast("list[tuple[str, object]]", texts)) if len(names) == len(texts) else texts


def _score(number: float) -> object:
    if not isfinite(number):
        return str(number)
    return int(number) if number.is_integer() and abs(number) < _WHOLE_MAX else number


def _stream(stream: StreamValue) -> dict[str, object]:
    return {
        "entries": [
            {
                "id": _id(number),
                "fields": _object(zip(words[::2], map(_text, words[1::2]), strict=True)),
            }
            for number, words in stream.entries
        ],
        "last_id": _id(stream.last_id),
        "last_deleted_id": _id(stream.deleted_id_max),
        "entries_added": stream.entries_added,
        "groups": [
            {
                "name": _text(group.name),
                "last_id": _id(group.last_id),
                "entries_read": group.entries_read,
                "consumers_seen_ms": _object(group.consumers.items()),
                "pending": [
                    {
                        "id": _id(pending.id),
                        "consumer": _text(pending.consumer),
                        "delivered_ms": pending.delivered_ms,
                        "deliveries": pending.deliveries,
                    }
                    for pending in group.pending
                ],
            }
            for group in stream.groups
        ],
    }


def _id(number: int) -> str:
    return format_id(number).decode()


# ---- Reading -------------------------------------------------------------------------------------


def from_json(kind: str, value: object, deadlines: object = None) -> Content:
    """Parse the collection in the field ``kind``, with a hash's expiries. Raises BadRequestError."""
    name = kind.replace("_", " ")
    if value in ([], {}) and kind != "stream":
        raise BadRequestError(f"a {name} can't be empty")
    try:
        match kind:
            case "list":
                return ListValue(map(_bytes, _elements(value)))
            case "set":
                return SetValue(dict.fromkeys(map(_bytes, _elements(value))))
            case "hash":
                return _read_hash(value, deadlines)
            case "sorted_set":
                return SortedSetValue(_mapping(value, score).items())
            case _:
                return _read_stream(value)
    except KeyError as error:
        raise BadRequestError(f"this is no {name}: {error} is missing") from error
    except (TypeError, ValueError) as error:
        raise BadRequestError(f"this is no {name}: {error}") from error


def _bytes(value: object) -> bytes:
    if isinstance(value, dict) and "base64" in value:
        return from_base64(_members(value, "base64")["base64"])
    if isinstance(value, bool) or not isinstance(value, str | int | float):
        raise TypeError(f"{shown(value)} is neither text nor a number")
    return str(value).encode()


def _elements(value: object) -> list[object]:
    if not isinstance(value, list):
        raise TypeError(f"{shown(value)} is not in brackets")
    return value


def _members(value: object, *names: str) -> dict[str, object]:
    """The members of an object that are not null. It may have only these names, each one once."""
    if not isinstance(value, dict):
        raise TypeError(f"{shown(value)} is not in braces")
    for name, member in all_pairs(value):
        if name not in names:
            raise ValueError(f"{shown(name)} is not one of {', '.join(names)}")
        if member is not value[name] and member != value[name]:
            raise ValueError(f"{name} comes twice, with different values")
    return {name: member for name, member in value.items() if member is not None}


def _pairs(value: object) -> Iterator[tuple[bytes, object]]:
    for pair in all_pairs(value) if isinstance(value, dict) else map(_elements, _elements(value)):
        if len(pair) != 2:
            raise ValueError(f"{shown(pair)} is not a pair of a name and a value")
        yield _bytes(pair[0]), pair[1]


def _mapping(value: object, read: Callable[[object], T]) -> dict[bytes, T]:
    """The pairs of an object or a list, in which no name may have two different values."""
    found: dict[bytes, T] = {}
    for name, raw in _pairs(value):
        if found.setdefault(name, its_value := read(raw)) != its_value:
            raise ValueError(f"{shown(_text(name))} comes twice, with different values")
    return found


def _read_hash(value: object, deadlines: object) -> Content:
    pairs = _mapping(value, _bytes)
    try:
        ends = {} if is_blank(deadlines) else _mapping(deadlines, _read_deadline)
        if unknown := ends.keys() - pairs.keys():
            raise ValueError(f"{shown(_text(min(unknown)))} is not a field of the hash")
    except (TypeError, ValueError) as error:
        raise BadRequestError(f"{DEADLINES}: {error}") from error
    if not any(ends.values()):
        return HashValue(pairs.items())
    return ExpiringHashValue((*pair, ends.get(pair[0], 0)) for pair in pairs.items())


def _read_deadline(value: object) -> int:
    return 0 if is_blank(value) or (type(value) is int and not value) else unix_ms(value)


def _read_id(value: object) -> int:
    try:
        return parse_id(_bytes(value))
    except BadRequestError:
        raise ValueError(f"{shown(value)} is not an id, such as 5-1") from None


def _read_stream(value: object) -> StreamValue:
    fields = _members(value, "entries", "last_id", "last_deleted_id", "entries_added", "groups")
    entries = [*map(_read_entry, _elements(fields["entries"]))]
    last_id = fields.get("last_id")
    return StreamValue(
        entries,
        max((number for number, _ in entries), default=0) if last_id is None else _read_id(last_id),
        _read_id(fields.get("last_deleted_id", "0-0")),
        whole_number(fields.get("entries_added", len(entries))),
        [*map(_read_group, _elements(fields.get("groups", [])))],
    )


def _read_entry(entry: object) -> StreamEntry:
    fields = _members(entry, "id", "fields")
    words = [word for name, value in _pairs(fields["fields"]) for word in (name, _bytes(value))]
    return _read_id(fields["id"]), words


def _read_group(value: object) -> Group:
    fields = _members(value, "name", "last_id", "entries_read", "consumers_seen_ms", "pending")
    count = fields.get("entries_read")
    pending = [*map(_read_pending, _elements(fields.get("pending", [])))]
    consumers = _mapping(fields.get("consumers_seen_ms", {}), whole_number)
    for each in pending:
        consumers.setdefault(each.consumer, each.delivered_ms)
    return Group(
        _bytes(fields["name"]),
        _read_id(fields["last_id"]),
        None if count is None else whole_number(count),
        consumers,
        pending,
    )


def _read_pending(value: object) -> Pending:
    fields = _members(value, "id", "consumer", "delivered_ms", "deliveries")
    return Pending(
        _read_id(fields["id"]),
        whole_number(fields["delivered_ms"]),
        whole_number(fields["deliveries"]),
        _bytes(fields["consumer"]),
    )
