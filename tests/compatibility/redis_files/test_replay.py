"""On its first start, a node loads from a Redis data directory what Redis itself would load.

The recorded directories come from ``make_directories.py``. To test more servers, set OTHER_SERVERS:
see ``test_servers.py``.
"""

import lzma
import tarfile
import time
from collections.abc import Mapping
from contextlib import closing
from mmap import ACCESS_READ, mmap
from pathlib import Path
from typing import Final

import pytest

from kvstore.node.in_place_of_redis.redis_data import RedisDataError, load_redis_data
from kvstore.node.persistence.state_db import StateDb
from kvstore.protocol.resp import encode_request
from kvstore.settings.parsing import parse_settings
from kvstore.store.data.dump import encode_dump
from kvstore.store.data.rdb.aof_reader import CommandReader
from kvstore.store.data.rdb.rdb_file_reader import LibraryCode, read_records
from kvstore.store.data.rdb.serialization import ListValue, RdbValue, StreamValue, canonical_form
from kvstore.store.data.rdb_value_conversion import export_value
from kvstore.store.state.function_libraries import Library, decode_libraries, dump_libraries
from kvstore.store.state.system_keys import LIBRARIES
from raft.util.clock import REAL_CLOCK
from tests.compatibility.redis_files.make_directories import MODES, leave_directory
from tests.compatibility.redis_files.make_dumps import EXPIRY_MS, LIBRARY
from tests.compatibility.redis_files.test_servers import PROGRAMS
from tests.support.sampling import run_seed, sample

pytestmark = pytest.mark.slow

HERE: Final = Path(__file__).parent
RECORDED: Final = ("redis-6.2", "redis-7.0", "redis-8.8", "valkey-9.1")
# Maps (database, key) to (value, expiry). A function library is stored as (-1, its code).
Contents = dict[tuple[int, bytes], tuple[object, int]]


def comparable(content: RdbValue) -> object:
    """Drop what a reload need not keep: consumers' seen times, and the HyperLogLog count cache."""
    if isinstance(content, bytes) and content.startswith(b"HYLL"):
        return content[:8] + content[16:]
    if isinstance(content, StreamValue):
        groups = [g._replace(consumers=dict.fromkeys(g.consumers, 0)) for g in content.groups]
        content = content._replace(groups=groups)
    return canonical_form(content)


def contents_of_dump(path: Path) -> Contents:
    found: Contents = {}
    with path.open("rb") as file, mmap(file.fileno(), 0, access=ACCESS_READ) as data:
        for _, number, key, content, expires_ms, _ in read_records(data, 0, 0):
            assert not isinstance(content, str)
            if isinstance(content, LibraryCode):
                found[-1, content.code] = None, 0
            else:
                found[number, key] = comparable(content), expires_ms
    return found


def load(directory: Path, *directives: str) -> Contents:
    """Load a Redis directory as a first start does, and return the state that it saved."""
    conf = directory / "redis.conf"
    conf.write_text("\n".join((f"dir {directory}", "bind 127.0.0.1", *directives)))
    with closing(StateDb(directory, fsync=False)) as state:
        load_redis_data(parse_settings([str(conf)], {}), state, REAL_CLOCK, lambda *_: None)
        _, store = state.load()
    libraries = decode_libraries(store.system_value(LIBRARIES) or b"")
    found: Contents = {(-1, each.code): (None, 0) for each in libraries}
    for keys in store.databases:
        for key in keys:
            content = comparable(export_value(keys, keys.peek(key)))
            found[keys.number, key] = content, keys.expiry_ms(key) or 0
    return found


def as_in_redis_6(content: object) -> object:
    """Drop the stream counters that Redis 6 does not have."""
    if not isinstance(content, StreamValue):
        return content
    return content.entries, content.last_id, [g._replace(entries_read=0) for g in content.groups]


def check_directory(directory: Path, mode: str) -> None:
    expected = contents_of_dump(directory / "expected.rdb")
    found = load(directory, f"appendonly {MODES[mode][1]}")

    assert len(expected) > 10
    assert found.keys() == expected.keys()
    for name, (content, expires_ms) in expected.items():
        if (directory / "appendonly.aof").exists():
            assert as_in_redis_6(found[name][0]) == as_in_redis_6(content), name
        else:
            assert found[name][0] == content, name
        # Redis 6 logs RESTORE with a relative TTL, so a later load gives a later expiry.
        assert (
            found[name][1] >= expires_ms if name[1] == b"restored" else found[name][1] == expires_ms
        )


@pytest.mark.parametrize(
    "case", sample([f"{name}/{mode}" for name in RECORDED for mode in MODES], 4, 3)
)
def test_node_loads_the_same_keys_as_redis_from_a_redis_data_directory(
    case: str, tmp_path: Path
) -> None:
    name, mode = case.split("/")
    with tarfile.open(HERE / f"{name}.tar.xz") as archive:
        files = {each.name: archive.extractfile(each) for each in archive}
        write(tmp_path, {name: file.read() for name, file in files.items() if file})

    check_directory(tmp_path / mode, mode)


@pytest.mark.exhaustive
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("program", PROGRAMS)
def test_node_loads_a_crashed_servers_files_just_as_redis_would(
    program: str, mode: str, tmp_path: Path
) -> None:
    leave_directory(program, tmp_path / "data", mode, run_seed(), 2000)

    check_directory(tmp_path / "data", mode)


# ---- Odd directories ----


def log_of(*commands: str) -> bytes:
    return b"".join(encode_request(each.encode().split()) for each in commands)


def dump_of(key: bytes, value: bytes = b"1", *, database: int = 0) -> bytes:
    """Return an RDB file with one short string, as Redis writes it with ``rdbchecksum no``."""
    header = b"REDIS0010\xfa\x09redis-ver\x057.0.0\xfe%c" % database
    return header + b"\0%c%b%c%b\xff" % (len(key), key, len(value), value) + bytes(8)


def write(directory: Path, files: Mapping[str, bytes]) -> None:
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content)


OLD: Final = "appendonly.aof"
MANIFEST, BASE, FIRST, SECOND = (
    f"appendonlydir/{OLD}.{end}" for end in ("manifest", "2.base.rdb", "2.incr.aof", "3.incr.aof")
)
PARTS: Final = {
    MANIFEST: b"# a comment\n"
    b"file appendonly.aof.2.base.rdb seq 2 type b\nfile appendonly.aof.1.incr.aof seq 1 type h\n"
    b'file appendonly.aof.2.incr.aof seq 2 type i\ntype i seq 3 file "appendonly.aof.3.incr.aof"\n',
    f"appendonlydir/{OLD}.1.incr.aof": log_of("SET history 1"),
    BASE: dump_of(b"a"),
    FIRST: log_of("SET b 1", "SELECT 1"),
    SECOND: b"#TS:1700000000\r\n" + log_of("SET c 1"),
}
DUMP: Final = {"dump.rdb": dump_of(b"d")}
SET_A: Final = log_of("SET a 1")
YES: Final = "appendonly yes"
OTHER_LIBRARY: Final = LIBRARY.replace(b"lib", b"other")

# Each case is (files, config directives, expected keys of database 0, text in the warning).
LOADED: Final = {
    "parts": (PARTS | DUMP, YES, "a b c", ""),
    "parts, and an older file": (PARTS | {OLD: SET_A}, YES, "a b c", f"{OLD} is not loaded"),
    "half adopted": ({OLD: SET_A, MANIFEST: b"file appendonly.aof seq 1 type b\n"}, YES, "a", ""),
    "preamble": ({OLD: dump_of(b"p") + SET_A}, YES, "a p", ""),
    "other names": ({"log": SET_A, OLD: log_of("SET b 1")}, f"{YES}\nappendfilename log", "a", ""),
    "only a dump": (DUMP, YES, "d", "where Redis would start empty"),
    "empty log": (DUMP | {OLD: b""}, YES, "", "dump.rdb: this node has not loaded"),
    "log is off": (DUMP | {OLD: SET_A}, "", "d", "set appendonly yes"),
    "only a log that is off": (PARTS, "", "", "set appendonly yes"),
    "open MULTI": ({OLD: SET_A + log_of("MULTI", "SET b 1")}, YES, "a", "in the middle"),
    "expired": ({OLD: log_of("SET b 1 PXAT 5", "INCR b") + SET_A}, YES, "a", ""),
    "duplicate": (
        {OLD: log_of("XADD a MAXLEN = 5 IDMP p 1 1-1 f v", "XADD b IDMPAUTO p * f v")},
        YES,
        "a",
        "IDMP",
    ),
    "trims with a limit": (
        {OLD: log_of("XADD a MAXLEN = 5 LIMIT 9 1-1 f v", "XTRIM a MINID = 0-1 LIMIT 9")},
        YES,
        "a",
        "",
    ),
    "lone EXEC": ({OLD: SET_A + log_of("EXEC")}, YES, "a", ""),
    "flushed": ({OLD: log_of("SET b 1", "FLUSHALL", "SCRIPT LOAD x") + SET_A}, YES, "a", ""),
    "more databases": (
        {OLD: SET_A + log_of("SELECT 20", "SET b 1")},
        f"{YES}\ndatabases 21",
        "a",
        "",
    ),
}
# Each case is (files, config directives, text in the error).
REFUSED: Final = {
    "empty dump": ({"dump.rdb": b""}, "", "dump.rdb: it is empty"),
    "no dump": ({"dump.rdb": b"<html>"}, "", "no dump of Redis"),
    "short dump": ({"dump.rdb": dump_of(b"a")[:-12]}, "", "cut off"),
    "checksum": ({"dump.rdb": dump_of(b"a")[:-1] + b"x"}, "", "checksum"),
    "checksum of a base": (PARTS | {BASE: dump_of(b"a")[:-1] + b"x"}, YES, "checksum"),
    "short base": ({OLD: dump_of(b"a")[:-3]}, YES, "cut off"),
    "database": ({"dump.rdb": dump_of(b"a", database=20)}, "", "databases to 21"),
    "database in a log": ({OLD: log_of("SELECT 16")}, YES, "databases to 17"),
    "no manifest": ({FIRST: SET_A}, YES, "manifest is missing"),
    "empty manifest": (PARTS | {MANIFEST: b""}, YES, "names no file"),
    "bad manifest": (PARTS | {MANIFEST: b"file x seq\n"}, YES, "line 1 is damaged"),
    "path in a manifest": (PARTS | {MANIFEST: b"file ../x type i\n"}, YES, "plain file name"),
    "missing part": ({k: v for k, v in PARTS.items() if k != FIRST}, YES, "2.incr.aof"),
    "torn middle": (PARTS | {FIRST: SET_A[:-1]}, YES, "2.incr.aof: it ends in the middle"),
    "torn, and strict": ({OLD: SET_A[:-1]}, f"{YES}\naof-load-truncated no", "redis-check-aof"),
    "zeros": ({OLD: SET_A + bytes(9)}, YES, "damaged after byte 27"),
    "module": ({OLD: log_of("JSON.SET doc . 1")}, YES, "'JSON.SET' 'doc' in database 0"),
    "script": ({OLD: log_of("EVAL return 0")}, YES, "BGREWRITEAOF"),
    "failing command": ({OLD: SET_A + log_of("LPUSH a 1")}, YES, "'LPUSH' 'a'"),
    "eviction": (DUMP, "maxmemory 50\nmaxmemory-policy allkeys-lru", "Raise that to about 16mb"),
}


@pytest.mark.parametrize("case", LOADED)
def test_unusual_but_valid_redis_directory_is_loaded(
    case: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    files, directives, keys, warning = LOADED[case]
    write(tmp_path, files)

    found = load(tmp_path, directives)

    assert sorted(key.decode() for number, key in found if not number) == keys.split()
    texts = [each.getMessage() for each in caplog.records if each.levelname == "WARNING"]
    warnings = "".join(each for each in texts if "keeps the keys from before" not in each)
    assert warning in warnings if warning else not warnings
    assert {name: (tmp_path / name).read_bytes() for name in files} == files


@pytest.mark.parametrize("case", REFUSED)
def test_unloadable_redis_directory_is_refused_with_the_reason(case: str, tmp_path: Path) -> None:
    files, directives, reason = REFUSED[case]
    write(tmp_path, files)

    with pytest.raises(RedisDataError, match=reason):
        load(tmp_path, directives)


def test_rdb_load_error_names_the_key_with_an_unsupported_type(tmp_path: Path) -> None:
    write(tmp_path, {"dump.rdb": lzma.decompress((HERE / "redis-8.6.rdb.xz").read_bytes())})

    with pytest.raises(RedisDataError, match=r"'vectorset' in database 0 .* delete that key"):
        load(tmp_path)


def test_dump_with_a_type_of_a_newer_redis_is_not_called_damaged(tmp_path: Path) -> None:
    dump = b"REDIS0019\xfa\x09redis-ver\x068.14.0\xfe\x00\x50\x01x\x01v\xff" + bytes(8)
    write(tmp_path, {"dump.rdb": dump})

    with pytest.raises(RedisDataError, match="Import from the running server") as refusal:
        load(tmp_path)

    assert "good copy" not in str(refusal.value)


def test_aof_truncated_at_any_byte_yields_its_complete_commands() -> None:
    pieces = SET_A, b"#TS:1\r\n", log_of("MULTI", "SET b 1", "SET c 1", "EXEC"), log_of("SET d 1")
    whole = b"".join(pieces)
    ends = {b"a": len(SET_A), b"d": len(whole)}
    ends[b"b"] = ends[b"c"] = len(whole) - len(pieces[-1])

    for size in range(len(whole) + 1):
        keys = [argv[1] for argv in CommandReader(whole[:size], 0)]
        assert keys == sorted(key for key, end in ends.items() if end <= size), size


def test_aof_load_counts_relative_ttls_from_now_and_keeps_absolute_ones(tmp_path: Path) -> None:
    commands = "SET ttl 1 EX 1000", "SET at 1 PXAT 5", "INCR at", f"PEXPIREAT at {EXPIRY_MS}"
    write(tmp_path, {OLD: log_of(*commands)})
    before_ms = time.time_ns() // 1_000_000

    found = load(tmp_path, YES)

    assert found[0, b"at"] == (b"2", EXPIRY_MS)
    assert before_ms <= found[0, b"ttl"][1] - 1_000_000 <= time.time() * 1000


def test_aof_load_counts_the_relative_ttl_of_a_restore_from_now(tmp_path: Path) -> None:
    """Redis 6 logs RESTORE with its relative TTL."""
    restore = [b"RESTORE", b"key", b"1000000", encode_dump(b"value")]
    write(tmp_path, {OLD: encode_request(restore)})
    before_ms = time.time_ns() // 1_000_000

    content, expires_ms = load(tmp_path, YES)[0, b"key"]

    assert content == b"value"
    assert before_ms <= expires_ms - 1_000_000 <= time.time() * 1000


@pytest.mark.exhaustive
def test_function_commands_are_replayed_when_an_aof_is_loaded(tmp_path: Path) -> None:
    restore = [b"FUNCTION", b"RESTORE", dump_libraries([Library(b"", LIBRARY, ())]), b"flush"]
    commands = encode_request([b"FUNCTION", b"LOAD", OTHER_LIBRARY]) + encode_request(restore)
    bad = encode_request([b"FUNCTION", b"LOAD", OTHER_LIBRARY + b" end"])
    write(tmp_path, {f"good/{OLD}": commands, f"bad/{OLD}": bad})

    assert [*load(tmp_path / "good", YES)] == [(-1, LIBRARY)]
    with pytest.raises(RedisDataError, match="library other: Error compiling"):
        load(tmp_path / "bad", YES)


@pytest.mark.exhaustive
def test_aof_load_accepts_values_above_the_request_size_limit(tmp_path: Path) -> None:
    large = bytes(70 << 20)
    commands = (
        [b"SET", b"string", large],
        [b"RESTORE", b"list", b"0", encode_dump(ListValue([b"a", large]))],
        [b"RPUSH", b"list", large],
    )
    write(tmp_path, {OLD: b"".join(map(encode_request, commands))})

    is_equal = load(tmp_path, YES) == {
        (0, b"string"): (large, 0),
        (0, b"list"): (ListValue([b"a", large, large]), 0),
    }

    assert is_equal
