"""Reading Redis' RDB files."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from mmap import ACCESS_READ, mmap
from pathlib import Path
from typing import cast

import pytest

from kvstore.client.aof_detection import find_aof
from kvstore.store.data.rdb.crc64 import crc64
from kvstore.store.data.rdb.rdb_file_reader import (
    LibraryCode,
    read_records,
    verify_checksum,
)
from kvstore.store.data.rdb.serialization import HashValue, RdbError
from tests.support.rdb_values import VALUES

_VECTOR_SET = bytes.fromhex("81bde72da2bb1eb400")  # The RDB type id of Redis' vector set module.
_MODULE = b"\x07\x01m" + _VECTOR_SET + b"\x02\x07" + b"\x04" + bytes(8) + b"\x05\x03abc\x00"
_ARRAY = bytes.fromhex("1c01610401010301780201050000000000000003020000000000002940090003616263")
_PARTS = (
    b"REDIS0015\xfa\x09redis-ver\x058.1.0" + b"\xf5\x03lib" + b"\xfe\x00\xfb\x02\x01",
    *(data[:1] + b"\x01k" + data[1:] for data in VALUES),
    b"\xfe\x03\xfc" + (5).to_bytes(8, "little") + b"\xf9\x07\xf8\x07" + b"\x00\x01k\x01v",
    b"\xfd" + (5).to_bytes(4, "little") + b"\x00\x01k\x01v",
    _MODULE,
    _ARRAY,
    b"\x01\x01k\x00",
    b"\xff",
)


@contextmanager
def written(path: Path, content: bytes) -> Iterator[mmap]:
    path.write_bytes(content + crc64(content).to_bytes(8, "little"))
    with path.open("rb") as file, mmap(file.fileno(), 0, access=ACCESS_READ) as mapped:
        yield mapped


@pytest.fixture
def data(tmp_path: Path) -> Iterator[mmap]:
    with written(tmp_path / "dump.rdb", b"".join(_PARTS)) as mapped:
        yield mapped


def test_rdb_reader_returns_either_a_value_or_an_explanation_for_every_key(data: mmap) -> None:
    verify_checksum(data)
    found = [*read_records(data, 0, 0)]

    assert [record.content for record in found[1 : len(VALUES) + 1]] == [*VALUES.values()]
    assert [record[1:-1] for record in found[len(VALUES) + 1 :]] == [
        (3, b"k", b"v", 5),
        (3, b"k", b"v", 5000),
        (3, b"m", "its type is vectorset, which can't be stored here", 0),
        (3, b"a", "its type is array, which can't be stored here", 0),
        (3, b"k", "it is empty, as old versions of Redis left some", 0),
    ]
    assert found[0].content == LibraryCode(b"lib")
    assert len({sentence for record in found for sentence in record.dropped}) == 1


# An RDB file in the format of Redis 8.10, whose hashes share their field names through a template.
_WITH_TEMPLATE = (
    b"REDIS0015\xf2\x05\x02\x01a\x01b\xf5\x03lib\xfe\x00"
    b"\x1e\x01k" + bytes.fromhex("0f0f00000003000501813502817802ff") + b"\xfe\x02"
    b"\xf3\x01abcd\x02\x07\x00\x20\x01l\x05\xc0\x05\x01x\xff"
)
# An RDB file that Valkey wrote while importing the slots of "foo" (12182) and "bar" (5061).
_WITH_SLOTS_COMING = (
    b"VALKEY080\xf3\x04name\x02\x6f\x96\x6f\x96\x53\xc5\x53\xc6\xfe\x00\xf4\x00\x01\x00"
    b"\x00\x03foo\x01x\x00\x03bar\x01x\x00\x03baz\x01x\xff"
)


def test_rdb_reader_decodes_hashes_that_share_a_template_of_field_names(tmp_path: Path) -> None:
    with written(tmp_path / "dump.rdb", _WITH_TEMPLATE) as data:
        _, *found = read_records(data, 0, 0)

    assert [(record.database, record.content) for record in found] == [
        (0, HashValue([(b"a", b"5"), (b"b", b"x")])),
        (2, HashValue([(b"a", b"5"), (b"b", b"x")])),
    ]


def test_rdb_reader_skips_keys_of_slots_that_were_being_imported(tmp_path: Path) -> None:
    """Those keys may be incomplete, and the RDB file of the exporting shard still has them."""
    with written(tmp_path / "dump.rdb", _WITH_SLOTS_COMING) as data:
        found = {record.key: record.content for record in read_records(data, 0, 0)}

    assert found.pop(b"baz") == b"x"
    assert {str(why)[:8] for why in found.values()} == {"its slot"}


@pytest.mark.parametrize("content", [b"".join(_PARTS), _WITH_TEMPLATE, _WITH_SLOTS_COMING])
def test_reading_an_rdb_file_can_be_resumed_after_any_key(tmp_path: Path, content: bytes) -> None:
    with written(tmp_path / "dump.rdb", content) as data:
        found = [*read_records(data, 0, 0)]

        for at, record in enumerate(found):
            assert [*read_records(data, record.end, record.database)] == found[at + 1 :]


@pytest.mark.parametrize(
    ("beginning", "kind"),
    [(b"REDIS0099", 99), (b"REDIS0099", 241), (b"VALKEY080", 26), (b"REDIS0009", 31)],
)
def test_rdb_reader_reports_an_unknown_type_after_returning_the_earlier_keys(
    tmp_path: Path, beginning: bytes, kind: int
) -> None:
    """Valkey and Dragonfly add their own type numbers, and Dragonfly's header looks like Redis'."""
    content = beginning + b"\xfe\x00\x00\x01k\x01v" + bytes([kind]) + b"\x03new\x01v\xff"
    with written(tmp_path / "dump.rdb", content) as data:
        found = read_records(data, 0, 0)

        assert next(found).key == b"k"
        with pytest.raises(RdbError, match=f'(at "new"|after "k"): the type {kind}'):
            next(found)


def test_damaged_or_truncated_rdb_file_is_refused(tmp_path: Path, data: mmap) -> None:
    path = tmp_path / "damaged.rdb"
    for damaged in (data[:-9], data[:50] + b"x" + data[51:], data[:12]):
        path.write_bytes(damaged)
        with (
            path.open("rb") as file,
            mmap(file.fileno(), 0, access=ACCESS_READ) as mapped,
            pytest.raises(RdbError),
        ):
            verify_checksum(mapped)


def test_rdb_file_may_end_with_the_eof_marker_that_redis_cli_leaves(data: mmap) -> None:
    marked = data[:] + b"0123456789abcdef0123" * 2
    verify_checksum(cast(mmap, marked))

    with pytest.raises(RdbError):
        verify_checksum(cast(mmap, marked[:-1]))


def test_rdb_file_truncated_within_a_key_is_refused(data: mmap) -> None:
    with pytest.raises(RdbError):
        [*read_records(cast(mmap, data[:100]), 0, 0)]


_DUMP = b"REDIS0010\xfa\x05ctime\x04" + b"1000" + b"\xff" + bytes(8)


@pytest.mark.parametrize("name", ["appendonly.aof", "appendonlydir/appendonly.aof.1.incr.aof"])
def test_aof_beside_an_rdb_file_is_found_whatever_its_modification_time(
    tmp_path: Path, name: str
) -> None:
    """Modification times only hint at which file is newer, because copying a file changes them."""
    path, log = tmp_path / "dump.rdb", tmp_path / name
    path.write_bytes(_DUMP)
    log.parent.mkdir(exist_ok=True)
    log.write_bytes(b"*1\r\n$5\r\nMULTI\r\n")
    found = []
    for times in ((1000, 999), (1000, 1000), (1000, 1000.5), (5000, 4000), (1001, 1000)):
        for file, time_s in zip((path, log), times, strict=True):
            os.utime(file, (time_s, time_s))
        found.append(find_aof(path))
    assert found == [(log, is_newer) for is_newer in (False, False, True, True, False)]
    log.write_bytes(b"")
    assert find_aof(path) is None


def test_reader_finds_the_aof_that_belongs_to_an_rdb_file(tmp_path: Path) -> None:
    """An AOF's base file has all the data as long as the incremental file is empty."""
    path, base = tmp_path / "dump.rdb", tmp_path / "appendonlydir/appendonly.aof.2.base.rdb"
    increment = base.with_name("appendonly.aof.2.incr.aof")
    base.parent.mkdir()
    path.write_bytes(_DUMP)
    base.write_bytes(_DUMP)
    increment.touch()

    assert find_aof(path) == (base, False)
    assert find_aof(base) is None
    increment.write_bytes(b"*1\r\n$5\r\nMULTI\r\n")
    os.utime(increment, (1, 1))
    assert find_aof(base) == (increment, True)
