"""How commands of the log are rewritten for Redis replicas."""

import pytest

from benchmarks.blocks import new_store
from kvstore.protocol.replies import Argv
from kvstore.store.data.dump import encode_dump
from kvstore.store.data.rdb.serialization import ExpiringHashValue, HashValue, ListValue
from kvstore.store.state.entry_payload import NO_ENVELOPE, encode_batch
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.transactions import Watched, encode_exec
from kvstore.version import PROGRAM
from tests.support.effects import RecordedEffects
from tests.support.states import NOW, apply_one, write, write_lines

_LONG = "x" * 100_000


def _effects(setup: str, command: str, *, after_ms: int = 0) -> list[Argv]:
    """Apply the lines of ``setup``, and return what Redis replicas are sent for ``command``."""
    store = new_store()
    write_lines(store, "CLOCK 5000", *filter(None, setup.split("\n")))
    heard = RecordedEffects(store)
    write(store, *command.encode().split(), stamp_ms=NOW + after_ms)
    return heard.take()


def _spelled(commands: list[Argv]) -> str:
    return "\n".join(b" ".join(argv).decode() for argv in commands)


@pytest.mark.parametrize(
    ("setup", "command", "expected"),
    [
        ("", "incrby n 5", "incrby n 5"),
        ("", "SET a 1", "SET a 1"),
        ("", "SET a 1 NX PX 100 GET", f"SET a 1 PXAT {NOW + 5100}"),
        ("SET a 1 PX 100", "SET a 2 KEEPTTL", f"SET a 2 PXAT {NOW + 5100}"),
        ("SET a 1", "SET a 2 PXAT 1", "DEL a"),
        ("SET n 0.1 PX 100", "INCRBYFLOAT n 0.2", f"SET n 0.3 PXAT {NOW + 5100}"),
        ("", "MSETEX 2 b 1 a 2 PX 9", f"SET a 2 PXAT {NOW + 5009}\nSET b 1 PXAT {NOW + 5009}"),
        (f"SET a {_LONG}", "EXPIRE a 1", f"PEXPIREAT a {NOW + 6000}"),
        (f"SET a {_LONG} EX 9", "GETEX a PERSIST", "PERSIST a"),
        ("SET a 1", "EXPIRE a 0", "DEL a"),
        ("SET a 1", "DELEX a", "DEL a"),
        ("SET a 1", "EVICT a 2", "DEL a"),
        ("SADD s a", "SPOP s", "SREM s a"),
        ("RPUSH l a b", "BLPOP k l 0", "LPOP l"),
        ("RPUSH l a b", "DELIVER me BRPOP k l 0", "RPOP l"),
        ("RPUSH l a b", "BLMOVE l k LEFT RIGHT 0", "LMOVE l k LEFT RIGHT"),
        ("RPUSH l a b", "BRPOPLPUSH l k 0", "RPOPLPUSH l k"),
        ("ZADD z 1 a 2 b", "BZMPOP 0 2 k z MAX COUNT 2", "ZMPOP 2 k z MAX COUNT 2"),
        ("RPUSH l a b\nDELIVER me BLPOP l 0", "REQUEUE me", "LPUSH l a"),
        (
            "RPUSH l a\nPEXPIRE l 100\nDELIVER me BLPOP l 0",
            "REQUEUE me",
            f"LPUSH l a\nPEXPIREAT l {NOW + 5100}",
        ),
        (
            "RPUSH l a b\nDELIVER me BLMOVE l k LEFT RIGHT 0",
            "REQUEUE me",
            "LREM k -1 a\nLPUSH l a",
        ),
        ("ZADD z 0 a 0 b 0 c", "ZREMRANGEBYLEX z [a [b", "ZREMRANGEBYLEX z [a [b"),
        ("ZADD z 0 a 1 b", "ZREMRANGEBYLEX z - +", "DEL z"),
        ("ZADD z 1 a 2 b 3 c", "ZREMRANGEBYLEX z [a [a", "ZREM z a"),
        ("ZADD z 0 a 1 b 1 c", "ZREMRANGEBYLEX z [a [b", "ZREM z a b"),
        (
            "ZADD z 0 a 1 b 1 c\nZREMRANGEBYLEX z [a [a",
            "ZREMRANGEBYLEX z [b [b",
            "ZREMRANGEBYLEX z [b [b",
        ),
        ("", "GEOADD g 0 0 a", "ZADD g 3377699720527872 a"),
        ("HSET h f 1", "HINCRBYFLOAT h f 0.5", "HSET h f 1.5"),
        ("HSET h f 1 g 2", "HPEXPIRE h 0 FIELDS 2 f none", "HDEL h f none"),
        ("IN 3 SET a 1", "IN 3 GETDEL a", "SELECT 3\nGETDEL a"),
        ("SET a 1", "IN 3 FLUSHALL", "SELECT 3\nFLUSHALL"),
        ("", "SYSTEM x 0 y", ""),
    ],
)
def test_commands_are_rewritten_deterministically_for_redis_replicas(
    setup: str, command: str, expected: str
) -> None:
    assert _spelled(_effects(setup, command)) == expected


def test_replica_gets_del_for_an_expired_key_before_the_command_that_touches_it() -> None:
    """A Redis replica never expires a key by itself, but waits for its primary's DEL."""
    setup = "SET n 5 PX 10\nIN 2 SET k 1 PX 10\nSET k 2"

    assert _spelled(_effects(setup, "INCR n", after_ms=10)) == "DEL n\nINCR n"
    assert _spelled(_effects(setup, "GETDEL n", after_ms=10)) == "DEL n"
    assert _spelled(_effects(setup, "MOVE k 2", after_ms=10)) == (
        "SELECT 2\nDEL k\nSELECT 0\nMOVE k 2"
    )


def test_replica_is_sent_a_del_for_a_watched_key_that_has_expired() -> None:
    store = new_store()
    write_lines(store, "SET a 1", "SET k 1 PX 10")
    heard = RecordedEffects(store)
    transaction = encode_exec([(NO_ENVELOPE, [b"FLUSHDB"])], Watched({(0, b"k"): 0}, None))

    apply_one(store, encode_batch(NOW + 10, [(NO_ENVELOPE, transaction)]))

    assert _spelled(heard.take()) == "DEL k\nFLUSHDB"


def test_replica_gets_hdel_when_expired_hash_fields_are_purged() -> None:
    """Redis 7.0 has no field expiry, so a replica keeps the fields until it gets HDEL."""
    setup = "HSET h f 1 g 2\nHPEXPIRE h 10 FIELDS 1 f"

    assert _spelled(_effects(setup, f"PURGE h {NOW + 10}", after_ms=10)) == "HDEL h f"
    assert _spelled(_effects(setup, "HINCRBY h f 1", after_ms=10)) == "HSET h f 1"


def test_sorting_into_a_key_is_replicated_as_a_dump_of_the_result() -> None:
    dump = encode_dump(ListValue([b"1", b"2"]))

    assert _effects("RPUSH l 2 1", "SORT l STORE m") == [
        [b"RESTORE", b"m", b"0", dump, b"REPLACE", b"ABSTTL"]
    ]


def test_dump_payload_in_a_newer_format_is_rewritten_for_redis_7_replicas() -> None:
    store = new_store()
    heard = RecordedEffects(store)
    newer = encode_dump(ExpiringHashValue([(b"f", b"1", NOW + 100)]))

    write(store, b"RESTORE", b"h", b"5", newer)

    older = encode_dump(HashValue([(b"f", b"1")]))
    restore, expiry = heard.take()
    assert restore == [b"RESTORE", b"h", b"%d" % (NOW + 5), older, b"REPLACE", b"ABSTTL"]
    assert expiry[2:] == [b"1", b"h", b"f", b"%d" % (NOW + 100)]


@pytest.mark.parametrize("level", [7, 8])
def test_hash_field_expiry_reaches_redis_replicas_only_from_level_8_on(
    level: int,
) -> None:
    """The replay of an older log must give the same stream offsets as its first application did."""
    store = KeyValueStore()
    write_lines(store, f"LEVEL {level} test", "CLOCK 5000", "HSET h f 1 g 2")
    heard = RecordedEffects(store)

    write_lines(
        store, "HPEXPIRE h 100 FIELDS 2 f missing", "HINCRBY h f 1", "HPERSIST h FIELDS 1 f"
    )

    expiries = [argv[3:] for argv in heard.take() if argv[0] == b"EVAL"]
    assert expiries == [[b"h", b"f", b"%d" % (NOW + 5100)]] * (2 if level == 8 else 0)


def test_expired_keys_are_deleted_on_replicas_in_a_deterministic_order() -> None:
    """The order in which a node finds expired keys depends on how it loaded its state."""
    setup = f"SET b 1 PXAT {NOW + 5010}\nSET a 1 PXAT {NOW + 5010}"

    assert _spelled(_effects(setup, "CLOCK 0", after_ms=10)) == "DEL a b"


def test_xadd_and_xtrim_are_replicated_with_explicit_ids_and_lengths() -> None:
    setup = "XADD x 1-1 f v\nXADD x 1-2 f v\nXADD x 1-3 f v"

    assert _spelled(_effects("", "XADD x * f v")) == f"XADD x {NOW + 5000}-0 f v"
    assert _spelled(_effects(setup, "XADD x MINID 1-3 2-* f v")) == "XADD x MAXLEN = 2 2-0 f v"
    assert _spelled(_effects(setup, "XTRIM x MINID 1-2")) == "XTRIM x MAXLEN = 2"


def test_xreadgroup_is_replicated_as_xclaim_and_xgroup_setid() -> None:
    setup = "XADD x 1-1 f v\nXADD x 1-2 f v\nXGROUP CREATE x g 0"
    group = "XGROUP SETID x g 1-2 ENTRIESREAD 2"

    assert _spelled(_effects(setup, "XREADGROUP GROUP g me STREAMS x >")) == (
        f"XCLAIM x g me 0 1-1 1-2 TIME {NOW + 5000} RETRYCOUNT 1 FORCE JUSTID\n{group}"
    )
    assert _spelled(_effects(setup, "XREADGROUP GROUP g me NOACK STREAMS x >")) == (
        f"XGROUP CREATECONSUMER x g me\n{group}"
    )


def test_poll_that_finds_nothing_creates_its_consumer_on_replicas() -> None:
    effects = _effects("XGROUP CREATE x g 0 MKSTREAM", "XREADGROUP GROUP g me STREAMS x >")

    assert _spelled(effects) == "XGROUP CREATECONSUMER x g me"


def test_xclaim_that_gets_nothing_creates_its_consumer_on_replicas() -> None:
    setup = "XADD x 1-1 f v\nXGROUP CREATE x g 0\nXREADGROUP GROUP g me STREAMS x >"

    effects = _effects(setup, "XCLAIM x g you 99999 1-1")

    assert "XGROUP CREATECONSUMER x g you" in _spelled(effects)


def test_xautoclaim_of_a_deleted_entry_is_replicated_as_xack() -> None:
    setup = "XADD x 1-1 f v\nXGROUP CREATE x g 0\nXREADGROUP GROUP g me STREAMS x >\nXDEL x 1-1"

    assert _spelled(_effects(setup, "XAUTOCLAIM x g you 0 0")) == (
        "XGROUP CREATECONSUMER x g you\nXACK x g 1-1\nXGROUP SETID x g 1-1 ENTRIESREAD 1"
    )


def test_reencoding_values_during_an_upgrade_sends_nothing_to_redis_replicas() -> None:
    store = KeyValueStore()
    write_lines(store, "LEVEL 4 x", f"SET a {_LONG}")
    heard = RecordedEffects(store)

    write_lines(store, f"LEVEL {PROGRAM.level} x")

    # A ``str`` is a pointer to blocks, so the value was re-encoded.
    assert isinstance(store.keys.peek(b"a"), str)
    assert heard.take() == []
