"""Hash fields that expire, compared with a model that is built on a dict."""

import random
from pathlib import Path

import pytest

from benchmarks.blocks import new_store
from kvstore.protocol.replies import Reply
from kvstore.store.data.basic_types.hashes import open_hash
from kvstore.store.data.engine.execution_context import ExpiredKeysError, KeyspaceEvent
from kvstore.store.data.keys import PURGED_FIELDS_MAX
from kvstore.store.state.internal_entries import purge_request
from kvstore.store.state.store import KeyValueStore
from tests.support.states import NOW, flush, load, open_db, read_one, state, write, write_lines


def purge(store: KeyValueStore, now_ms: int) -> Reply:
    """Delete expired keys and fields, as a primary does ten times a second."""
    return write(store, *purge_request(store.expired_keys(now_ms, 500)), stamp_ms=now_ms)


def events_of(store: KeyValueStore, *lines: str, stamp_ms: int = NOW) -> list[str]:
    """Apply the commands, and return the names of the keyspace events that they cause."""
    events: list[KeyspaceEvent] = []
    store.context.events = events
    for line in lines:
        write(store, *line.encode().split(), stamp_ms=stamp_ms)
    return [event.name for event in events]


class Model:
    """A reference model of a hash whose fields can expire."""

    def __init__(self) -> None:
        self.now_ms = NOW
        self.offset_ms = 0  # Unix time minus cluster time
        # For each field: its value, the command that set its expiry, and the expiry time in ms.
        self.fields: dict[bytes, tuple[bytes, str, int]] = {}

    def left_ms(self, name: bytes) -> int:
        """Return the field's remaining TTL, which is 0 or less if the field has expired."""
        _, command, end_ms = self.fields[name]
        if not command:
            return 1 << 60
        return end_ms - self.now_ms - (self.offset_ms if command == "HPEXPIREAT" else 0)

    def expire(self) -> None:
        self.fields = {name: self.fields[name] for name in self.fields if self.left_ms(name) > 0}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_hash_fields_expire_on_time_despite_clock_jumps(seed: int, tmp_path: Path) -> None:
    """An expired field never comes back, even if Unix time goes back or the purge is late."""
    rng = random.Random(seed)
    store, model = new_store(), Model()
    names = [b"%d" % number * 9 for number in range(rng.choice((4, 40, 200)))]
    for _ in range(100):
        model.now_ms += rng.randrange(3)
        model.expire()
        some = [*dict.fromkeys(rng.choices(names, k=rng.choice((1, 3, len(names) // 3))))]
        there = [name for name in some if name in model.fields]
        span_ms = rng.randrange(1, 30)
        args: list[bytes] = []
        match command := rng.choice(
            ("HSET", "HDEL", "HPEXPIRE", "HPEXPIREAT", "HPERSIST", "HINCRBY")
        ):
            case "HSET":
                args = [arg for name in some for arg in (name, b"1")]
                model.fields.update(dict.fromkeys(some, (b"1", "", 0)))
            case "HDEL":
                args = some
                model.fields = {n: each for n, each in model.fields.items() if n not in some}
            case "HINCRBY":
                args = [some[0], b"5"]
                value, by, end_ms = model.fields.get(some[0], (b"0", "", 0))
                model.fields[some[0]] = (b"%d" % (int(value) + 5), by, end_ms)
            case "HPERSIST":
                model.fields.update({name: (model.fields[name][0], "", 0) for name in there})
            case _:
                end_ms = model.now_ms + span_ms
                if command == "HPEXPIREAT":
                    end_ms += model.offset_ms
                args = [b"%d" % (span_ms if command == "HPEXPIRE" else end_ms)]
                model.fields.update(
                    {name: (model.fields[name][0], command, end_ms) for name in there}
                )
        if command.startswith("HP"):
            args += [b"FIELDS", b"%d" % len(some), *some]
        write(store, command.encode(), b"h", *args, stamp_ms=model.now_ms)
        if rng.random() < 0.2:
            model.offset_ms += rng.randint(-20, 20)
            write(store, b"CLOCK", b"%d" % model.offset_ms, stamp_ms=model.now_ms)
            model.expire()
        if rng.random() < 0.3:
            purge(store, model.now_ms)
        _check(store, model, names)

    with open_db(tmp_path) as db:
        flush(store, db)
    loaded = load(tmp_path)
    for each in (store, loaded):
        # Set Unix time so far back that expired fields would look alive again.
        write(each, b"CLOCK", b"-9000000000")
        write(each, b"HSET", b"h", *names * 2)
    assert state(loaded) == state(store)
    assert loaded.memory_bytes == store.memory_bytes


def _check(store: KeyValueStore, model: Model, names: list[bytes]) -> None:
    """Check that every read of the hash agrees with the model."""

    def ask(*args: bytes) -> Reply:
        return read_one(store, args, model.now_ms)

    expected = {name: value for name, (value, *_) in model.fields.items()}
    assert ask(b"HGETALL", b"h") == expected
    whole = ask(b"GETS", b"h")
    assert (whole[0] if isinstance(whole, list) else {}) == expected
    assert ask(b"HLEN", b"h") == len(expected)
    assert ask(b"EXISTS", b"h") == bool(expected)
    assert ask(b"HMGET", b"h", *names) == [*map(expected.get, names)]
    drawn = ask(b"HRANDFIELD", b"h", b"%d" % len(names))
    assert isinstance(drawn, list)
    assert len(drawn) == len(expected)
    assert {*drawn} == {*expected}
    assert ask(b"HPTTL", b"h", b"FIELDS", b"%d" % len(names), *names) == [
        -2
        if name not in model.fields
        else -1
        if (left_ms := model.left_ms(name)) >> 59
        else left_ms
        for name in names
    ]
    assert store.state_hash == store.recompute_state_hash()


# ---- How they go --------------------------------------------------------------------------------


def test_expired_hash_field_does_not_delay_reads_of_other_fields() -> None:
    """Only a read that meets the expired field must wait until the log confirms the time."""
    store = new_store()
    write_lines(store, "HSET h a 1 b 2", "HPEXPIRE h 10 FIELDS 1 a")

    for args in (
        [b"HGET", b"h", b"a"],
        [b"HLEN", b"h"],
        [b"HGETALL", b"h"],
        [b"HSCAN", b"h", b"0"],
    ):
        with pytest.raises(ExpiredKeysError):
            read_one(store, args, NOW + 10)
        assert read_one(store, args, NOW + 9)
    assert read_one(store, [b"HGET", b"h", b"b"], NOW + 10) == b"2"
    assert read_one(store, [b"EXISTS", b"h"], NOW + 10) == 1
    assert read_one(store, [b"HLEN", b"h"], NOW + 10, stale=True) == 1

    write(store, b"PURGE", stamp_ms=NOW + 10)
    assert read_one(store, [b"HGET", b"h", b"a"], 0) is None


def test_hash_ceases_to_exist_when_its_last_field_expires() -> None:
    store = new_store()
    write_lines(store, "HSETEX h PX 10 FIELDS 2 a 1 b 2")

    for args in (
        [b"EXISTS", b"h"],
        [b"KEYS", b"*"],
        [b"TYPE", b"h"],
        [b"SCAN", b"0"],
        [b"RANDOMKEY"],
    ):
        with pytest.raises(ExpiredKeysError):
            read_one(store, args, NOW + 10)
    assert write(store, b"SETNX", b"h", b"new", stamp_ms=NOW + 10) == 1


def test_hash_field_expiry_emits_the_same_keyspace_events_as_redis() -> None:
    store = new_store()

    assert events_of(store, "HSETEX h PX 10 FIELDS 3 a 1 b 2 c 3") == ["new", "hset", "hexpire"]
    assert events_of(store, "HPERSIST h FIELDS 1 a", "HPERSIST h FIELDS 1 a") == ["hpersist"]
    assert events_of(store, "HGETEX h PX 20 FIELDS 1 a", "HGETEX h FIELDS 1 a") == ["hexpire"]
    assert events_of(store, "HGETDEL h FIELDS 1 c", "HGETDEL h FIELDS 1 c") == ["hdel"]
    events: list[KeyspaceEvent] = []
    store.context.events = events
    for now_ms in (NOW + 9, NOW + 10, NOW + 20):
        purge(store, now_ms)
    assert [event.name for event in events] == ["hexpired", "hexpired", "del"]
    assert events_of(store, "HSET h a 1", "HEXPIRE h 0 FIELDS 1 a") == [
        "new",
        "hset",
        "hdel",
        "del",
    ]


def test_many_expired_hash_fields_are_purged_in_bounded_steps() -> None:
    store = new_store()
    count = PURGED_FIELDS_MAX + 1
    pairs = [b"%d" % (number // 2) for number in range(2 * count)]
    write(store, b"HSETEX", b"h", b"PX", b"10", b"FIELDS", b"%d" % count, *pairs)
    write_lines(store, "HSET h stays 1")

    for left in (2, 1, 1):
        purge(store, NOW + 10)
        assert read_one(store, [b"HLEN", b"h"], NOW + 10) == 1
        fields = open_hash(store.keys, b"h")
        assert len(getattr(fields, "values", fields)) == left
    assert store.expired_keys(NOW + 10, 1) == []


def test_hash_fields_keep_their_ttls_when_the_key_is_copied_or_moved() -> None:
    store = new_store()
    write_lines(store, "HSET a x 1 y 2", "HPEXPIRE a 10 FIELDS 1 x", "COPY a b", "RENAME a c")
    write_lines(store, "MOVE c 3", "SWAPDB 0 3", "COPY c d")

    assert [key for key, _ in store.expired_keys(NOW + 10, 9)] == [b"c", b"d"]
    purge(store, NOW + 10)
    assert [read_one(store, [b"HLEN", key], NOW + 10) for key in (b"c", b"d")] == [1, 1]
    assert store.expired_keys(NOW + 10, 9) == []


def test_expiry_of_a_hash_field_increases_the_version_of_the_key() -> None:
    store = new_store()
    write_lines(store, "HSET h a 1 b 2", "HPEXPIRE h 10 FIELDS 1 a")
    version = store.keys.version(b"h")
    purge(store, NOW + 10)

    assert store.keys.version(b"h") > version
