"""Writing a saved state as an RDB file."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from itertools import pairwise
from mmap import ACCESS_READ, mmap
from pathlib import Path
from typing import Any

import pytest

from benchmarks.blocks import new_store
from kvstore.node.persistence import rdb_writer
from kvstore.node.persistence.rdb_writer import Dialect
from kvstore.node.persistence.state_db import StateDb
from kvstore.store.data.rdb.rdb_file_reader import LibraryCode, Record, read_records
from kvstore.store.data.rdb.serialization import (
    ExpiringHashValue,
    HashValue,
    ListValue,
    SetValue,
    canonical_form,
)
from kvstore.store.data.rdb_value_conversion import export_value
from kvstore.store.state.function_libraries import Library, encode_libraries
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.system_keys import DATABASE_COUNT, LIBRARIES
from tests.support.processes.cluster import eventually
from tests.support.program import ROOT
from tests.support.states import NOW, flush, open_db, small_blocks, snapshot, write, write_lines


@pytest.fixture
def db(tmp_path: Path) -> Iterator[StateDb]:
    with open_db(tmp_path) as db:
        yield db


@pytest.fixture
def store() -> KeyValueStore:
    return new_store()


def _written(
    store: KeyValueStore, db: StateDb, tmp_path: Path, dialect: Dialect = Dialect.REDIS_7_4
) -> list[Record]:
    """Save the store, convert it to an RDB file, and return that file's records."""
    flush(store, db)
    state, path = tmp_path / "state", tmp_path / "dump.rdb"
    state.write_bytes(snapshot(db))
    with path.open("wb") as file:
        rdb_writer.write_rdb(state, file, dialect)
    return _records(path)


def _records(path: Path) -> list[Record]:
    with path.open("rb") as file, mmap(file.fileno(), 0, access=ACCESS_READ) as data:
        return [*read_records(data, 0, 0)]


@pytest.mark.parametrize("entries_count", [1, 2000])
def test_rdb_file_keeps_active_times_in_a_form_that_redis_7_0_skips(
    store: KeyValueStore, db: StateDb, tmp_path: Path, entries_count: int
) -> None:
    write_lines(store, *["XADD s * field value"] * entries_count, "XGROUP CREATE s g 0")
    write_lines(store, "XGROUP CREATECONSUMER s g new", "PEXPIRE s 9000")

    (record,) = _written(store, db, tmp_path)

    assert record.content == export_value(store.keys, store.keys.peek(b"s"))
    assert record.content.groups[0].active_times == {b"new": -1}
    assert b"\x13\x01s" in (tmp_path / "dump.rdb").read_bytes()  # the stream type of Redis 7.0


def test_rdb_file_has_each_key_with_its_database_and_expiry(
    store: KeyValueStore, db: StateDb, tmp_path: Path
) -> None:
    write_lines(store, "CLOCK 5000", "SET a 1", "SET b x PX 100", f"SET c y PXAT {NOW + 9000}")
    write_lines(store, "IN 3 RPUSH l 1 2", "SET gone 1 PX 10", "HSET h f 1")
    write_lines(
        store, "HSET half f 1 g 2", "HPEXPIRE h 10 FIELDS 1 f", "HPEXPIRE half 10 FIELDS 1 f"
    )
    # This write advances the store's time by 10 ms, so the 10 ms TTLs above have expired.
    write(store, b"SET", b"later", b"1", stamp_ms=NOW + 10)

    found = _written(store, db, tmp_path)

    assert sorted(each[1:5] for each in found) == [
        (0, b"a", b"1", 0),
        (0, b"b", b"x", NOW + 5100),
        (0, b"c", b"y", NOW + 9000),
        (0, b"half", HashValue([(b"g", b"2")]), 0),
        (0, b"later", b"1", 0),
        (3, b"l", ListValue([b"1", b"2"]), 0),
    ]


def test_rdb_file_keeps_database_numbers_above_15(
    store: KeyValueStore, db: StateDb, tmp_path: Path
) -> None:
    write(store, b"SYSTEM", DATABASE_COUNT, b"0", b"20")
    for number in (b"0", b"16", b"17", b"19"):
        write(store, b"IN", number, b"SET", b"k", number)
    flush(store, db)

    found = _written(store, db, tmp_path)

    assert [each[1:5] for each in found] == [(n, b"k", b"%d" % n, 0) for n in (0, 16, 17, 19)]


def test_large_strings_and_collections_are_exported_completely_to_an_rdb_file(
    store: KeyValueStore, db: StateDb, tmp_path: Path
) -> None:
    numbers = [b"%d" % number for number in range(100)]
    with small_blocks():
        write(store, b"SET", b"string", b"0123456789" * 10)
        write(store, b"RPUSH", b"list", *numbers)
        write(store, b"SADD", b"set", *numbers)
        write(store, b"HSET", b"hash", *numbers)
        write(store, b"HEXPIRE", b"hash", b"100", b"FIELDS", b"1", b"0")
        flush(store, db)

    found = {each.key: each.content for each in _written(store, db, tmp_path)}

    assert found.keys() == {b"string", b"list", b"set", b"hash"}
    assert found[b"string"] == b"0123456789" * 10
    assert found[b"list"] == ListValue(numbers)
    assert canonical_form(SetValue(numbers)) == canonical_form(found[b"set"])  # type: ignore[arg-type]
    fields = found[b"hash"]
    assert isinstance(fields, ExpiringHashValue)
    assert {name: value for name, value, _ in fields} == dict(
        zip(numbers[::2], numbers[1::2], strict=True)
    )


def test_rdb_writer_streams_large_values_block_by_block(
    db: StateDb, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    numbers = [b"%d" % number for number in range(1, 251)]
    with small_blocks():
        store = new_store()
        write(store, b"SET", b"string", b"0123456789" * 100)
        for command in (b"RPUSH", b"SADD", b"HSET", b"ZADD"):
            write(store, command, command, *numbers)
        for number in numbers:
            write(store, b"XADD", b"stream", number, b"field", number)
        write_lines(store, "XGROUP CREATE stream g 0", "XREADGROUP GROUP g c STREAMS stream >")
        flush(store, db)
        expected = {
            key: canonical_form(export_value(store.keys, store.keys.peek(key)))
            for key in store.keys
        }
        reads, read = [], rdb_writer._SavedBlocks._block
        monkeypatch.setattr(
            rdb_writer._SavedBlocks, "_block", lambda *args: reads.append(args) or read(*args)
        )
        shares, write_pieces = [], rdb_writer.write_value_pieces

        def count_reads(*args: Any) -> Iterator[bytes]:
            reads.clear()
            counts = []
            for piece in write_pieces(*args):
                counts.append(len(reads))
                yield piece
            shares.append(max(b - a for a, b in pairwise([0, *counts])) / len(reads))

        monkeypatch.setattr(rdb_writer, "write_value_pieces", count_reads)

        found = {each.key: canonical_form(each.content) for each in _written(store, db, tmp_path)}

    assert found == expected
    assert len(shares) == len(expected) and max(shares) < 0.7, "the stream's groups come at once"


def test_rdb_file_has_function_libraries_before_keys(
    store: KeyValueStore, db: StateDb, tmp_path: Path
) -> None:
    codes = [b"#!lua name=a\n1", b"#!lua name=b\n2"]
    text = encode_libraries(Library(code[12:13], code, ()) for code in codes)
    write(store, b"SYSTEM", LIBRARIES, b"0", text)
    write(store, b"SET", b"a", b"1")

    found = _written(store, db, tmp_path)

    assert [each.content for each in found] == [*map(LibraryCode, codes), b"1"]


@pytest.mark.slow
def test_rdb_writer_process_leaves_no_temporary_file(
    store: KeyValueStore, db: StateDb, tmp_path: Path
) -> None:
    write(store, b"SET", b"a", b"1")
    flush(store, db)
    path = tmp_path / "dump.rdb"

    with closing(db.open_snapshot()) as saved:
        process = rdb_writer.start_rdb_writer(saved, path)

    assert process.wait() == 0
    assert [each.key for each in _records(path)] == [b"a"]
    assert [*tmp_path.glob("dump*")] == [path]


@pytest.mark.slow
def test_rdb_writer_process_exits_with_a_message_if_it_cannot_write(
    store: KeyValueStore, db: StateDb, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    flush(store, db)

    with closing(db.open_snapshot()) as saved:
        process = rdb_writer.start_rdb_writer(saved, tmp_path / "missing" / "dump.rdb")

    assert process.wait() == 1
    assert "No such file or directory" in capfd.readouterr().err


@pytest.mark.slow
def test_rdb_writer_process_exits_when_its_node_is_killed(tmp_path: Path) -> None:
    """The output file is a FIFO without a reader, so the writer can never finish on its own."""
    os.mkfifo(tmp_path / "dump.rdb.partial")
    (tmp_path / "state").touch()
    node = f"""if True:
        from pathlib import Path
        from kvstore.node.persistence import rdb_writer
        with open("{tmp_path}/state") as state:
            rdb_writer.start_rdb_writer(state, Path("{tmp_path}/dump.rdb"))
    """
    subprocess.run([sys.executable, "-c", node], cwd=ROOT, check=True)

    eventually(lambda: not [*tmp_path.glob("dump.rdb*")], "it has ended, and left no file")


@pytest.mark.parametrize(
    ("dialect", "header", "content"),
    [
        (Dialect.REDIS_7_4, b"REDIS0012", [(b"f", b"1", NOW + 5100), (b"g", b"2", 0)]),
        (Dialect.VALKEY_9, b"VALKEY080", [(b"f", b"1", NOW + 5100), (b"g", b"2", 0)]),
    ],
)
def test_rdb_file_uses_a_newer_format_only_if_hash_fields_have_ttls(
    store: KeyValueStore,
    db: StateDb,
    tmp_path: Path,
    dialect: Dialect,
    header: bytes,
    content: object,
) -> None:
    write_lines(store, "CLOCK 5000", "HSET h f 1 g 2")
    _written(store, db, tmp_path, dialect)
    assert (tmp_path / "dump.rdb").read_bytes().startswith(b"REDIS0010")

    write_lines(store, "HPEXPIRE h 100 FIELDS 1 f")
    (record,) = _written(store, db, tmp_path, dialect)

    assert (tmp_path / "dump.rdb").read_bytes().startswith(header)
    assert record[3] == content


def test_field_expiry_in_a_dump_of_version_0_14_is_still_read() -> None:
    expiry = b"\xfa\x14kvstore-field-expiry\x0c\x01h\x01f" + NOW.to_bytes(8, "little")
    data: Any = b"REDIS0010\xfe\0" + expiry + b"\x04\x01h\x01\x01f\x011\xff" + bytes(8)

    assert [each.content for each in read_records(data, 0, 0)] == [[(b"f", b"1", NOW)]]


def test_reading_an_rdb_file_can_resume_after_any_key(
    store: KeyValueStore, db: StateDb, tmp_path: Path
) -> None:
    write_lines(store, "CLOCK 5000", *(f"HSET {key} f 1" for key in "abc"), "PEXPIRE c 900")
    write_lines(store, "HPEXPIRE a 100 FIELDS 1 f", "HPEXPIRE c 200 FIELDS 1 f")

    found = _written(store, db, tmp_path)

    assert sorted(each[2:5] for each in found) == [
        (b"a", [(b"f", b"1", NOW + 5100)], 0),
        (b"b", [(b"f", b"1")], 0),
        (b"c", [(b"f", b"1", NOW + 5200)], NOW + 5900),
    ]
    with (
        (tmp_path / "dump.rdb").open("rb") as file,
        mmap(file.fileno(), 0, access=ACCESS_READ) as data,
    ):
        for count, record in enumerate(found, 1):
            assert [*read_records(data, record.end, 0)] == found[count:]
