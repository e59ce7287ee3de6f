"""Records a log with an earlier program, and the hashes of the state that it gives.

    git worktree add ../earlier COMMIT
    python tests/offered/make_log.py ../earlier COMMIT

Nodes compare these hashes, also while a cluster is upgraded. So every later program has to come to the
same ones, down to which elements of a collection share a block.

This script imports the modules of 0.7.0 and later. For older releases, use its version in commit 0b26ef2a.
"""

from __future__ import annotations

import lzma
import random
import struct
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

# An entry: its length, and the hash after it. One in so many has it, the others 0.
RECORD: Final = struct.Struct(">IQ")
HASHED: Final = 50

_ENTRIES: Final = 2000  # of random commands
_BEGIN_MS: Final = 1_700_000_000_000
Args = Sequence[bytes]


def recorded(path: Path) -> Iterator[tuple[bytes, int]]:
    """The entries of a recorded log, each with the hash after it, or 0."""
    data, at = lzma.decompress(path.read_bytes()), 0
    while at < len(data):
        length, state_hash = RECORD.unpack_from(data, at)
        at += RECORD.size + length
        yield data[at - length : at], state_hash


def growing(rng: random.Random) -> Iterator[Args]:
    """Writes to values in blocks: by one element, by many, in order and out of it, and back."""

    def some(count: int, make: Callable[[int], Args]) -> list[bytes]:
        return [arg for _ in range(count) for arg in make(rng.randrange(3000))]

    common = b"name that all have in common " * 9
    for round_number in range(60):
        count = rng.choice((1, 2, 5, 30, 300))
        yield b"HSET", b"H", *some(count, lambda n: (b"field %d" % n, b"v" * (n % 50)))
        yield b"SADD", b"S", *some(count, lambda n: (common + b"%d" % n,))
        yield b"ZADD", b"Z", *some(count, lambda n: (b"%d" % (n % 700), b"member \xfe%d" % n))
        yield rng.choice((b"RPUSH", b"LPUSH")), b"L", *some(count, lambda n: (b"%d" % n * 9,))
        yield b"LINSERT", b"L", b"BEFORE", b"%d" % rng.randrange(3000) * 9, b"inserted" * 30
        yield b"LSET", b"L", b"%d" % rng.randrange(30), b"changed" * rng.randrange(300)
        yield b"XADD", b"X", b"*", b"name", b"%d" % round_number, b"text", b"t" * (count * 7)
        yield b"SETRANGE", b"long", b"%d" % rng.randrange(200_000), b"piece" * count
        yield b"HDEL", b"H", *some(count // 2 or 1, lambda n: (b"field %d" % n,))
        yield b"SREM", b"S", *some(count // 2 or 1, lambda n: (common + b"%d" % n,))
        yield b"ZREMRANGEBYSCORE", b"Z", b"%d" % (count * 2), b"%d" % (count * 2 + 40)
        yield b"LREM", b"L", b"0", b"%d" % rng.randrange(3000) * 9
        if round_number % 12 == 11:
            yield b"SPOP", b"S", b"%d" % (count * 2)
            yield b"LTRIM", b"L", b"%d" % count, b"-%d" % count
            yield b"XTRIM", b"X", b"MAXLEN", b"~", b"100"
            yield b"COPY", b"H", b"H2", b"REPLACE"
            yield b"SUNIONSTORE", b"S", b"S", b"S2"
    yield b"RPUSH", b"L2", b"pivot" * 200, b"end" * 400
    for number in range(300):  # that all come to the same place
        yield b"LINSERT", b"L2", b"BEFORE", b"pivot" * 200, b"%d," % number * 300
    for number in range(40):
        yield b"XADD", b"X2", b"*", b"name %d" % (number % 20), b"1"
        yield b"XADD", b"X3", b"*", b"long name " * number, b"1"
        yield b"APPEND", b"longer", b"x" * 4000
        yield b"SADD", b"S3", *some(4, lambda n: (common * 12 + b"%d" % n,))


def main(program: str, commit: str) -> None:
    """Everything below is that program's own."""
    sys.path.insert(0, program)
    from kvstore.commands.dispatch import validate
    from kvstore.errors import KVError
    from kvstore.state.entry_payload import (
        IN_DATABASE,
        NO_ENVELOPE,
        BatchTag,
        Envelope,
        encode_batch,
    )
    from kvstore.state.store import USER, KeyValueStore
    from kvstore.state.transactions import encode_exec
    from kvstore.version import PROGRAM
    from tests.differential.histories import HistoryGenerator

    rng = random.Random(commit)
    store, now_ms, lines = KeyValueStore(), _BEGIN_MS, bytearray()
    writer = HistoryGenerator(1, for_redis=False)

    def random_writes() -> Iterator[Args]:
        while True:
            argv = writer.mutate(writer.random_args())
            with suppress(KVError):
                row = validate(argv)
                if "write" in row.flags and (row.name[:5] != "FLUSH" or rng.random() < 0.05):
                    yield argv

    def apply(payload: bytes) -> None:
        index = store.applied_index + 1
        store.apply(index, payload)
        lines.extend(RECORD.pack(len(payload), 0 if index % HASHED else store.state_hash))
        lines.extend(payload)

    level = b"LEVEL", b"%d" % PROGRAM.level, PROGRAM.version.encode()
    apply(encode_batch(now_ms, [(NO_ENVELOPE, [*level])], 1))
    for argv in growing(rng):
        now_ms += rng.randrange(50)
        apply(encode_batch(now_ms, [(NO_ENVELOPE, [*argv])], PROGRAM.level))
    draw = [(NO_ENVELOPE, [b"SPOP", b"S"]), (NO_ENVELOPE, [b"SADD", b"S", b"back"])]
    apply(encode_batch(now_ms, [(NO_ENVELOPE, encode_exec(draw * 9)), *draw * 9], PROGRAM.level))
    requests = random_writes()
    for number in range(100):  # batch sessions, some of them fenced, among changes of a user
        now_ms += rng.randrange(50)
        session, batch, name = 1 + number % 7, now_ms * 10**6 + number, USER + b"ada"
        rules = b"on nopass ~%d +@all" % number if number % 5 else b""
        change = [b"SYSTEM", name, b"%d" % store.system_version(name), rules]
        fence = [b"FENCE", b"%d" % session, b"%d" % batch, b"1"]
        writes = [(NO_ENVELOPE, change if number % 3 else fence)]
        apply(encode_batch(now_ms, writes, PROGRAM.level))
        tags = [BatchTag(session, batch, 0, position, 0) for position in range(3)]
        writes = [(Envelope(batch_tag=tag), next(requests)) for tag in tags]
        apply(encode_batch(now_ms, writes, PROGRAM.level))
    for _ in range(_ENTRIES):
        now_ms += rng.choice((0, 0, 0, 1, 20, 2000))
        count = rng.choice((1, 1, 1, 3))
        writes = [(IN_DATABASE[rng.choice((0, 0, 0, 1))], next(requests)) for _ in range(count)]
        if rng.random() < 0.2:
            writes = [(NO_ENVELOPE, encode_exec(writes))]
        apply(encode_batch(now_ms, writes, PROGRAM.level))
    while store.applied_index % HASHED:
        apply(encode_batch(now_ms, [(NO_ENVELOPE, [b"SET", b"end", b"1"])], PROGRAM.level))
    Path(__file__).with_name(f"{commit}.log.xz").write_bytes(lzma.compress(bytes(lines), preset=9))


if __name__ == "__main__":
    main(*sys.argv[1:])
