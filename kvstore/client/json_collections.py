"""Converts collections to and from the readable JSON of exports.

    {"list": ["a", "b"]}                {"hash": {"name": "Ann"}, "fields_expire_ms": {"name": 1797850757000}}
    {"set": ["a", "b"]}                 {"sorted_set": {"ann": 1.5, "bob": "inf"}}
    {"stream": {"entries": [{"id": "5-1", "fields": {"name": "Ann"}}], "last_id": "5-1", ...}}

Bytes that are not UTF-8 are written as ``{"base64": "..."}``. The names in a JSON object must be
text, and unique. A mapping with a binary or repeated name is therefore written as a list of pairs,
``[[name, value], ...]``.

``kvstore/manager/import_export.py`` writes these fields, and ``kvstore/client/jsonl_record_parser.py`` reads them.
"""

import base64
from collections.abc import Callable, Iterable, Iterator
from math import isfinite
from typing import Final, cast

from kvstore.client.json_fields import (
    UNIX_MS_MIN,
    all_pairs,
    from_base64,
    parse_score,
    parse_unix_ms,
    parse_whole_number,
    preview,
)
from kvstore.errors import BadRequestError
from kvstore.store.data.rdb.serialization import (
    ExpiringHashValue,
    HashValue,
    ListValue,
    RdbConsumerGroup,
    RdbPendingEntry,
    RdbValue,
    SetValue,
    SortedSetValue,
    StreamEntry,
    StreamValue,
)
from kvstore.store.data.stream.ids import format_id, parse_id

COLLECTION_KINDS: Final = ("list", "set", "hash", "sorted_set", "stream")
FIELD_EXPIRIES_FIELD: Final = "fields_expire_ms"
_EXACT_INT_MAX: Final = 2**53  # above this, a float cannot represent every integer

# ---- Writing -------------------------------------------------------------------------------------


def to_json(content: RdbValue) -> dict[str, object]:
    """Return the JSON fields that represent a collection in an export."""
    match content:
        case ListValue():
            return {"list": [*map(_bytes_to_json, content)]}
        case SetValue():
            return {"set": [*map(_bytes_to_json, content)]}
        case HashValue():
            return {
                "hash": _pairs_to_json((name, _bytes_to_json(value)) for name, value in content)
            }
        case ExpiringHashValue():
            return {
                "hash": _pairs_to_json((name, _bytes_to_json(value)) for name, value, _ in content),
                # The import rejects an expiry before UNIX_MS_MIN (1973) as a likely mistake. So
                # raise such an expiry to UNIX_MS_MIN. The field has expired either way.
                FIELD_EXPIRIES_FIELD: _pairs_to_json(
                    (name, max(ms, UNIX_MS_MIN)) for name, _, ms in content if ms
                ),
            }
        case SortedSetValue():
            return {
                "sorted_set": _pairs_to_json(
                    (name, _score_to_json(number)) for name, number in content
                )
            }
        case StreamValue():
            return {"stream": _stream_to_json(content)}
    raise TypeError("a string is no collection")


def _bytes_to_json(data: bytes) -> object:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(data).decode()}


def _pairs_to_json(pairs: Iterable[tuple[bytes, object]]) -> object:
    texts = [(_bytes_to_json(name), value) for name, value in pairs]
    names = {name for name, _ in texts if isinstance(name, str)}
    return dict(cast("list[tuple[str, object]]", texts)) if len(names) == len(texts) else texts


def _score_to_json(number: float) -> object:
    if not isfinite(number):
        return str(number)
    return int(number) if number.is_integer() and abs(number) < _EXACT_INT_MAX else number


def _stream_to_json(stream: StreamValue) -> dict[str, object]:
    return {
        "entries": [
            {
                "id": _id_to_json(number),
                "fields": _pairs_to_json(
                    zip(flat[::2], map(_bytes_to_json, flat[1::2]), strict=True)
                ),
            }
            for number, flat in stream.entries
        ],
        "last_id": _id_to_json(stream.last_id),
        "last_deleted_id": _id_to_json(stream.deleted_id_max),
        "entries_added": stream.entries_added,
        "groups": [
            {
                "name": _bytes_to_json(group.name),
                "last_id": _id_to_json(group.last_id),
                "entries_read": group.entries_read,
                "consumers_seen_ms": _pairs_to_json(group.consumers.items()),
                **(
                    {"consumers_active_ms": _pairs_to_json(group.active_times.items())}
                    if group.active_times
                    else {}
                ),
                "pending": [
                    {
                        "id": _id_to_json(pending.id),
                        "consumer": _bytes_to_json(pending.consumer),
                        "delivered_ms": pending.delivered_ms,
                        "deliveries": pending.deliveries,
                    }
                    for pending in group.pending
                ],
            }
            for group in stream.groups
        ],
    }


def _id_to_json(number: int) -> str:
    return format_id(number).decode()


# ---- Reading -------------------------------------------------------------------------------------


def from_json(kind: str, value: object, expiries: object = None) -> RdbValue:
    """Parse the JSON ``value`` as a collection of type ``kind``, such as "list" or "hash".

    For a hash, ``expiries`` has the expiry times of its fields. Raises BadRequestError.
    """
    name = kind.replace("_", " ")
    if value in ([], {}) and kind != "stream":
        raise BadRequestError(f"a {name} can't be empty")
    try:
        match kind:
            case "list":
                return ListValue(map(_read_bytes, _read_list(value)))
            case "set":
                return SetValue(dict.fromkeys(map(_read_bytes, _read_list(value))))
            case "hash":
                return _read_hash(value, expiries)
            case "sorted_set":
                return SortedSetValue(_read_mapping(value, parse_score).items())
            case _:
                return _read_stream(value)
    except KeyError as error:
        raise BadRequestError(f"this is no {name}: {error} is missing") from error
    except (TypeError, ValueError) as error:
        raise BadRequestError(f"this is no {name}: {error}") from error


def _read_bytes(value: object) -> bytes:
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, dict) and "base64" in value:
        return from_base64(_read_object(value, "base64")["base64"])
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise TypeError(f"{preview(value)} is neither text nor a number")
    return str(value).encode()


def _read_list(value: object) -> list[object]:
    if not isinstance(value, list):
        raise TypeError(f"{preview(value)} is not in brackets")
    return value


def _read_object(value: object, *names: str) -> dict[str, object]:
    """Return the non-null members of a JSON object.

    Raises ValueError for a name that is not in ``names``, or is repeated with a different value.
    """
    if not isinstance(value, dict):
        raise TypeError(f"{preview(value)} is not in braces")
    for name, member in all_pairs(value):
        if name not in names:
            raise ValueError(f"{preview(name)} is not one of {', '.join(names)}")
        if member is not value[name] and member != value[name]:
            raise ValueError(f"{name} comes twice, with different values")
    return {name: member for name, member in value.items() if member is not None}


def _read_pairs(value: object) -> Iterator[tuple[bytes, object]]:
    for pair in all_pairs(value) if isinstance(value, dict) else map(_read_list, _read_list(value)):
        if len(pair) != 2:
            raise ValueError(f"{preview(pair)} is not a pair of a name and a value")
        yield _read_bytes(pair[0]), pair[1]


def _read_mapping[T](value: object, read: Callable[[object], T]) -> dict[bytes, T]:
    """Parse a JSON object or a list of (name, value) pairs.

    Raises ValueError if a name occurs twice with different values.
    """
    found: dict[bytes, T] = {}
    for name, raw in _read_pairs(value):
        if found.setdefault(name, its_value := read(raw)) != its_value:
            raise ValueError(f"{preview(_bytes_to_json(name))} comes twice, with different values")
    return found


def _read_hash(value: object, expiries: object) -> RdbValue:
    pairs = _read_mapping(value, _read_bytes)
    try:
        ends = {} if expiries is None else _read_mapping(expiries, _read_expiry)
        if unknown := ends.keys() - pairs.keys():
            raise ValueError(f"{preview(_bytes_to_json(min(unknown)))} is not a field of the hash")
    except (TypeError, ValueError) as error:
        raise BadRequestError(f"{FIELD_EXPIRIES_FIELD}: {error}") from error
    if not any(ends.values()):
        return HashValue(pairs.items())
    return ExpiringHashValue((*pair, ends.get(pair[0], 0)) for pair in pairs.items())


def _read_expiry(value: object) -> int:
    return 0 if value is None or (type(value) is int and not value) else parse_unix_ms(value)


def _read_id(value: object) -> int:
    try:
        return parse_id(_read_bytes(value))
    except BadRequestError:
        raise ValueError(f"{preview(value)} is not an id, such as 5-1") from None


def _read_stream(value: object) -> StreamValue:
    fields = _read_object(value, "entries", "last_id", "last_deleted_id", "entries_added", "groups")
    entries = [*map(_read_entry, _read_list(fields["entries"]))]
    last_id = fields.get("last_id")
    return StreamValue(
        entries,
        max((number for number, _ in entries), default=0) if last_id is None else _read_id(last_id),
        _read_id(fields.get("last_deleted_id", "0-0")),
        parse_whole_number(fields.get("entries_added", len(entries))),
        [*map(_read_group, _read_list(fields.get("groups", [])))],
    )


def _read_entry(entry: object) -> StreamEntry:
    fields = _read_object(entry, "id", "fields")
    flat = [
        item for name, value in _read_pairs(fields["fields"]) for item in (name, _read_bytes(value))
    ]
    return _read_id(fields["id"]), flat


def _read_group(value: object) -> RdbConsumerGroup:
    fields = _read_object(
        value,
        "name",
        "last_id",
        "entries_read",
        "consumers_seen_ms",
        "consumers_active_ms",
        "pending",
    )
    count = fields.get("entries_read")
    pending = [*map(_read_pending, _read_list(fields.get("pending", [])))]
    consumers = _read_mapping(fields.get("consumers_seen_ms", {}), parse_whole_number)
    for each in pending:
        consumers.setdefault(each.consumer, each.delivered_ms)
    return RdbConsumerGroup(
        _read_bytes(fields["name"]),
        _read_id(fields["last_id"]),
        None if count is None else parse_whole_number(count),
        consumers,
        pending,
        _read_mapping(fields.get("consumers_active_ms", {}), _read_active_time),
    )


def _read_active_time(value: object) -> int:
    return -1 if value == -1 else parse_whole_number(value)


def _read_pending(value: object) -> RdbPendingEntry:
    fields = _read_object(value, "id", "consumer", "delivered_ms", "deliveries")
    return RdbPendingEntry(
        _read_id(fields["id"]),
        parse_whole_number(fields["delivered_ms"]),
        parse_whole_number(fields["deliveries"]),
        _read_bytes(fields["consumer"]),
    )
