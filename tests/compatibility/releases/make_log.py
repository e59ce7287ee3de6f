"""Records a Raft log with the code of an earlier commit, along with the resulting state hashes.

    git worktree add ../earlier COMMIT
    python tests/compatibility/releases/make_log.py ../earlier COMMIT

Nodes compare these hashes even during an upgrade, so every later version must reproduce them.

This script works for 0.15.0 and later. To record an earlier release again, use the script from the
commit that added its log.
"""

import itertools
import lzma
import random
import re
import struct
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

# The header of a recorded entry: its length, and the state hash after it (0 if not recorded). The
# hash is recorded for every HASHED-th entry, and for every entry from ``proposer``.
RECORD: Final = struct.Struct(">IQ")
HASHED: Final = 50
# The prefix of a user's system key. The releases define it in different modules.
USER: Final = b"user "

_ENTRIES: Final = 2000  # The number of entries with random commands.
_BEGIN_MS: Final = 1_700_000_000_000
Args = Sequence[bytes]
# Applies the given commands as one log entry, and returns their replies. See ``proposer``.
Propose = Callable[..., list[Any]]

# Commands that check the memory limit while they are applied. RESTORE's last argument is replaced
# by the DUMP of the key that it names.
GUARDED: Final = (
    *("SETRANGE d 1024 x", "SETRANGE d 1025 x", "SETRANGE bits 90000 x", "SETBIT d 800000 1"),
    *("BITFIELD d GET u8 0 SET u8 80000 1", "BITOP NOT d bits", "BITOP XOR d bits missing"),
    *(f"COPY {key} d" for key in ("bits", "set", "list", "hash", "zset", "stream")),
    *(f"RESTORE d 0 {key}" for key in ("bits", "set", "list", "hash", "zset", "stream")),
    *("COPY set hll2 REPLACE", "COPY list d DB 1", "PFMERGE d hll"),
    *("SUNIONSTORE d set few", "SINTERSTORE d set set", "SDIFFSTORE d set few"),
    *("ZUNIONSTORE d 2 zset set", "ZINTERSTORE d 2 zset set", "ZDIFFSTORE d 2 zset few"),
    *("ZRANGESTORE d zset 0 -1", "GEOSEARCHSTORE d zset FROMLONLAT 0 0 BYRADIUS 900 km"),
    *("GEORADIUS zset 0 0 900 km STOREDIST d", "SORT list ALPHA STORE d"),
    "SORT few BY nosort GET bit* STORE d",
)
# Commands whose results are large enough to be built by bulk loading.
BULK_LOADED: Final = (
    *("SUNIONSTORE d many few", "SINTERSTORE d many many", "SDIFFSTORE d many few"),
    *("ZUNIONSTORE d 2 ranks many", "ZINTERSTORE d 2 ranks many", "ZDIFFSTORE d 2 ranks few"),
    *("ZRANGESTORE d ranks 0 -1", "SORT many ALPHA STORE d", "RESTORE d 0 ranks"),
)
# What other clients may do between the WATCH and the EXEC of the key w. Semicolons separate the log
# entries. Many of these leave the key missing, or bring its value back.
INTERFERENCES: Final = (
    *("SET other 1", "SET other 1; DEL other", "SET w 1", "DEL w", "SET w 1; DEL w"),
    *("SET w 1; UNLINK w", "SET w 1; GETDEL w", "DEL w; RPUSH w a; LPOP w", "DEL w; SET w old"),
    *("SET w 1; RENAME w other", "SET other 1; RENAME other w", "SET w 1; MOVE w 1"),
    *("SET w 1; PEXPIREAT w 1", "SET w 1 PX 1", "SET w 1 PX 1; PURGE w", "SET w 1; EVICT w"),
    *("DEL w; HSET w f 1; HPEXPIRE w 1 FIELDS 1 f", "DEL w; HSET w f 1; HDEL w f"),
    *("FLUSHDB", "FLUSHALL", "SET w 1; FLUSHDB", "SET w 1; FLUSHALL", "IN 1 FLUSHDB"),
    *("SWAPDB 0 1", "SWAPDB 0 1; SWAPDB 0 1", "SWAPDB 0 0", "SWAPDB 1 2", "SET w 1; SWAPDB 0 2"),
)
# Each blocking pop, with the command that fills its key.
BLOCKING_POPS: Final = {
    **dict.fromkeys(("BLPOP q 0", "BRPOP q 0", "BLMPOP 0 1 q LEFT COUNT 2"), "RPUSH q"),
    **dict.fromkeys(("BLMOVE q taken LEFT RIGHT 0", "BRPOPLPUSH q taken 0"), "RPUSH q"),
    **dict.fromkeys(("BZPOPMIN q 0", "BZMPOP 0 1 q MAX COUNT 2"), "ZADD q 1"),
}
# What may happen to the key q, which has a TTL of 10 ms, before its popped element is put back.
AFTER_POP: Final = (
    *("SET other 1", "DEL q", "FLUSHDB", "FLUSHALL", "SWAPDB 0 1", "RENAME q other", "SET q text"),
    *("MOVE q 1", "PEXPIREAT q 1", "PEXPIRE q 5000 LT", "SET other 1; RENAME other q"),
    "CLOCK 20; CLOCK 0",
    *("PERSIST q", "PEXPIRE q 5000", "DEL q; RPUSH q new", "; ".join(["INCR n"] * 10)),
)
# Requests whose replies or effects have changed with level 12, and the writes that prepare them.
CHANGED_AT_LEVEL_12: Final = (
    *("ZADD z 0.1 c 2 a 1e17 b 3 d", "ZINCRBY z 0.1 a", "ZSCORE z c", "ZRANK z a WITHSCORE"),
    *("ZREVRANK z a WITHSCORE", "ZRANGEBYLEX z [a [c", "ZLEXCOUNT z (a +", "ZREMRANGEBYLEX z - (c"),
    *("ZRANGESTORE d z + - BYLEX REV LIMIT 0 1", "BITCOUNT missing 0", "BITCOUNT missing a b"),
    *("BITPOS missing 1 a", "RPUSH l a", "OBJECT ENCODING l", "SADD s a", "OBJECT ENCODING s"),
    *("HSET h f 1 g 2", "HPEXPIRE h 1 FIELDS 1 f", "CAS h 0 text", "OBJECT ENCODING h"),
    *("XADD x 1-1 f 1", "XADD x 2-1 f 2", "XADD x 3-1 f 3", "XDEL x 3-1", "XSETID x 2-5"),
    *("XREAD STREAMS x +", "XGROUP CREATE x g 0", "XGROUP CREATECONSUMER x g idle"),
    *("XREADGROUP GROUP g ada STREAMS x >", "XREADGROUP GROUP g ada STREAMS x >"),
    *("XREADGROUP GROUP g polling STREAMS x >", "XREADGROUP GROUP g ada STREAMS x 0"),
    *("XCLAIM x g bob 9000 1-1", "XCLAIM x g bob 0 1-1", "XAUTOCLAIM x g eve 9000 0"),
    *("XAUTOCLAIM x g eve 0 0", "XINFO CONSUMERS x g", "XINFO STREAM x FULL", "DUMP x"),
    *("COPY x y", "XINFO CONSUMERS y g", "SET gone 1 PXAT 1", "VERSIONS z missing x"),
)
# Subscriptions of each kind, as SUBSCRIBER encodes them. Some can get keyspace events.
SUBSCRIPTIONS: Final = (
    *(b":news", b":a b", b"p:n*", b"p:?ews", b"p:sport", b"s:news"),
    *(b":__keyspace@0__:k", b"p:__key*", b"p:__keyevent@0__:*", b"s:__keyspace@0__:k"),
)


def recorded(path: Path) -> Iterator[tuple[bytes, int]]:
    """Yield each entry of a recorded log, with the state hash after it (0 if not recorded)."""
    data, at = lzma.decompress(path.read_bytes()), 0
    while at < len(data):
        length, state_hash = RECORD.unpack_from(data, at)
        at += RECORD.size + length
        yield data[at - length : at], state_hash


def growing(rng: random.Random) -> Iterator[Args]:
    """Yield writes that grow and shrink large values, to exercise their storage in blocks."""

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
    for number in range(300):  # Insert many elements at the same position.
        yield b"LINSERT", b"L2", b"BEFORE", b"pivot" * 200, b"%d," % number * 300
    for number in range(40):
        yield b"XADD", b"X2", b"*", b"name %d" % (number % 20), b"1"
        yield b"XADD", b"X3", b"*", b"long name " * number, b"1"
        yield b"APPEND", b"longer", b"x" * 4000
        yield b"SADD", b"S3", *some(4, lambda n: (common * 12 + b"%d" % n,))


def fill(propose: Propose) -> None:
    """Write the keys that ``GUARDED`` and ``BULK_LOADED`` read."""
    names = [b"%d" % number for number in range(4000)]
    points = ((b"0.%d" % (n % 7), b"0.%d" % (n % 9), name) for n, name in enumerate(names))
    propose(
        [b"SADD", b"set", *names],
        [b"SADD", b"few", b"s", b"t"],
        [b"RPUSH", b"list", *names],
        [b"HSET", b"hash", *(name for name in names for _ in range(2))],
        [b"GEOADD", b"zset", *(arg for point in points for arg in point)],
        *([b"XADD", b"stream", b"*", b"text", name * 200] for name in names[:20]),
        [b"SET", b"bits", b"bits" * 5000],
        [b"SET", b"bitt", b"t" * 1_100_000],
        [b"PFADD", b"hll", *names],
        [b"PFADD", b"hll2", *names],
    )
    many = [b"%d" % number for number in range(7500)]
    propose([b"SADD", b"many", *many], [b"ZADD", b"ranks", *(n for n in many for _ in range(2))])


def record_exact_limits(store: Any, propose: Propose) -> None:
    """Run each memory-checked command with one byte too few, and then with just enough."""
    for line in (*GUARDED, *BULK_LOADED):
        argv = line.encode().split()
        if argv[0] == b"RESTORE":
            (argv[-1],) = propose([b"DUMP", argv[-1]], in_exec=True)[0]
        used_bytes = store.keys.data_bytes
        (reply,) = propose(argv, memory_limit=used_bytes)
        while needs := re.search(r"it needs about (\d+)", str(reply)):
            propose(argv, memory_limit=used_bytes + int(needs[1]) - 1)
            (reply,) = propose(argv, memory_limit=used_bytes + int(needs[1]))
        assert not isinstance(reply, Exception), (line, reply)
        propose([b"DEL", b"d"])
    # Shrink the set until its temporary copy is small enough to be exempt from the memory limit.
    propose([b"SET", b"d", b"to be deleted"])
    for number in range(3999, 0, -10):
        propose([b"SREM", b"set", *(b"%d" % (number - each) for each in range(10))])
        if propose(b"SDIFFSTORE d set set".split(), memory_limit=1) == [0]:
            break


def record_refusals_among_other_writes(store: Any, propose: Propose) -> None:
    """Record OOM errors among other writes: in an entry, a transaction and both session types."""
    from kvstore.store.state.entry_payload import NO_ENVELOPE, BatchTag, Envelope
    from kvstore.store.state.forwarded_script_entries import (
        encode_script_reply,
        encode_script_result,
    )
    from kvstore.store.state.transactions import encode_exec

    (session,) = propose([b"SESSION", b"OPEN", b"1"])
    serials = itertools.count(1)
    for line in (
        *("COPY list d", "SETRANGE d 50000 x", "ZUNIONSTORE d 2 zset today", "BITOP NOT d bits"),
        *("SUNIONSTORE d set few", "SORT list LIMIT 0 500 STORE d"),
    ):
        guarded = line.encode().split()
        commands = [b"ZADD", b"today", b"1", b"a"], guarded, [b"DEL", b"today"], [b"INCR", b"n"]
        writes = [(NO_ENVELOPE, argv) for argv in commands]
        transaction = encode_exec(writes)
        limit = store.keys.data_bytes + 2000
        propose(*commands, memory_limit=limit)
        propose(transaction, memory_limit=limit)
        propose(encode_exec([(NO_ENVELOPE, transaction), *writes]), memory_limit=limit)
        propose([b"JOB", b"name", b"text"])
        propose(encode_script_result(b"name", [b":1"], writes), memory_limit=limit)
        reply = encode_script_reply(b"name", [b":1"], b"", has_written=True)
        for room in (0, 1 << 30):
            propose(encode_exec([*writes, (NO_ENVELOPE, reply)]), memory_limit=limit + room)
        propose([b"DEL", b"d"])
        for argv in (guarded, transaction):
            serial = next(serials)
            tag = BatchTag(99, store.last_stamp_ms * 10**6 + serial, 0, 0, 0)
            in_session = Envelope(session_tag=(session, serial, serial))
            for envelope in (in_session, Envelope(batch_tag=tag)):
                propose(argv, envelope=envelope, memory_limit=limit)
                propose(argv, envelope=envelope, memory_limit=1 << 30)  # Retry with enough memory.
        # One transaction frees memory before the guarded command. The next one uses it up.
        propose([b"COPY", b"bitt", b"large"])
        freeing = [b"DEL", b"large"], guarded, [b"DEL", b"d"]
        propose(*freeing, in_exec=True, memory_limit=store.keys.data_bytes)
        taking = [b"COPY", b"bitt", b"large"], guarded, [b"DEL", b"large", b"d"]
        limit = store.keys.data_bytes + store.keys.memory_usage(b"bitt")
        propose(*taking, in_exec=True, memory_limit=limit)
        propose([b"DEL", b"large", b"d"])  # Clean up, in case the transactions were refused.


def record_stale_admissions(store: Any, propose: Propose) -> None:
    """Record writes that are applied after an ACL change or during a CLIENT PAUSE."""
    from kvstore.store.state.entry_payload import BatchTag, Envelope
    from kvstore.store.state.pause import PAUSE_KEY, Pause

    (session,) = propose([b"SESSION", b"OPEN", b"2"])
    serials = itertools.count(1)

    def set_system(name: bytes, text: bytes) -> None:
        propose([b"SYSTEM", name, b"%d" % store.system_version(name), text])

    def write(revision: int) -> None:
        serial, increment = next(serials), [b"INCR", b"n"]
        tag = BatchTag(98, store.last_stamp_ms * 10**6 + serial, 0, 0, 0)
        propose(increment, acl_revision=revision)
        propose(increment, increment, in_exec=True, acl_revision=revision, memory_limit=1 << 30)
        propose([b"SET", b"fast", b"%d" % serial], as_sent=True, acl_revision=revision)
        for user in (b"bob", b"default"):  # An entry is refused only if its own user has changed.
            propose(increment, acl_revision=revision, user=user)
            propose([b"SET", b"fast", user], as_sent=True, acl_revision=revision, user=user)
        for envelope in Envelope(session_tag=(session, serial, serial)), Envelope(batch_tag=tag):
            propose(increment, envelope=envelope, acl_revision=revision)

    # Create the user, set the same rules again, change them, and delete the user twice.
    for rules in (b"on nopass ~* +@all", b"on nopass ~* +@all", b"on nopass ~a +get", b"", b""):
        before = store.acl_revision
        set_system(USER + b"bob", rules)
        write(before)
        write(store.acl_revision)
    for only_writes in (True, False):  # Each pause is short enough to expire during the writes.
        set_system(PAUSE_KEY, Pause(store.last_stamp_ms + 8, only_writes).encode())
        for _ in range(3):
            write(store.acl_revision)
    set_system(PAUSE_KEY, Pause(store.last_stamp_ms + 60_000, origin="an operator").encode())
    write(store.acl_revision)
    propose([b"INCR", b"n"])  # A write by the server itself has no ACL revision.
    set_system(PAUSE_KEY, b"")
    write(store.acl_revision)


def record_upgrade(store: Any, propose: Propose) -> None:
    """Record an upgrade from feature level 10, after the default user was changed at runtime."""
    from kvstore.store.state.system_keys import FILE_USER, PEER_AUTH_REQUIRED
    from kvstore.version import PROGRAM

    def set_system(name: bytes, text: bytes) -> None:
        propose([b"SYSTEM", name, b"%d" % store.system_version(name), text])

    set_system(USER + b"default", b"on nopass ~* +@all")
    set_system(PEER_AUTH_REQUIRED, b"yes")
    set_system(USER + b"default", b"on #%b ~* +@all" % (b"5e" * 32))
    propose([b"LEVEL", b"%d" % PROGRAM.level, PROGRAM.version.encode()])
    for rules in (b"on nopass +once|fence +once|script +once|scripts", b""):
        set_system(USER + b"library", rules)
        set_system(FILE_USER + b"library", rules)


def record_replies(store: Any, propose: Propose) -> None:
    """Record the results of scripts that published, and batched reads, one too large to cache."""
    from kvstore.node.scripts.forward_encoding import HAS_PUBLISHED
    from kvstore.protocol.batch_tag import PRECEDES_WRITE
    from kvstore.store.state.entry_payload import BatchTag, Envelope
    from kvstore.store.state.forwarded_script_entries import (
        encode_script_reply,
        encode_script_result,
    )

    replies = [b":1", HAS_PUBLISHED]
    propose([b"INCR", b"n"], encode_script_reply(b"name", replies, b"", has_written=True))
    propose([b"JOB", b"name", b"text"])
    propose(encode_script_result(b"name", replies))
    batch = store.last_stamp_ms * 10**6
    propose([b"SET", b"brief", b"1", b"PX", b"1"])
    for position, line in enumerate((b"GET n", b"MGET bitt brief", b"INCR n")):
        tag = BatchTag(97, batch, 0, position, PRECEDES_WRITE if position < 2 else 0)
        propose(line.split(), envelope=Envelope(batch_tag=tag))


def run_lines(store: Any, propose: Propose, lines: str) -> None:
    """Apply each command as one entry. PURGE and EVICT get their key's expiry or version added."""
    from kvstore.store.state.entry_payload import split_envelope

    for line in lines.encode().split(b";"):
        envelope, argv = split_envelope(line.split())
        if argv[0] == b"PURGE":
            argv = [*argv, b"%d" % (store.keys.expiry_of(argv[1]) or 0)]
        elif argv[0] == b"EVICT":
            argv = [*argv, b"%d" % version_of(store, argv[1])]
        propose(argv, envelope=envelope)


def version_of(store: Any, key: bytes) -> int:
    """Return the version of a key in database 0, or 0 if the key is missing."""
    results: list[Any] = []
    store.read_commands([[b"VERSION", key]], store.last_stamp_ms, results, stale=True)
    return int(results[0][0])


def record_watches(store: Any, propose: Propose) -> None:
    """Record a transaction after each of ``INTERFERENCES``, for a missing and an existing key."""
    from kvstore.store.state.entry_payload import IN_DATABASE, NO_ENVELOPE, BatchTag, Envelope
    from kvstore.store.state.transactions import Watched, encode_exec

    for lines, exists in itertools.product(INTERFERENCES, (False, True)):
        propose([b"FLUSHALL"])
        if exists:
            sets = [(IN_DATABASE[number], [b"SET", b"w", b"old"]) for number in (0, 1)]
            propose(encode_exec(sets))
        versions = {(0, b"w"): version_of(store, b"w"), (3, b"never written"): 0}
        watched = Watched(versions, store.watch_position)
        run_lines(store, propose, lines)
        transaction = encode_exec([(NO_ENVELOPE, [b"INCR", b"committed"])], watched)
        propose(transaction)
        tag = BatchTag(96, store.last_stamp_ms * 10**6, 0, 0, 0)
        propose(transaction, envelope=Envelope(batch_tag=tag))
        propose([b"SET", b"w", b"1"], [b"DEL", b"w"], transaction)  # All are in one entry.


def record_script_pipelines(store: Any, propose: Propose) -> None:
    """Record pipelines of scripts and plain writes, in which one key is written several times."""
    from kvstore.store.state.entry_payload import NO_ENVELOPE
    from kvstore.store.state.forwarded_script_entries import (
        encode_script_reply,
        encode_script_result,
    )
    from kvstore.store.state.transactions import ReadVersion, encode_exec

    lines = b"SET p first", b"INCR n", b"SET p second", b"DEL p", b"SADD s a b c d", b"SET p last"
    writes = [(NO_ENVELOPE, line.split()) for line in lines]
    pipeline = NO_ENVELOPE, encode_exec(writes)
    reply = NO_ENVELOPE, encode_script_reply(b"name", [b":1"], b"", has_written=True)
    answer = NO_ENVELOPE, encode_script_result(b"name", [b":1"], writes)
    forwarded = NO_ENVELOPE, encode_exec([*writes, reply])
    for requests in ([pipeline], [pipeline, pipeline], [forwarded, pipeline], [answer, pipeline]):
        for missed_writes in (0, 1):  # The entry is void if the scripts have missed a write.
            propose([b"JOB", b"name", b"text"])
            read_version = ReadVersion(store.revision - missed_writes, store.last_stamp_ms + 1)
            propose(encode_exec(requests, read_version=read_version))
            propose([b"SPOP", b"s"], [b"SET", b"p", b"plain"], [b"APPEND", b"p", b"!"])


def record_undone_pops(store: Any, propose: Propose) -> None:
    """Record blocking pops from a key with a TTL, and each way of putting their elements back."""
    from kvstore.store.state.unacked_pops import DeliveryOwner, batch_suffix, delivery_name

    undoings = itertools.cycle(("REQUEUE", "NACK", "ACK NACK", "ACK", "UNACK"))
    cases = itertools.product(BLOCKING_POPS.items(), AFTER_POP, ("a", "a b c"))
    for number, ((pop, push), lines, elements) in enumerate(cases):
        pushes = "; ".join(f"{push} {element}" for element in elements.split())
        run_lines(store, propose, f"DEL q taken; {pushes}; PEXPIRE q 10")
        batch = store.last_stamp_ms * 10**6
        name = delivery_name(DeliveryOwner("member", "boot"), number) + batch_suffix(95, batch)
        (reply,) = propose([b"DELIVER", name, *pop.encode().split()])
        run_lines(store, propose, lines)
        for step in next(undoings).encode().split():
            propose(_undoing_command(step, name, batch, pop, reply))


def _undoing_command(step: bytes, name: bytes, batch: int, pop: str, reply: Any) -> Args:
    """Return the log command REQUEUE, UNACK, ONCE ACK or ONCE NACK for a pop of session 95."""
    from kvstore.store.commands.undo_blocking_pop import undo_pop_command

    if step == b"REQUEUE":
        return [step, name]
    if step == b"UNACK":
        undo = undo_pop_command(pop.encode().split(), reply)
        return [step, b"95", b"%d" % (batch + 1), b"0", b"%d" % batch, *undo]
    return [b"ONCE", step, b"95", b"%d" % batch]


def record_expiring_fields(store: Any, propose: Propose) -> None:
    """Record commands on a hash of which one field, or every field, has just expired."""
    for line, fields in itertools.product(
        (
            *("PURGE h", "HSET h f 3", "HSETNX h f 3", "HINCRBY h f 1", "HDEL h f", "HDEL h g"),
            *("HPERSIST h FIELDS 1 f", "HPEXPIRE h 5000 FIELDS 2 f g", "COPY h other REPLACE"),
            *("RENAME h other", "PEXPIRE h 5000", "DEL h"),
        ),
        ("1 f", "2 f g"),
    ):
        run_lines(store, propose, f"DEL h; HSET h f 1 g 2; HPEXPIRE h 1 FIELDS {fields}; {line}")
        propose([b"HGETALL", b"h"], [b"INCR", b"n"], in_exec=True)
        run_lines(store, propose, "PURGE h")


def record_forgotten_creations(store: Any, propose: Propose) -> None:
    """Record transactions that watch a missing key while the creation log loses its oldest part."""
    from kvstore.store.state.entry_payload import NO_ENVELOPE
    from kvstore.store.state.transactions import Watched, encode_exec

    def encode_watching() -> Args:
        watched = Watched({(0, b"w"): 0}, store.watch_position)
        return encode_exec([(NO_ENVELOPE, [b"INCR", b"committed"])], watched)

    def encode_mset(count: int) -> Args:
        return [b"MSET", *(b"%d" % number for number in range(count) for _ in range(2))]

    propose([b"FLUSHALL"])
    for count in (1000, 1001):  # SWAPDB records the keys of the smaller database only.
        propose([b"FLUSHALL"], encode_mset(count))
        transaction = encode_watching()
        propose([b"SWAPDB", b"1", b"0"], [b"SWAPDB", b"1", b"0"], transaction)
    transaction = encode_watching()
    for _ in range(75):
        propose([b"FLUSHALL"], encode_mset(1000), transaction)
    transaction = encode_watching()
    propose([b"RENEW", b"%d" % (store.revision + 10**6)])
    propose(transaction, [b"FLUSHALL"])


def record_races(store: Any, propose: Propose) -> None:
    """Record entries whose effect depends on what other clients or the clock did just before."""
    record_watches(store, propose)
    record_forgotten_creations(store, propose)
    record_script_pipelines(store, propose)
    record_undone_pops(store, propose)
    record_expiring_fields(store, propose)


def hash_replies(propose: Propose, session: int) -> Callable[[Args], None]:
    """Return a function that applies a command in a new session, whose state holds the reply."""
    from kvstore.store.state.entry_payload import Envelope

    propose([b"SESSION", b"OPEN", b"%d" % session])
    serials = itertools.count(1)

    def propose_in_session(argv: Args) -> None:
        serial = next(serials)
        propose(argv, envelope=Envelope(session_tag=(session, serial, serial)))

    return propose_in_session


def record_changed_commands(propose: Propose) -> None:
    """Record ``CHANGED_AT_LEVEL_12`` alone, in a session, and together as a pipeline or an EXEC."""
    from kvstore.protocol.arguments import CAS_MARKER_PREFIX

    commands = [line.encode().split() for line in CHANGED_AT_LEVEL_12]
    for propose_one in (propose, hash_replies(propose, 3)):
        propose([b"FLUSHALL"])
        for argv in commands:
            propose_one(argv)
    for in_exec in (False, True):
        propose([b"FLUSHALL"], *commands, in_exec=in_exec)
    for marker in (CAS_MARKER_PREFIX + b"1", b"other"):  # Only the first pair shares a revision.
        pair = [b"CAS", b"c", b"0", marker], [b"SET", b"c", b"1", b"IFEQ", marker, b"PX", b"900"]
        propose([b"DEL", b"c"], *pair, in_exec=True)


def record_subscriptions(store: Any, propose: Propose) -> None:
    """Record random SUBSCRIBER commands, some late or repeated, and the messages between them."""
    from kvstore.protocol.subscriber_command import Action
    from kvstore.store.state.entry_payload import NO_ENVELOPE
    from kvstore.store.state.transactions import encode_exec

    rng, propose_in_session = random.Random(1), hash_replies(propose, 4)
    messages = [b"PUBLISH", b"news", b"1"], [b"SPUBLISH", b"news", b"2"], [b"PUBLISH", b"n", b""]

    def draw_command(step: int) -> Args:
        number, action = rng.randrange(6), rng.choice((*Action, Action.ADD, Action.REMOVE))
        version = b"%d" % (step // 40 + rng.randrange(2)), b"%d" % (step + rng.randrange(8))
        is_resumable = b"%d" % (number % 2 if rng.random() < 0.9 else 1 - number % 2)
        owner, names = rng.choice((b"one", b"two")), rng.sample(SUBSCRIPTIONS, rng.randrange(4))
        return [
            b"SUBSCRIBER",
            action.value,
            b"id%d" % number,
            *version,
            owner,
            is_resumable,
            *names,
        ]

    for step in range(300):
        propose(*(draw_command(step) for _ in range(rng.choice((1, 1, 4)))), rng.choice(messages))
        propose_in_session(encode_exec([(NO_ENVELOPE, argv) for argv in messages]))
    assert store.subscriptions.rows
    propose([b"RENEW", b"1"])


def record_imports(store: Any, propose: Propose) -> None:
    """Record MRESTORE in each of its forms, and the system keys that imports and restores read."""
    from kvstore.store.data.packed_values import pack_value
    from kvstore.store.data.rdb.serialization import HashValue, ListValue, SetValue, SortedSetValue
    from kvstore.store.state.system_keys import HAS_NODE_PASSWORD, IMPORTED_USER

    values = (
        *(b"text", ListValue([b"a", b"b"]), SetValue([b"a"])),
        *(HashValue([(b"f", b"1")]), SortedSetValue([(b"a", 0.1)])),
    )
    names = [b"imported %d" % number for number in range(len(values))]
    propose_in_session = hash_replies(propose, 5)
    for expires_ms in (0, 2 * _BEGIN_MS, 1):
        packed = b"".join(pack_value(each, expires_ms) for each in values)
        mrestore = [b"MRESTORE", b"%d" % len(names), *names, packed]
        propose([b"DEL", *names])
        for _ in range(2):  # The second one finds that the keys exist.
            propose_in_session(mrestore)
        versions = [b"%d" % version_of(store, name) for name in names]
        for option in ([b"VERSIONS", *versions], [b"VERSIONS", *versions], [b"REPLACE"]):
            propose_in_session([*mrestore, *option])
    for name, text in ((IMPORTED_USER + b"ada", b'{"/u.acl": []}'), (HAS_NODE_PASSWORD, b"yes")):
        for value in (text, b""):
            propose([b"SYSTEM", name, b"%d" % store.system_version(name), value])


def record_refusals(store: Any, propose: Propose) -> None:
    """Record entries that are refused when they are applied."""
    fill(propose)
    record_refusals_among_other_writes(store, propose)
    record_exact_limits(store, propose)
    propose([b"DEL", b"many", b"ranks"])
    record_stale_admissions(store, propose)


def proposer(store: Any, apply: Callable[..., list[Any]]) -> Propose:
    """Return a function that applies commands as one entry, 1 ms later, and records its hash."""
    from kvstore.protocol.fast_path import parse_fast_path_sets
    from kvstore.protocol.resp import encode_request
    from kvstore.store.state.entry_payload import NO_ENVELOPE, encode_batch, encode_set_commands
    from kvstore.store.state.transactions import encode_exec

    def propose(
        *commands: Args,
        envelope: Any = NO_ENVELOPE,
        in_exec: bool = False,
        as_sent: bool = False,
        **header: Any,
    ) -> list[Any]:
        now_ms, writes = store.last_stamp_ms + 1, [(envelope, argv) for argv in commands]
        if in_exec:
            writes = [(NO_ENVELOPE, encode_exec(writes))]
        if as_sent:
            data = b"".join(map(encode_request, commands))
            sets = parse_fast_path_sets(data, data.split(b"\r\n"))
            payload = encode_set_commands(now_ms, sets, **header)
        else:
            payload = encode_batch(now_ms, writes, **header)
        return [reply for reply, _ in apply(payload, is_hashed=True)]

    return propose


def random_writes(rng: random.Random) -> Iterator[Args]:
    """Yield random valid writes of all commands forever."""
    from kvstore.errors import KVError
    from kvstore.store.commands.dispatch import validate
    from tests.compatibility.redis_replies.histories import HistoryGenerator

    writer = HistoryGenerator(1, for_redis=False)
    while True:
        argv = writer.mutate(writer.random_args())
        with suppress(KVError):
            row = validate(argv)
            if "write" in row.flags and (row.name[:5] != "FLUSH" or rng.random() < 0.05):
                yield argv


def main(program: str, commit: str) -> None:
    """Record the log, importing all project modules from the checkout at ``program``."""
    sys.path.insert(0, program)
    from kvstore.store.state.entry_payload import (
        IN_DATABASE,
        NO_ENVELOPE,
        BatchTag,
        Envelope,
        encode_batch,
    )
    from kvstore.store.state.store import KeyValueStore
    from kvstore.store.state.transactions import encode_exec

    rng = random.Random(commit)
    store, now_ms, lines = KeyValueStore(), _BEGIN_MS, bytearray()

    def apply(payload: bytes, *, is_hashed: bool = False) -> list[Any]:
        index = store.applied_index + 1
        results = store.apply(index, payload)
        state_hash = store.state_hash if is_hashed or index % HASHED == 0 else 0
        lines.extend(RECORD.pack(len(payload), state_hash) + payload)
        return results

    apply(encode_batch(now_ms, [(NO_ENVELOPE, [b"LEVEL", b"10", b"0.9.0"])]))
    propose = proposer(store, apply)
    record_upgrade(store, propose)
    record_changed_commands(propose)
    record_subscriptions(store, propose)
    record_imports(store, propose)
    record_races(store, propose)
    record_refusals(store, propose)
    record_replies(store, propose)
    now_ms = store.last_stamp_ms
    for argv in growing(rng):
        now_ms += rng.randrange(50)
        apply(encode_batch(now_ms, [(NO_ENVELOPE, [*argv])]))
    draw = [(NO_ENVELOPE, [b"SPOP", b"S"]), (NO_ENVELOPE, [b"SADD", b"S", b"back"])]
    apply(encode_batch(now_ms, [(NO_ENVELOPE, encode_exec(draw * 9)), *draw * 9]))
    requests = random_writes(rng)
    for number in range(100):  # Mix batch session writes with fences and ACL changes.
        now_ms += rng.randrange(50)
        session, batch, name = 1 + number % 7, now_ms * 10**6 + number, USER + b"ada"
        rules = b"on nopass ~%d +@all" % number if number % 5 else b""
        change = [b"SYSTEM", name, b"%d" % store.system_version(name), rules]
        fence = [b"FENCE", b"%d" % session, b"%d" % batch, b"1"]
        writes = [(NO_ENVELOPE, change if number % 3 else fence)]
        apply(encode_batch(now_ms, writes))
        tags = [BatchTag(session, batch, 0, position, 0) for position in range(3)]
        writes = [(Envelope(batch_tag=tag), next(requests)) for tag in tags]
        apply(encode_batch(now_ms, writes))
    for _ in range(_ENTRIES):
        now_ms += rng.choice((0, 0, 0, 1, 20, 2000))
        count = rng.choice((1, 1, 1, 3))
        writes = [(IN_DATABASE[rng.choice((0, 0, 0, 1))], next(requests)) for _ in range(count)]
        if rng.random() < 0.2:
            writes = [(NO_ENVELOPE, encode_exec(writes))]
        apply(encode_batch(now_ms, writes))
    while store.applied_index % HASHED:
        apply(encode_batch(now_ms, [(NO_ENVELOPE, [b"SET", b"end", b"1"])]))
    Path(__file__).with_name(f"{commit}.log.xz").write_bytes(lzma.compress(bytes(lines), preset=9))


if __name__ == "__main__":
    main(*sys.argv[1:])
