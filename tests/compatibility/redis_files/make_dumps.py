"""Records the dump.rdb that real servers write for small and large values of all types.

    python -m tests.compatibility.redis_files.make_dumps /usr/bin/redis-server /usr/bin/valkey-server

For each server this writes a file such as ``redis-8.8.rdb.xz``. The keys are sent as in a migration,
which also shows that the server can read this store's DUMP format.
"""

import lzma
import re
import sys
from collections.abc import Collection, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from kvstore.errors import KVError
from kvstore.manager.migration.key_value_record import KeyCopy
from kvstore.manager.migration.redis_connection import RedisConnection, connect_redis
from kvstore.store.data.dump import encode_dump
from kvstore.store.data.rdb.serialization import (
    ExpiringHashValue,
    HashValue,
    ListValue,
    RdbConsumerGroup,
    RdbPendingEntry,
    RdbValue,
    SetValue,
    SortedSetValue,
    StreamValue,
)
from kvstore.store.data.stream.ids import format_id
from tests.support.real_redis import real_redis

EXPIRY_MS: Final = 4_102_444_800_000  # in the year 2100
_SEEN_MS: Final = 1_700_000_000_000
LIBRARY: Final = b"#!lua name=lib\nredis.register_function{function_name='one', callback=function() return 1 end}"
# One size below the listpack and intset limits and one above, to get both encodings.
_COUNTS: Final = (3, 40)
_LIMITS: Final = (
    *("--hash-max-listpack-entries", "16", "--set-max-intset-entries", "16"),
    *("--zset-max-listpack-entries", "16", "--list-max-listpack-size", "16"),
    *("--stream-node-max-entries", "16"),
)
# Commands that create a type that this store lacks. Each key is named after its type.
_TYPES_WE_LACK: Final = {
    "ARSET": "ARSET array 5 text with 1.5 and 12",
    "VADD": "VADD vectorset VALUES 3 1 2 3 element",
}
# Commands that only some server versions have.
COMMANDS: Final = ("HPEXPIREAT", "XCFGSET", "XNACK", *_TYPES_WE_LACK)
ENDING, REFUSED, ELSEWHERE = b"it ends", b"given back", b"in another database"
PRODUCERS: Final = b"with ids of producers"


def _stream(count: int, *, is_refused: bool = False) -> StreamValue:
    """Return a stream with about half its entries pending. ``is_refused`` mimics ann's XNACK."""
    ids = [_SEEN_MS + 1000 * number << 64 | number for number in range(count)]
    entries = [(each, [b"name", b"%d" % each, *([b"odd", b"x"] * (each & 1))]) for each in ids]
    pending = [
        RdbPendingEntry(each, _SEEN_MS + at, 1 + at, b"ann" if at % 2 else b"bob")
        for at, each in enumerate(ids[: count // 2 + 1])
    ]
    consumers = {b"ann": _SEEN_MS, b"bob": _SEEN_MS + 5, b"idle": _SEEN_MS + 7}
    if is_refused:
        consumers[b""] = 0
        pending = [
            each._replace(delivered_ms=0, consumer=b"") if each.consumer == b"ann" else each
            for each in pending
        ]
    groups = [
        RdbConsumerGroup(b"active", pending[-1].id, len(pending), consumers, pending),
        RdbConsumerGroup(b"unused", 0, 0, {}, []),
    ]
    return StreamValue(entries, ids[-1], 0, count, groups)


def _contents() -> dict[bytes, RdbValue]:
    """Return sample values of every common type and encoding, by key."""
    found: dict[bytes, RdbValue] = {
        b"text": b"hello",
        b"empty": b"",
        b"number": b"-1234567",
        b"long text": b"the same again and again, " * 1000,
        b"list with a long element": ListValue([b"a", b"b" * 10_000, b"c"]),
    }
    for count in _COUNTS:
        names = [b"name:%d" % number for number in range(count)]
        found |= {
            b"list:%d" % count: ListValue([*names, b"-5", b"70000"]),
            b"set:%d" % count: SetValue(names),
            b"numbers:%d" % count: SetValue([b"%d" % (70_000 * each) for each in range(count)]),
            b"hash:%d" % count: HashValue((name, b"%d" % len(name)) for name in names),
            b"scores:%d" % count: SortedSetValue((name, at / 4) for at, name in enumerate(names)),
            b"stream:%d" % count: _stream(count),
            b"fields that expire:%d" % count: ExpiringHashValue(
                (name, b"x", EXPIRY_MS + at if at % 2 else 0) for at, name in enumerate(names)
            ),
        }
    return found


def expected(known: Collection[str]) -> dict[bytes, RdbValue | str]:
    """Return what this store should load from a server that has the ``known`` commands.

    A string in place of a value is the reason why that key can't be loaded.
    """
    found: dict[bytes, RdbValue | str] = {**_contents(), ENDING: b"x"}
    if "HPEXPIREAT" not in known:
        found = {
            key: each for key, each in found.items() if not isinstance(each, ExpiringHashValue)
        }
    if "XNACK" in known:
        found[REFUSED] = _stream(9, is_refused=True)
    for command in _TYPES_WE_LACK.keys() & known:
        name = _TYPES_WE_LACK[command].split()[1]
        found[name.encode()] = f"its type is {name}, which can't be stored here"
    return found


def fill(redis: RedisConnection) -> dict[bytes, RdbValue | str]:
    """Write all samples to a server. Return the expected contents, except for ``PRODUCERS``."""
    known = {command for command in COMMANDS if redis.has_command(command)}
    kept = expected(known)
    for key, content in _contents().items():
        if key in kept:
            _put(redis, key, content)
    _put(redis, ENDING, b"x", EXPIRY_MS)
    redis.ask("FUNCTION", "LOAD", LIBRARY.decode())
    if "XCFGSET" in known:
        redis.ask("XADD", PRODUCERS.decode(), "IDMP", "one", "1", "*", "name", "value")
    if "XNACK" in known:
        stream = _stream(9)
        _put(redis, REFUSED, stream)
        ids = [
            format_id(each.id).decode()
            for each in stream.groups[0].pending
            if each.consumer == b"ann"
        ]
        redis.ask("XNACK", REFUSED.decode(), "active", "FAIL", "IDS", len(ids), *ids)
    for command in _TYPES_WE_LACK.keys() & known:
        redis.ask(*_TYPES_WE_LACK[command].split())
    redis.select(3)
    _put(redis, ELSEWHERE, b"x")
    redis.select(0)
    return kept


def _put(redis: RedisConnection, key: bytes, content: RdbValue, ends_ms: int = 0) -> None:
    """Write a key with the same commands that a migration uses."""
    if isinstance(content, bytes):
        stored = KeyCopy(content, b"", ends_ms)
    else:
        stored = KeyCopy(None, encode_dump(content), ends_ms)
    for request in stored.requests(key):
        (reply,) = redis.pipeline_encoded([request])
        if isinstance(reply, KVError):
            raise reply


@contextmanager
def running(program: str, folder: Path) -> Iterator[RedisConnection]:
    """Start an empty Redis or Valkey server, and yield a connection to it."""
    with (
        real_redis(folder, *_LIMITS, program=program) as port,
        closing(connect_redis(f"redis://127.0.0.1:{port}", "")) as redis,
    ):
        yield redis


def main() -> None:
    """Write one dump file for each server program on the command line."""
    for program in sys.argv[1:]:
        with TemporaryDirectory() as folder, running(program, Path(folder)) as redis:
            fill(redis)
            redis.ask("SAVE")
            about = redis.info("server")
            name = about.get("server_name", "redis")
            version = re.match(r"\d+\.\d+", about.get(f"{name}_version", ""))
            assert version
            path = Path(__file__).with_name(f"{name}-{version[0]}.rdb.xz")
            path.write_bytes(lzma.compress((Path(folder) / "dump.rdb").read_bytes(), preset=9))


if __name__ == "__main__":
    main()
