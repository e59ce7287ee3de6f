"""Records the data directories that real servers leave after random writes and a kill -9.

    python -m tests.compatibility.redis_files.make_directories /usr/bin/redis-server /usr/bin/valkey-server

For each server this writes an archive such as ``redis-8.8.tar.xz``, with one directory for each of
``MODES``. The ``expected.rdb`` in a directory holds what the same server loaded from it.
"""

import random
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import redis

from tests.compatibility.redis_files.make_dumps import EXPIRY_MS, LIBRARY
from tests.support.processes.cluster import eventually
from tests.support.real_redis import real_redis

MODES: Final = {
    "dump": ("--appendonly", "no"),
    "rdb-base": ("--appendonly", "yes"),
    "aof-base": ("--appendonly", "yes", "--aof-use-rdb-preamble", "no"),
}
# Command templates: "?" becomes 0 or 1, "#" a digit, "%" a key of any type, and "@" a stream id.
# Errors are ignored, because some servers lack some of the commands.
_COMMANDS: Final = f"""
SET s? #; SET s? # EX 3000000000; SET s? # KEEPTTL; SETEX s? 3000000000 #; SETNX s? #; GETSET s? #
INCR s?; DECRBY s? #; INCRBYFLOAT s? 0.1; APPEND s? #; SETRANGE s? # #; MSET s0 # s1 #; GETDEL s?
GETEX s? PERSIST; GETEX s? PXAT {EXPIRY_MS}; MSETNX s0 # s1 #; SET s? # GET; SET s? # IFEQ #
MSETEX 2 s0 # s1 # EX 3000000000; DELEX s? IFNE #; DELIFEQ s? #; SET s? # IFNE #; INCREX s?
SETBIT b? # 1; BITOP XOR b? b0 b1; BITFIELD b? INCRBY u8 # #
PFADD p? # # #; PFCOUNT p?; PFMERGE p0 p1; GEOADD g? # # #; GEORADIUS g0 # # 900 km STORE g1
GEOSEARCHSTORE g1 g0 FROMLONLAT # # BYRADIUS 900 km
RPUSH l? # # #; LPUSH l? # #; LPOP l?; RPOP l? 2; LSET l? 0 #; LREM l? 1 #; LTRIM l? 0 #
LINSERT l? BEFORE # #; RPOPLPUSH l? l?; LMOVE l? l? LEFT RIGHT; BLPOP l? 0.002; LMPOP 2 l0 l1 LEFT
BLMOVE l? l? LEFT LEFT 0.002; SORT l? STORE l?
SADD t? # # # #; SREM t? #; SPOP t?; SPOP t? 2; SMOVE t? t? #; SUNIONSTORE t? t0 t1
HSET h? # # # #; HMSET h? # #; HDEL h? #; HINCRBY h? # #; HINCRBYFLOAT h? # 0.1; HSETNX h? # #
HEXPIRE h? 1000000000 FIELDS 2 # #; HPERSIST h? FIELDS 1 #; HGETDEL h? FIELDS 1 #
HSETEX h? EX 1000000000 FIELDS 1 # #; HGETEX h? PXAT {EXPIRY_MS} FIELDS 2 # #
HSETEX h? FNX KEEPTTL FIELDS 1 # #; HGETEX h? PERSIST FIELDS 1 #; HPEXPIREAT h? 1 FIELDS 1 #
ZADD z? # # # #; ZADD z? GT CH # #; ZINCRBY z? 0.1 #; ZREM z? #; ZPOPMIN z?; BZPOPMAX z? 0.002
ZMPOP 1 z? MIN; ZUNIONSTORE z? 2 z0 z1; ZRANGESTORE z? z? 0 #; ZREMRANGEBYSCORE z? # #
XADD x? * # #; XADD x? * a #; XADD x? MAXLEN ~ 9 * # #; XADD x? MAXLEN 12 * # #; XTRIM x? MAXLEN 1#
XADD x? IDMP one # * # #; XADD x? MAXLEN 20 IDMPAUTO two * # #
XCFGSET x? IDMP-MAXSIZE 1#; XADD x? ACKED MAXLEN 9 * # #
XGROUP CREATE x? g? 0 MKSTREAM; XGROUP CREATECONSUMER x? g? c?; XGROUP DELCONSUMER x? g? c?
XREADGROUP GROUP g? c? COUNT 2 STREAMS x? >; XREADGROUP GROUP g? c? NOACK COUNT 1 STREAMS x? >
XREADGROUP GROUP g? c? COUNT 3 STREAMS x? >; XREADGROUP GROUP g? c? STREAMS x? 0; XACK x? g? @
XAUTOCLAIM x? g? c? 0 0 COUNT 2; XCLAIM x? g? c? 0 @; XDEL x? @; XGROUP SETID x? g? @
XACKDEL x? g? IDS 1 @; XDELEX x? DELREF IDS 1 @; XNACK x? g? FAIL IDS 1 @
XREADGROUP GROUP g? c? COUNT 2 CLAIM 0 STREAMS x? >
EXPIRE % 3000000000; PEXPIREAT % {EXPIRY_MS}; PERSIST %; EXPIRE % -1; UNLINK %; COPY % copy? REPLACE
RENAME copy? renamed?; MOVE % ?; SWAPDB 0 1; SELECT ?; EVAL redis.call('incr','n') 0
"""
_SHORT_TTL_MS: Final = 1500


def write_randomly(client: Any, rng: random.Random, count: int) -> None:
    """Send random commands, some of them in transactions."""
    templates = [each.split() for line in _COMMANDS.strip().split("\n") for each in line.split(";")]

    def fill_in(word: str) -> str:
        if word == "@":
            entries = [*client.xrange("x0"), *client.xrange("x1")]
            return str(rng.choice(entries)[0].decode()) if entries else "1-1"
        word = word.replace("%", rng.choice("slthzx") + "?")
        return word.replace("?", rng.choice("01")).replace("#", str(rng.randrange(9)))

    for _ in range(count):
        batch = [[*map(fill_in, rng.choice(templates))] for _ in range(rng.choice((1, 1, 1, 3)))]
        for argv in [["MULTI"], *batch, ["EXEC"]] if len(batch) > 1 else batch:
            client.connection.send_command(*argv)
            with suppress(redis.ResponseError):
                client.connection.read_response()


def write_keys_that_outlive_a_ttl(client: Any) -> None:
    """Give keys a short TTL and then remove it. A later AOF replay must not expire them."""
    for command in (
        *("SET counter 1 PX {}", "INCR counter", "PERSIST counter"),
        *("XADD events 1-1 a b", "PEXPIRE events {}", "XGROUP CREATE events g 0"),
        *("XREADGROUP GROUP g c STREAMS events >", "PERSIST events"),
        *("HSET fields a 1 b 2", "HPEXPIRE fields {} FIELDS 2 a b"),
        "HPERSIST fields FIELDS 2 a b",
    ):
        with suppress(redis.ResponseError):
            client.execute_command(*command.format(_SHORT_TTL_MS).split())


@contextmanager
def killed_afterwards(program: str, directory: Path, *flags: str) -> Iterator[Any]:
    """Start a real server and yield a client. Kill the server with SIGKILL afterwards."""
    with (
        real_redis(directory, "--hz", "500", *flags, program=program) as port,
        redis.Redis(port=port, protocol=2, single_connection_client=True) as client,
    ):
        yield client
    (directory / "redis.log").unlink()  # Keep the log out of the recorded directory.


def leave_directory(program: str, directory: Path, mode: str, seed: int, count: int) -> None:
    """Create a killed server's data directory, with ``expected.rdb``: what that server reloads."""
    directory.mkdir()
    rng = random.Random(seed)
    with killed_afterwards(program, directory, *MODES[mode]) as client:
        with suppress(redis.ResponseError):
            client.config_set("aof-timestamp-enabled", "yes")
            client.function_load(LIBRARY.replace(b"lib", b"old").replace(b"one", b"two"))
        write_randomly(client, rng, count)
        if mode != "dump":
            client.save()  # This dump becomes outdated, and must not be loaded.
            client.bgrewriteaof()
            eventually(lambda: not client.info()["aof_rewrite_in_progress"], "the log is rewritten")
        write_randomly(client, rng, count)
        with suppress(redis.ResponseError):
            client.function_load(LIBRARY)
            client.function_delete("old")
        write_keys_that_outlive_a_ttl(client)
        client.restore("restored", 3 * 10**12, client.dump("events"))
        if mode == "dump":
            client.save()
    with TemporaryDirectory() as other:
        copy = Path(shutil.copytree(directory, Path(other, "copy")))
        with killed_afterwards(program, copy, *MODES[mode]) as client:
            client.save()
        shutil.copy(copy / "dump.rdb", directory / "expected.rdb")


def main() -> None:
    """Write one archive for each server program on the command line."""
    for program in sys.argv[1:]:
        about = subprocess.check_output([program, "--version"], text=True).split()
        name = f"{about[0].lower()}-{about[2].removeprefix('v=').rpartition('.')[0]}.tar.xz"
        with (
            TemporaryDirectory() as top,
            tarfile.open(Path(__file__).with_name(name), "w:xz") as archive,
        ):
            for seed, mode in enumerate(MODES):
                leave_directory(program, Path(top, mode), mode, seed, 500)
                archive.add(Path(top, mode), mode)


if __name__ == "__main__":
    main()
