"""Replicated state other than the data: the cluster level, revisions, the clock and sessions.

The ``store`` fixture is at the current cluster level. At level 1, a key's version is a log index.
"""

import random
from pathlib import Path

import pytest

from kvstore.errors import BusyError, KVError, SerialReusedError
from kvstore.node.persistence import state_schema
from kvstore.protocol.replies import OK, DeduplicatedReply, Reply
from kvstore.store.state import sessions
from kvstore.store.state.entry_payload import encode_argvs
from kvstore.store.state.store import LEVEL_1, ClusterLevel, KeyValueStore
from kvstore.version import PROGRAM, UNIX_EXPIRY_LEVEL, USERS_LEVEL
from raft.core.errors import NewerProgramNeededError
from tests.support.states import NOW, flush, load, open_db, read_one, snapshot, state, write

FLOOR = 1_700_000_000_000_000
SESSION = 2**62 + 17


@pytest.fixture
def store() -> KeyValueStore:
    """Return the store of a newly founded cluster."""
    store = KeyValueStore()
    begin(store)
    return store


def begin(store: KeyValueStore, floor: int = FLOOR) -> None:
    write(store, b"LEVEL", b"%d" % PROGRAM.level, PROGRAM.version.encode())
    write(store, b"RENEW", b"%d" % floor)


def do(store: KeyValueStore, serial: int, *argv: bytes, first: int = 1) -> Reply:
    numbers = (b"%d" % number for number in (SESSION, serial, first))
    reply = write(store, b"SESSION", b"DO", *numbers, *argv)
    return ("again", reply.reply) if isinstance(reply, DeduplicatedReply) else reply


def version(store: KeyValueStore, key: bytes) -> object:
    reply = read_one(store, [b"GETS", key], NOW)
    return reply[1] if isinstance(reply, list) else None


# ---- Revisions ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("line", "grows_by"),
    [
        ("SET k 2", 1),
        ("MSET a 1 b 2", 1),
        ("DEL k", 1),
        ("INCR n", 1),
        ("EXPIRE k 10", 1),
        ("FLUSHALL", 1),
        ("SET k 2 NX", 0),
        ("DEL none", 0),
        ("EXPIRE none 10", 0),
        ("CAS k 1 x", 0),
        ("SESSION OPEN 77", 0),
        ("CLOCK 5", 0),
        ("PURGE k 5", 0),
    ],
)
def test_each_write_that_changes_data_increments_the_revision_number(
    store: KeyValueStore, line: str, grows_by: int
) -> None:
    write(store, b"SET", b"k", b"1")
    assert (version(store, b"k"), store.revision) == (FLOOR + 1, FLOOR + 1)
    before = store.state_hash

    write(store, *line.encode().split())

    assert store.revision == FLOOR + 1 + grows_by
    assert (store.state_hash != before) == (grows_by == 1 or line[:7] in ("SESSION", "CLOCK 5"))
    assert store.state_hash == store.recompute_state_hash()


def test_compare_and_swap_rejects_a_version_that_was_read_before_a_restore(
    store: KeyValueStore,
) -> None:
    """A client that read a key before the restore must not overwrite a value that it never saw."""
    write(store, b"SET", b"stock", b"28 pieces")
    seen = version(store, b"stock")
    assert isinstance(seen, int)

    restored = KeyValueStore()
    begin(restored, FLOOR + 1_000_000)  # the restore happens a second later
    for _ in range(5):
        write(restored, b"SET", b"stock", b"other")
        reply = write(restored, b"CAS", b"stock", b"%d" % seen, b"27 pieces")

        assert isinstance(reply, KVError)


def test_key_versions_never_go_back_when_a_backup_is_restored(store: KeyValueStore) -> None:
    write(store, b"RENEW", b"5")
    write(store, b"SET", b"k", b"1")

    assert version(store, b"k") == FLOOR + 1


# ---- Sessions ----------------------------------------------------------------------------------


def test_reusing_a_session_sequence_number_for_another_command_is_an_error(
    store: KeyValueStore,
) -> None:
    """After a fork, the parent and the child process continue from the same sequence number."""
    assert write(store, b"SESSION", b"OPEN", b"%d" % SESSION) == SESSION
    assert do(store, 1, b"INCRBY", b"a", b"5") == 5

    reply = do(store, 1, b"INCRBY", b"b", b"100")

    assert isinstance(reply, SerialReusedError)
    assert reply.definite
    assert read_one(store, [b"GET", b"b"], NOW) is None
    assert do(store, 1, b"incrby", b"a", b"5") == ("again", 5)
    assert do(store, 2, b"INCRBY", b"b", b"100") == 100


@pytest.mark.parametrize(
    "other", [(b"SET", b"ka", b""), (b"SET", b"", b"ka"), (b"GETSET", b"k", b"a")]
)
def test_command_with_differently_split_arguments_is_not_mistaken_for_a_retry(
    store: KeyValueStore, other: tuple[bytes, ...]
) -> None:
    write(store, b"SESSION", b"OPEN", b"%d" % SESSION)
    assert do(store, 1, b"SET", b"k", b"a") == OK

    assert isinstance(do(store, 1, *other), SerialReusedError)


def test_upgraded_cluster_rejects_the_legacy_way_of_opening_a_client_session(
    store: KeyValueStore,
) -> None:
    """The legacy session id is a log index, which a restored cluster would use a second time."""
    reply = write(store, b"SESSION", b"OPEN")

    assert isinstance(reply, BusyError)
    assert len(store.sessions) == 0
    assert write(KeyValueStore(), b"SESSION", b"OPEN") == 1


def apply_together(store: KeyValueStore, *commands: str) -> list[Reply]:
    """Apply one entry that holds these commands."""
    data = encode_argvs(NOW, [line.encode().split() for line in commands])
    return [reply for reply, _ in store.apply(store.applied_index + 1, data)]


def test_write_and_its_retry_in_the_same_log_entry_take_effect_only_once(
    store: KeyValueStore,
) -> None:
    replies = apply_together(
        store,
        f"SESSION OPEN {SESSION}",
        f"SESSION DO {SESSION} 1 1 INCR n",
        f"SESSION DO {SESSION} 2 1 INCR n",
        f"SESSION DO {SESSION} 1 1 INCR n",
        f"SESSION DO {SESSION} 2 1 DEL n",
        "INCR n",
    )

    first, second, again, reused, last = replies[1:]
    assert (first, second, last) == (1, 2, 3)
    assert isinstance(again, DeduplicatedReply)
    assert (again.reply, again.revision) == (1, FLOOR + 1)
    assert isinstance(reused, SerialReusedError)


@pytest.mark.parametrize("level", [USERS_LEVEL, PROGRAM.level])
def test_eviction_order_of_sessions_survives_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, level: int
) -> None:
    """Sessions used in the same log entry are ordered by their position, which must be saved too."""
    store = KeyValueStore()
    write(store, b"LEVEL", b"%d" % level, b"test")
    apply_together(store, *(f"SESSION OPEN {number}" for number in (5, 9, 1, 7, 3)))
    apply_together(store, *(f"SESSION DO {number} 1 1 INCR n" for number in (9, 5)))
    with open_db(tmp_path) as db:
        flush(store, db)
    loaded = load(tmp_path)
    assert [*loaded.sessions] == [*store.sessions] == [1, 7, 3, 9, 5]

    monkeypatch.setattr(sessions, "SESSIONS_MAX", 3)
    for one in (store, loaded):
        write(one, b"SESSION", b"OPEN", b"4")

    assert [*loaded.sessions] == [*store.sessions] == [9, 5, 4]
    assert loaded.state_hash == store.state_hash


def test_concurrent_read_cannot_expire_a_key_midway_through_a_log_entry(
    store: KeyValueStore,
) -> None:
    """A read uses its node's own clock, so any effect of it would make the nodes diverge."""
    write(store, b"SET", b"n", b"5", b"PX", b"10", stamp_ms=NOW)
    commands = [b"INCR n".split(), b"INCR n".split(), b"PEXPIRE n 10".split()]
    replies = []
    for reply, _ in store.apply_steps(store.applied_index + 1, encode_argvs(NOW + 10, commands)):
        replies.append(reply)
        assert read_one(store, [b"GET", b"n"], NOW + 15) == b"%d" % min(2, len(replies))

    assert replies == [1, 2, 1]  # the old value 5 had expired
    assert store.keys.expiry_ms(b"n") == NOW + 20


def test_restoring_a_backup_ends_all_client_sessions(store: KeyValueStore) -> None:
    write(store, b"SESSION", b"OPEN", b"%d" % SESSION)
    do(store, 1, b"SET", b"k", b"a")

    write(store, b"RENEW", b"1")

    assert len(store.sessions) == 0
    assert getattr(do(store, 2, b"SET", b"k", b"b"), "code", "") == "NO_SESSION"
    assert store.state_hash == store.recompute_state_hash()


# ---- Unix time ---------------------------------------------------------------------------------


@pytest.mark.parametrize("level", [UNIX_EXPIRY_LEVEL - 1, UNIX_EXPIRY_LEVEL])
def test_absolute_expiry_gives_the_right_ttl_after_the_wall_clock_jumps(level: int) -> None:
    """Keys expire by the cluster's own clock. Here Unix time has jumped an hour ahead of it."""
    store = KeyValueStore()
    write(store, b"LEVEL", b"%d" % level, b"test")
    write(store, b"CLOCK", b"3600000")

    write(store, b"SET", b"k", b"v", b"PXAT", b"%d" % (NOW + 3_600_000 + 500))
    write(store, b"SET", b"l", b"v")
    write(store, b"PEXPIREAT", b"l", b"%d" % (NOW + 3_600_000 + 700))

    assert read_one(store, [b"PTTL", b"k"], NOW) == 500
    assert read_one(store, [b"PTTL", b"l"], NOW) == 700


def test_clock_correction_preserves_absolute_expiry_times_and_relative_ttls(
    store: KeyValueStore, tmp_path: Path
) -> None:
    """A machine without a clock battery is behind after an outage, until its clock is corrected.

    An absolute expiry must then follow the corrected time, but a relative TTL must not end early.
    """
    hour_ms, unix_ms = 3_600_000, NOW + 5_400_000
    for key in (b"soon", b"later"):
        write(store, b"SET", key, b"1", b"PXAT", b"%d" % unix_ms)
    write(store, b"PEXPIREAT", b"soon", b"%d" % (NOW + 1000))
    write(store, b"INCR", b"later")
    write(store, b"RENAME", b"later", b"renamed")
    write(store, b"SET", b"lock", b"me", b"PX", b"1000")

    write(store, b"CLOCK", b"%d" % hour_ms)
    with open_db(tmp_path) as db:
        flush(store, db)

    for each in (store, load(tmp_path)):
        assert read_one(each, [b"PEXPIRETIME", b"renamed"], NOW) == unix_ms
        assert read_one(each, [b"PTTL", b"renamed"], NOW) == unix_ms - NOW - hour_ms
        assert read_one(each, [b"PTTL", b"lock"], NOW) == 1000
        assert read_one(each, [b"EXISTS", b"soon"], NOW) == 0
        assert [key for key, _ in each.expired_keys(NOW, 10)] == [b"soon"]


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.slow
def test_keys_expire_on_time_despite_random_clock_jumps(seed: int) -> None:
    """The store is compared with a simple model. An expired key must never come back."""
    rng = random.Random(seed)
    store, now_ms, offset_ms = KeyValueStore(), NOW, 0
    write(store, b"LEVEL", b"%d" % PROGRAM.level, b"test", stamp_ms=NOW)
    model: dict[bytes, tuple[str, int]] = {}

    def left_ms(key: bytes) -> int:
        unit, end_ms = model.get(key, ("", 0))
        return end_ms - now_ms - (offset_ms if unit == "PXAT" else 0)

    for _ in range(300):
        now_ms += rng.randrange(3)
        model = {key: model[key] for key in model if left_ms(key) > 0}
        key, span_ms = b"%d" % rng.randrange(8), rng.randrange(1, 30)
        match rng.choice(("PX", "PXAT", "keep", "jump")):
            case "PX":
                model[key] = "PX", now_ms + span_ms
                write(store, b"SET", key, b"1", b"PX", b"%d" % span_ms, stamp_ms=now_ms)
            case "PXAT":
                model[key] = "PXAT", now_ms + offset_ms + span_ms
                unix_ms = b"%d" % model[key][1]
                write(store, b"SET", key, b"1", b"PXAT", unix_ms, stamp_ms=now_ms)
            case "keep":
                write(store, b"SET", key, b"2", b"XX", b"KEEPTTL", stamp_ms=now_ms)
            case "jump":
                jump_ms = rng.randint(-20, 20)
                write(store, b"CLOCK", b"%d" % (offset_ms + jump_ms), stamp_ms=now_ms)
                offset_ms += jump_ms
        for key in (b"%d" % number for number in range(8)):
            expected = left_ms(key) if key in model and left_ms(key) > 0 else -2
            assert read_one(store, [b"PTTL", key], now_ms) == expected
        due = {key for key, _ in store.expired_keys(now_ms, 100)}
        assert due >= {key for key in model if left_ms(key) <= 0}
        assert store.state_hash == store.recompute_state_hash()


# ---- Levels ------------------------------------------------------------------------------------


def test_key_versions_keep_growing_after_an_upgrade_from_level_1() -> None:
    """Level 1 uses log indexes as versions and session ids. None may be reused."""
    store = KeyValueStore()
    session = write(store, b"SESSION", b"OPEN")
    write(store, b"SET", b"k", b"1")
    assert (session, version(store, b"k")) == (1, 2)

    write(store, b"LEVEL", b"2", b"0.2.0")
    write(store, b"SET", b"k", b"1")

    assert len(store.sessions) == 0
    assert version(store, b"k") == 4
    assert (store.cluster_level.level, store.cluster_level.version) == (2, "0.2.0")


def test_state_hash_stays_correct_after_a_cluster_upgrade(tmp_path: Path) -> None:
    store = KeyValueStore()
    write(store, b"SET", b"k", b"before")
    write(store, b"LEVEL", b"4", b"0.4.0")
    assert store.state_hash == store.recompute_state_hash()
    with open_db(tmp_path) as db:
        flush(store, db)
    loaded = load(tmp_path)

    for one in (store, loaded):
        write(one, b"SET", b"k", b"after")

    assert loaded.state_hash == store.state_hash


def test_checksum_of_the_cluster_level_never_changes_between_releases() -> None:
    """Nodes of different releases compare this hash during a rolling upgrade."""
    assert ClusterLevel(2, "0.2.0", -5).hash == 0x9E8EBE22
    assert LEVEL_1.hash == 0


def test_cluster_level_never_decreases(store: KeyValueStore) -> None:
    write(store, b"SESSION", b"OPEN", b"%d" % SESSION)
    before = state(store)[2:]

    write(store, b"LEVEL", b"1", b"0.1.0")
    write(store, b"LEVEL", b"2", b"0.2.0")

    assert state(store)[2:] == before


@pytest.mark.parametrize(
    "argv",
    [
        (b"LEVEL", b"%d" % (PROGRAM.level + 1), b"9.9"),
        (b"NEWCOMMAND", b"k", b"v"),
        (b"SET", b"k", b"v", b"IFNEWER", b"5"),
        (b"SESSION", b"DO", b"%d" % SESSION, b"1", b"1", b"SET", b"k", b"v", b"IFNEWER"),
    ],
)
def test_node_refuses_to_apply_an_entry_from_a_newer_version(
    store: KeyValueStore, argv: tuple[bytes, ...]
) -> None:
    """If the node replied with an error and went on, its state would diverge from the primary's."""
    write(store, b"SESSION", b"OPEN", b"%d" % SESSION)
    before = state(store)

    with pytest.raises(NewerProgramNeededError, match=r"start (the )?version"):
        write(store, *argv)

    assert state(store) == before


# ---- On disk -----------------------------------------------------------------------------------


def test_snapshot_keeps_the_old_file_format_until_the_cluster_is_upgraded(tmp_path: Path) -> None:
    """The snapshot may go to a follower that is not upgraded yet, or this node may be downgraded."""
    store = KeyValueStore()
    write(store, b"SET", b"k", b"1")
    with open_db(tmp_path) as db:
        flush(store, db)
        first = snapshot(db)
        begin(store)
        flush(store, db)
        second = snapshot(db)

    # Byte 60 has sqlite's user_version. In our trailer, the version follows the magic "KVSS".
    versions = [(data[60:64][-1], data[data.rindex(b"KVSS") + 4 :][3]) for data in (first, second)]
    assert versions == [(1, 1), (8, 8)]
    assert LEVEL_1.hash == 0


def test_snapshot_of_a_newer_release_is_rejected_naming_its_format_version(
    store: KeyValueStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with open_db(tmp_path) as db:
        flush(store, db)
    monkeypatch.setattr(state_schema, "FORMATS", (1, 4, 5, 6, 7))

    with pytest.raises(state_schema.StateDbError, match=r"format version 8.*Start the version"):
        load(tmp_path)
