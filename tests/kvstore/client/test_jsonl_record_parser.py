"""JSON lines for ``--load`` and ``import``: unambiguous input is accepted, the rest is refused."""

from typing import Final

import pytest

from kvstore.client.jsonl_record_parser import ParsedLine, parse_entry
from kvstore.errors import BadRequestError
from kvstore.store.data.rdb.serialization import (
    ExpiringHashValue,
    HashValue,
    ListValue,
    SortedSetValue,
    StreamValue,
)

NOW_MS: Final = 1_800_000_000_000
LATER_MS: Final = 4_000_000_000_000


def parse(fields: str) -> ParsedLine:
    return parse_entry(f'{{"key": "k", {fields}}}'.encode(), None, NOW_MS)


@pytest.mark.parametrize("content", ['"value": "v"', '"text": "v"', '"list": ["v"]'])
@pytest.mark.parametrize(
    ("fields", "expires_ms", "database"),
    [
        ('"expires_ms": 4000000000000, "database": 2', LATER_MS, 2),
        ('"expires_ms": 4e12, "database": 2.0', LATER_MS, 2),
        ('"expires_ms": 4000000000000.75, "database": 0', LATER_MS, 0),
        ('"expires_ms": null, "database": null', 0, None),
        ('"expiresMs": 4000000000000, "Database": 2', LATER_MS, 2),
        ('"ttl": 60, "db": 2', 0, None),  # ignored: these fields may be the user's own data
    ],
)
def test_jsonl_import_accepts_several_formats_for_expiry_and_database(
    content: str, fields: str, expires_ms: int, database: int | None
) -> None:
    entry = parse(f"{content}, {fields}")

    assert (entry.expires_ms, entry.database) == (expires_ms, database)


@pytest.mark.parametrize("content", ['"value": "v"', '"text": "v"', '"list": ["v"]'])
@pytest.mark.parametrize(
    ("fields", "cause"),
    [
        ('"expires_ms": "soon"', 'expires_ms: "soon" is not a number'),
        ('"expires_ms": true', "expires_ms: true is not a number"),
        ('"expires_ms": NaN', "is not a number"),
        ('"expires_ms": -1', "For no expiry write null"),
        ('"expires_ms": 4000000000', "looks like seconds"),
        ('"expires_ms": 1e30', "too large"),
        ('"database": "2.000"', "write a number without quotes"),
        ('"database": "sales"', 'database: "sales" is not a number'),
        ('"database": false', "false is not a number"),
        ('"database": 2.5', "2.5 is not a whole number"),
        ('"database": -1', "-1 is not a whole number"),
        ('"database": [2]', "is not a number"),
        ('"database": 1, "database": 2', "database comes twice"),
        ('"database": 1, "Database": 2', "database comes twice"),
        ('"key": "other"', "key comes twice"),
        ('"key_base64": "eA=="', "different keys"),
        ('"type": "hash"', "rename that field to hash"),
        ('"fields_expire_ms": {"v": 4e12}', "belongs to a hash"),
    ],
)
def test_jsonl_import_explains_why_it_rejects_an_invalid_or_ambiguous_field(
    content: str, fields: str, cause: str
) -> None:
    with pytest.raises(BadRequestError, match=cause):
        parse(f"{content}, {fields}")


@pytest.mark.parametrize(
    ("fields", "content"),
    [
        ('"Value": {"a": 1.10}, "type": "string"', b'{"a": 1.10}'),
        ('"base64": "+/8="', b"\xfb\xff"),
        ('"text": null, "list": [1.10, 1e400]', ListValue([b"1.10", b"1e400"])),
        (
            '"type": "zset", "sortedSet": {"a": 1.500, "b": "-inf"}',
            SortedSetValue([(b"a", 1.5), (b"b", float("-inf"))]),
        ),
        (
            '"hash": {"a": 1, "b": 2}, "fields_expire_ms": {"a": 4e12, "b": null}',
            ExpiringHashValue([(b"a", b"1", LATER_MS), (b"b", b"2", 0)]),
        ),
        ('"hash": {"a": 1}, "fields_expire_ms": null', HashValue([(b"a", b"1")])),
        (
            '"stream": {"entries": [{"id": "0-1", "fields": {"a": 1, "a": 2}}], "entries_added": 7}',
            StreamValue([(1, [b"a", b"1", b"a", b"2"])], 1, 0, 7, []),
        ),
    ],
)
def test_jsonl_import_accepts_any_unambiguous_form_of_a_value(fields: str, content: object) -> None:
    entry = parse(fields)

    assert (entry.content, entry.notes) == (content, frozenset())


@pytest.mark.parametrize(
    ("fields", "cause"),
    [
        ('"vaule": 1', 'it has "key", "vaule"'),
        ('"value": 1, "value": 2', "value comes twice"),
        ('"text": "a", "base64": "eA=="', "both text and base64"),
        ('"base64": "-_8"', "is not base64"),
        ('"list": [1], "set": [1]', "both list and set"),
        ('"list": [{"base64": "eA==", "text": "y"}]', '"text" is not one of base64'),
        ('"hash": {"a": 1, "a": 2}', '"a" comes twice'),
        ('"hash": {"a": 1}, "fields_expire_ms": {"b": 4e12}', '"b" is not a field'),
        ('"hash": {"a": 1}, "fields_expire_ms": {"a": 4e9}', "looks like seconds"),
        ('"hash": {"a": 1}, "fields_expire_ms": {"a": true}', "true is not a number"),
        ('"sorted_set": {"a": true}', "true is not a number"),
        ('"sorted_set": {"a": "1_0"}', "is not a number"),
        ('"sorted_set": {"a": "nan"}', "is not a number"),
        (f'"sorted_set": {{"a": {10**330}}}', "too large"),
        ('"stream": {"entries": [], "entries_added": 1e30}', "too large"),
        ('"hash": {"a": 1}, "fields_expire_ms": {"a": 1e30}', "too large"),
        ('"stream": {"entries": [], "group": []}', '"group" is not one of'),
        ('"stream": {"entries": [], "entries_added": true}', "true is not a number"),
    ],
)
def test_jsonl_import_rejects_an_invalid_or_ambiguous_value(fields: str, cause: str) -> None:
    with pytest.raises(BadRequestError, match=cause):
        parse(fields)


@pytest.mark.parametrize(
    ("fields", "note"),
    [
        ('"version": 7', "'version' means nothing here"),
        ('"dataset": 7', "'dataset' means nothing here"),
        ('"expired": false', "'expired' means nothing here"),
        ('"type": "user"', "'type' means nothing here"),
        ('"Value": 2', "'Value' means nothing here"),
        ('"hash": "c0ffee"', "'hash' is left out"),
        ('"ttl": 60', "'ttl' means nothing here and is left out. If it is meant as expires_ms"),
        ('"expiresAt": "2096-01-01"', "If it is meant as expires_ms"),
        ('"expire_ms": 4e12', "If it is meant as expires_ms"),
        ('"databse": 2', "If it is meant as database"),
        ('"field_expires_ms": {"a": 4e12}', "If it is meant as fields_expire_ms"),
        ('"db": 2', "If it is meant as database"),
        ('"expires_ms": 1e12', "expired already"),
        ('"expires_ms": 4e15', "after the year 9999"),
    ],
)
def test_jsonl_import_warns_of_ignored_fields_and_implausible_expiries(
    fields: str, note: str
) -> None:
    entry = parse(f'"value": "v", {fields}')

    [output] = entry.notes
    assert entry.content == b"v" and note in output


def test_jsonl_import_rejects_invalid_utf8_and_a_duplicate_key_field() -> None:
    with pytest.raises(BadRequestError, match="byte 10 is not UTF-8"):
        parse_entry('{"key": "é", "value": 1}'.encode("latin-1"), None, NOW_MS)
    with pytest.raises(BadRequestError, match="id comes twice"):
        parse_entry(b'{"id": 1, "id": 2}', "id", NOW_MS)


def test_jsonl_import_creates_the_missing_consumer_of_a_pending_stream_entry() -> None:
    pending = '{"id": "1-1", "consumer": "c", "delivered_ms": 5, "deliveries": 1.0}'
    group = f'{{"name": "g", "last_id": "1-1", "pending": [{pending}]}}'

    stream = parse(f'"stream": {{"entries": [], "groups": [{group}]}}').content

    assert isinstance(stream, StreamValue) and stream.groups[0].consumers == {b"c": 5}


@pytest.mark.parametrize("blank", ["null", '""'])
@pytest.mark.parametrize(
    "filled", ['"hash": {"a": "1"}', '"text": "t"', '"text": "", "base64": "dA=="']
)
def test_jsonl_import_rejects_a_line_with_both_an_empty_and_a_real_value(
    blank: str, filled: str
) -> None:
    with pytest.raises(
        BadRequestError, match=rf"value is {blank}, but (hash|text|base64) is filled"
    ):
        parse(f'"value": {blank}, {filled}')


def test_jsonl_import_accepts_zero_and_the_empty_string_as_values() -> None:
    assert parse('"value": 0, "text": "t"').content == b"0"
    assert parse('"value": "", "text": "", "hash": null').content == b""


@pytest.mark.parametrize("key_field", [None, "key"])
@pytest.mark.parametrize("number", ["1001.0", "1e3", "1.5"])
def test_jsonl_import_rejects_a_float_as_a_key(key_field: str | None, number: str) -> None:
    with pytest.raises(BadRequestError, match="neither text nor an integer"):
        parse_entry(f'{{"key": {number}, "value": 1}}'.encode(), key_field, NOW_MS)
