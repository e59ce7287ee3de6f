"""MRESTORE sets all its keys or none, and VERSIONS returns the version that it has given them."""

import struct
from collections.abc import Mapping
from typing import cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.errors import BadRequestError
from kvstore.store.commands.dispatch import validate
from kvstore.store.data.dump import encode_dump
from kvstore.store.data.packed_values import COLLECTION_BYTES_MAX, pack_value
from kvstore.store.data.rdb.serialization import (
    ExpiringHashValue,
    HashValue,
    ListValue,
    RdbValue,
    SetValue,
    SortedSetValue,
    StreamValue,
    write_value,
)
from kvstore.store.state.store import KeyValueStore
from kvstore.version import PROGRAM
from tests.support.in_process.prompt_node import agree_on
from tests.support.states import NOW, read_made, write

VALUES: dict[bytes, RdbValue] = {
    b"empty": b"",
    b"long": b"x" * 300_000,
    b"list": ListValue([b"%d" % number for number in range(5000)]),
    b"set": SetValue([b"a", b"b"]),
    b"hash": HashValue([(b"f", b"v")]),
    b"zset": SortedSetValue([(b"a", 1.5)]),
}


def request(values: Mapping[bytes, RdbValue], expires_ms: int = 0) -> list[bytes]:
    packed = b"".join(pack_value(content, expires_ms) for content in values.values())
    return [b"MRESTORE", b"%d" % len(values), *values, packed]


def as_collection(data: bytes) -> bytes:
    return struct.pack("<Q?I", 0, True, len(data)) + data


@pytest.fixture
def store() -> KeyValueStore:
    agree_on(found := KeyValueStore(), PROGRAM.level)
    return found


@pytest.mark.parametrize("expires_ms", [0, NOW + 5000])
def test_keys_get_their_values_and_one_version(store: KeyValueStore, expires_ms: int) -> None:
    version = write(store, *request(VALUES, expires_ms))

    assert version == store.revision
    assert read_made(store, [b"VERSIONS", *VALUES, b"none"], NOW) == [*[version] * len(VALUES), 0]
    for key, content in VALUES.items():
        assert read_made(store, [b"DUMP", key], NOW) == encode_dump(content)
        assert read_made(store, [b"PEXPIRETIME", key], NOW) == (expires_ms or -1)


def test_one_existing_key_prevents_all_writes_unless_replace_is_given(store: KeyValueStore) -> None:
    write(store, b"SET", b"zset", b"here")

    assert (write(store, *request(VALUES)), len(store)) == (0, 1)
    assert write(store, *request(VALUES), b"REPLACE")
    assert read_made(store, [b"ZCARD", b"zset"], NOW) == 1


def test_keys_are_replaced_only_if_all_have_the_given_versions(store: KeyValueStore) -> None:
    first = b"%d" % cast(int, write(store, *request({b"a": b"old"})))
    argv = *request({b"a": b"new", b"b": b"new"}), b"VERSIONS"

    assert write(store, *argv, first, first) == write(store, *argv, b"0", b"0") == 0
    assert read_made(store, [b"MGET", b"a", b"b"], NOW) == [b"old", None]
    assert write(store, *argv, first, b"0")
    assert write(store, *argv, first, b"0") == 0
    assert read_made(store, [b"MGET", b"a", b"b"], NOW) == [b"new", b"new"]


def test_passed_expiry_deletes_the_key_and_leaves_no_blocks(store: KeyValueStore) -> None:
    write(store, *request(VALUES))

    write(store, *request(VALUES, NOW - 1000), b"REPLACE")

    assert len(store) == 0 and {*store._blocks} <= {b""}


def test_large_collections_streams_and_expiring_fields_are_not_packed() -> None:
    assert not pack_value(ListValue([b"x" * COLLECTION_BYTES_MAX]), 0)
    assert not pack_value(StreamValue([], 0, 0, 0, []), 0)
    assert not pack_value(ExpiringHashValue([(b"f", b"v", NOW)]), 0)


@pytest.mark.parametrize(
    "packed",
    [
        pytest.param(b"", id="too few"),
        pytest.param(pack_value(b"v", 0) * 2, id="too many"),
        pytest.param(pack_value(b"value", 0)[:-1], id="cut off"),
        pytest.param(pack_value(b"v", 2**63), id="expiry too late"),
        pytest.param(pack_value(SetValue(), 0), id="empty"),
        pytest.param(as_collection(write_value(SetValue([b"a"])) + b"x"), id="bytes left over"),
        pytest.param(as_collection(write_value(ListValue([b"x" * 40_000]))), id="too large"),
        pytest.param(as_collection(b"\1\1\xc3\2\1\0a"), id="compressed"),
        pytest.param(as_collection(write_value(StreamValue([], 0, 0, 0, []))), id="stream"),
    ],
)
def test_invalid_values_never_reach_the_log(packed: bytes) -> None:
    with pytest.raises(BadRequestError):
        validate([b"MRESTORE", b"1", b"k", packed])


@given(st.integers(0, 6), st.binary(max_size=12))
def test_random_collection_is_refused_or_stored(kind: int, body: bytes) -> None:
    argv = [b"MRESTORE", b"1", b"k", as_collection(bytes([kind]) + body)]
    agree_on(store := KeyValueStore(), PROGRAM.level)
    try:
        validate(argv)
    except BadRequestError:
        return

    assert write(store, *argv) == store.revision and len(store) == 1
