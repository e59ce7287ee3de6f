"""Collections exported to JSON, and imported into the store in several chunks."""

import json
import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.client import value_to_commands
from kvstore.client.json_collections import from_json, to_json
from kvstore.client.jsonl_record_parser import parse_entry
from kvstore.errors import BadRequestError, KVError
from kvstore.store.data.dump import decode_dump
from kvstore.store.data.rdb.serialization import (
    ExpiringHashValue,
    HashValue,
    ListValue,
    RdbValue,
    SetValue,
    SortedSetValue,
    StreamValue,
)
from kvstore.store.state.store import KeyValueStore
from kvstore.version import PROGRAM
from tests.support.in_process.prompt_node import agree_on
from tests.support.rdb_values import VALUES
from tests.support.states import NOW, read_one, write

_elements = st.binary(max_size=4) | st.text(max_size=4).map(str.encode)
_maps = st.dictionaries(_elements, _elements, min_size=1)


@pytest.mark.slow
@given(
    st.sampled_from([v for v in VALUES.values() if not isinstance(v, bytes | ExpiringHashValue)])
    | st.just(ExpiringHashValue([(b"a", b"a", 0), (b"b", b"b", 5 * 10**12)]))
    | st.lists(_elements, min_size=1).map(ListValue)
    | st.sets(_elements, min_size=1).map(SetValue)
    | _maps.map(lambda pairs: HashValue(pairs.items()))
    | _maps.map(lambda pairs: ExpiringHashValue((*pair, 5 * 10**12) for pair in pairs.items()))
    | st.dictionaries(_elements, st.floats(allow_nan=False), min_size=1).map(
        lambda m: SortedSetValue(m.items())
    )
    | st.lists(_elements, min_size=2, max_size=2).map(lambda pair: _stream(pair * 2))
)
def test_collection_round_trips_through_json_export_and_import(content: RdbValue) -> None:
    text = json.dumps({"key": "k", **to_json(content)}, allow_nan=False)

    assert parse_entry(text.encode(), None, 0).content == content


def _stream(elements: list[bytes]) -> StreamValue:
    return StreamValue([(1, elements)], 1, 0, 1, [])


@pytest.mark.parametrize(
    "wrong",
    [
        {"list": "a"},
        {"set": [None]},
        {"hash": {"a": []}},
        {"hash": [["a"]]},
        {"sorted_set": {"a": "first"}},
        {"stream": {"entries": [{"id": "x", "fields": {}}]}},
        {"stream": []},
        {"list": [{"text": "a"}]},
        {"set": []},
    ],
    ids=str,
)
def test_json_import_rejects_a_malformed_collection(wrong: dict[str, object]) -> None:
    with pytest.raises(BadRequestError):
        from_json(*wrong.popitem())


@pytest.mark.parametrize(
    "content",
    [
        ListValue([b"%d" % number for number in range(100)]),
        SetValue([b"%d" % number for number in range(100)]),
        HashValue([(b"%d" % number, b"x") for number in range(100)]),
        SortedSetValue([(b"%d" % number, number / 3) for number in range(99)] + [(b"x", math.inf)]),
    ],
    ids=lambda content: type(content).__name__,
)
def test_large_collection_is_imported_in_several_requests(
    content: ListValue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(value_to_commands, "_CHUNK_BYTES", 300)
    store = KeyValueStore()
    agree_on(store, PROGRAM.level)

    requests = value_to_commands.requests_to_set(b"k", content, NOW + 5000)
    for request in requests:
        elements = [arg if isinstance(arg, bytes) else str(arg).encode() for arg in request]
        assert not isinstance(write(store, *elements), KVError)

    dump = read_one(store, [b"DUMP", b"k"], NOW)
    assert isinstance(dump, bytes)
    assert sorted(decode_dump(dump)) == sorted(content)
    assert read_one(store, [b"PTTL", b"k"], NOW) == 5000
    assert len(requests) > 3
