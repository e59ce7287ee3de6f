"""Random requests with the commands of Redis 8, which the comparison with Redis 7.0 leaves out.

    python -m tests.compatibility.redis_replies.newer PORT 0-500     # compares with a Redis 8.8 on this port
    python -m tests.compatibility.redis_replies.newer PORT --record  # keeps its replies for the tests

Both commands delete all keys of that Redis. Idle times are not compared.
"""

import json
import lzma
import random
import re
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from kvstore.protocol.resp import encode_request
from kvstore.store.data.basic_types.strings import hex_digest
from tests.compatibility.redis_replies.servers import Address, Connection, our_server

RECORDING: Final = Path(__file__).with_name("redis-8.8.json.xz")
RECORDED_SEEDS: Final = range(40)

_STRINGS: Final = (
    *("SET {key} {value}", "SET {key} {value} {condition}", "SET {key} {value} {condition} GET"),
    *("SET {key} {value} {condition} {condition}", "SET {key} {value} XX {condition}"),
    *("SET {key} {value} {condition} XX", "SET {key} {value} {condition} NX GET"),
    *("SET {key} {value} {condition} XX {condition}", "DELEX list {condition}"),
    *("DELEX {key}", "DELEX {key} {condition}", "DIGEST {key}", "GET {key}"),
    *("DELEX list IFNE {value}", "SET list {value} IFDEQ {digest}", "DIGEST list"),
)
_STREAMS: Final = (
    *["XADD s {next} f {value}"] * 5,
    *("XADD s {policy} MAXLEN 6 {next} f v", "XTRIM s MAXLEN {count} {policy}"),
    *("XTRIM s {policy} MINID {id}", "XDEL s {id}", "XACK s {group} {id}"),
    *("XDELEX s {policy} IDS {ids}", "XDELEX s IDS {ids}", "XDELEX list IDS {ids}"),
    *("XACKDEL s {group} {policy} IDS {ids}", "XACKDEL s {group} IDS {ids} {policy}"),
    *("XACKDEL missing g IDS {ids}", "XACKDEL s missing IDS {ids}", "XNACK s missing FAIL IDS 1 1"),
    *["XNACK s {group} {mode} IDS {ids} {nack}"] * 4,
    *["XREADGROUP GROUP {group} {consumer} COUNT {count} STREAMS s >"] * 2,
    *["XREADGROUP GROUP {group} {consumer} COUNT {count} CLAIM {idle} STREAMS s >"] * 3,
    "XREADGROUP GROUP {group} {consumer} CLAIM {idle} NOACK STREAMS s >",
    "XREADGROUP GROUP {group} {consumer} CLAIM 0 STREAMS s {id}",
    "XCLAIM s {group} {consumer} {idle} {id}",
    "XAUTOCLAIM s {group} {consumer} {idle} 0 COUNT {count}",
    *("XGROUP SETID s {group} {position}", "XGROUP SETID s {group} {position} ENTRIESREAD 0"),
    *["XPENDING s {group} - + 100", "XINFO GROUPS s"] * 2,
    *("XPENDING s {group}", "XPENDING s {group} IDLE 900000 - + 100", "XRANGE s - +"),
)
_MISTAKES: Final = (
    *("DELEX a IFEQ", "DELEX a IFEQ 1 2", "DELEX a IF 1", "DELEX a IFDEQ 1", "SET a 1 IFDNE 1"),
    *("SET a 1 IFNE", "SET a 1 NX IFNE 1", "DIGEST", "XREAD CLAIM 1 STREAMS s 0"),
    *("XDELEX s IDS 0 1", "XDELEX s IDS x 1", "XDELEX s IDS 2 1", "XDELEX s IDS 1 1 2"),
    *("XDELEX s IDS 1 x", "XDELEX s ACKED DELREF IDS 1 1", "XACKDEL s g ACKED x IDS"),
    *("XNACK s g NOW IDS 1 1", "XNACK s g FAIL IDS 0 1", "XNACK s g FAIL IDS 2 1"),
    *("XNACK s g FAIL IDS 1 1 2", "XNACK s g FAIL IDS 1 x", "XNACK s g FAIL FORCE FORCE FORCE"),
    *("XNACK s g FAIL IDS 1 1 RETRYCOUNT", "XNACK s g FAIL IDS 1 1 RETRYCOUNT x"),
    *("XNACK s g FAIL IDS 1 1 RETRYCOUNT -1", "XNACK list g FAIL IDS 1 1"),
    *("XREADGROUP GROUP g c CLAIM -1 STREAMS s >", "XREADGROUP GROUP g c CLAIM x STREAMS s >"),
    *("XTRIM s ACKED DELREF MAXLEN 0", "XADD s ACKED DELREF 7 f v"),
)
# String lengths for DIGEST: around XXH3's size classes, stripes and blocks, and one very long.
_LENGTHS: Final = (*range(260), 319, 320, 321, 1023, 1024, 1025, 1088, 2048, 2049, 70_000)
# Matches the idle time in a pending or claimed entry. The delivery count follows it.
_IDLE_TIME: Final = re.compile(rb"(?<=[a-z0-9]\r\n):\d+(?=\r\n:\d+\r\n)")


def requests(seed: int) -> Iterator[list[bytes]]:
    """Yield the requests for a seed. Seed 0 gives the malformed requests and the DIGEST tests."""
    start = ["FLUSHALL", "RPUSH list x", "SET a 1", "XGROUP CREATE s g 0 MKSTREAM"]
    # Create the consumers first: Redis 8 does so on an empty read, but 7.0 and this store don't.
    start += [
        "XGROUP CREATE s h 0",
        *(f"XGROUP CREATECONSUMER s {g} {c}" for g in "gh" for c in "cd"),
    ]
    yield from (line.encode().split() for line in start)
    rng = random.Random(seed)
    if seed == 0:
        yield from (line.encode().split() for line in _MISTAKES)
        for length in _LENGTHS:
            yield from ([b"SET", b"a", rng.randbytes(length)], [b"DIGEST", b"a"])
        return
    for number in range(1, 150):
        line = rng.choice(_STRINGS if seed % 5 == 0 else _STREAMS)
        while "{" in line:
            line = re.sub(r"\{(\w+)\}", lambda name: _value(rng, name[1], number), line)  # noqa: B023
        yield line.encode().split()


def _value(rng: random.Random, name: str, number: int) -> str:
    """Return a random value for a placeholder. Stream ids grow with the request's ``number``."""
    digest = hex_digest(b"1").decode()
    return rng.choice(
        {
            "key": ["a", "b"],
            "value": ["1", "2"],
            "digest": [digest, digest.upper(), "0" * 16],
            "condition": ["IFEQ {value}", "ifne {value}", "IFDEQ {digest}", "IFDNE {digest}"],
            "next": [str(number // 4 + 1)],
            "id": [str(each) for each in range(max(number // 4 - 8, 1), number // 4 + 3)],
            "position": ["0", "$", "{id}", "{id}"],
            "ids": ["1 {id}", "2 {id} {id}", "6 {id} {id} {id} {id} {id} {id}"],
            "policy": ["KEEPREF", "DELREF", "acked"],
            "group": ["g", "g", "h"],
            "consumer": ["c", "d"],
            "count": ["1", "2", "9"],
            "idle": ["0", "900000"],
            "mode": ["SILENT", "fail", "FATAL"],
            "nack": ["", "", "FORCE", "RETRYCOUNT {count}", "FORCE RETRYCOUNT 0"],
        }[name]
    )


def replies(seed: int, address: Address) -> list[str]:
    """Return a server's replies to a seed's requests. Even seeds use RESP2, and odd ones RESP3."""
    found = []
    with Connection(address, 2 + seed % 2) as connection:
        for argv in requests(seed):
            (reply,) = connection.ask(encode_request(argv))
            if argv[0] in (b"XPENDING", b"XREADGROUP"):
                reply = _IDLE_TIME.sub(b":idle", reply)
            found.append(reply.decode("latin-1"))
    return found


def difference(seed: int, ours: Sequence[str], theirs: Sequence[str]) -> str:
    """Describe the first request whose replies differ, or return "" if there is none."""
    rows = enumerate(zip(requests(seed), ours, theirs, strict=True))
    return next(
        (
            f"seed {seed}, request {number}: {b' '.join(argv)!r:.200}\nhere:  {a!r}\nRedis: {b!r}"
            for number, (argv, a, b) in rows
            if a != b
        ),
        "",
    )


def recorded() -> list[list[str]]:
    """Return the recorded replies of Redis 8.8 for each of RECORDED_SEEDS."""
    found: list[list[str]] = json.loads(lzma.decompress(RECORDING.read_bytes()))
    return found


def main(port: str, seeds: str) -> int:
    """Compare with Redis or record its replies. Return 1 if any replies differ, or else 0."""
    redis = "127.0.0.1", int(port)
    if seeds == "--record":
        text = json.dumps([replies(seed, redis) for seed in RECORDED_SEEDS])
        RECORDING.write_bytes(lzma.compress(text.encode()))
        return 0
    first, last = map(int, seeds.split("-"))
    with tempfile.TemporaryDirectory() as directory, our_server(Path(directory)) as ours:
        found = [
            text
            for seed in range(first, last + 1)
            if (text := difference(seed, replies(seed, ours), replies(seed, redis)))
        ]
    sys.stdout.write("\n".join([*found, f"{len(found)} histories with different replies\n"]))
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
