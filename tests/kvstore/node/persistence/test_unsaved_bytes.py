"""The store's estimate of how many bytes the next save will write."""

import random
from contextlib import nullcontext
from itertools import islice

import pytest

from kvstore.node.persistence.disk_budget import SAVE_COPIES
from kvstore.protocol.batch_tag import BatchTag
from kvstore.protocol.fast_path import CRLF, parse_fast_path_sets
from kvstore.protocol.resp import encode_request
from kvstore.store.commands import registry
from kvstore.store.state.entry_payload import NO_ENVELOPE, encode_batch, encode_set_commands
from kvstore.store.state.store import KeyValueStore
from kvstore.version import PROGRAM
from tests.compatibility.redis_replies.histories import random_writes
from tests.support.states import NOW, apply_one, flush, load, open_db, small_blocks, write

NUMBERS_BYTES = 24  # per saved row: its database, version, expiry and lengths
# The estimate may be too high by this much per row, because it includes memory overhead.
EXCESS_BYTES = 300
RARE_WRITES = b"SWAPDB 0 1", b"BITOP NOT b a", b"FLUSHDB", b"FLUSHALL"


def new_store():
    store = KeyValueStore()
    write(store, b"LEVEL", b"%d" % PROGRAM.level, PROGRAM.version.encode())
    return store


def save(store, *, is_saved=True, meanwhile=lambda: None):
    """Simulate a save, and return the total size and the number of the rows that it writes."""
    sizes, slices = [], store.begin_flush().slices(nullcontext())
    meanwhile()
    for _, rows, deleted, _, _ in slices:
        # A key counts twice, because the index has a copy of it.
        sizes += [len(row[-1]) + (2 * len(row[0]) if len(row) > 2 else 0) for row in rows]
        sizes += [len(key) if isinstance(key, bytes) else 0 for key in deleted]
    store.end_flush(saved=is_saved)
    return sum(sizes) + NUMBERS_BYTES * len(sizes), len(sizes)


def assert_is_exact(store, what):
    counted_bytes = store.unsaved_bytes
    # The estimate includes markers for deleted blocks. A save omits those markers if they are
    # larger than the remaining data.
    omits_markers = store.keys.blocks.dirty.names_bytes > store.memory_bytes
    size_bytes, count = save(store)
    assert size_bytes <= counted_bytes, what
    assert omits_markers or counted_bytes <= size_bytes + EXCESS_BYTES * count, what
    assert store.unsaved_bytes == 0


def pad(store, rng):
    """Make the strings much longer than EXCESS_BYTES, so that a miscounted value is noticed."""
    for key in (b"a", b"b", b"c"):
        write(store, b"SET", key, bytes(rng.randrange(2000, 4000)))


@pytest.mark.slow
def test_predicted_size_of_the_next_save_is_exact_for_every_write_command():
    rng, changing = random.Random(1), set()
    for has_blocks in (False, True):
        with small_blocks() if has_blocks else nullcontext():
            store = new_store()
            rare = [(NO_ENVELOPE, line.split()) for line in RARE_WRITES]
            for number, command in enumerate(
                [*islice(random_writes(rng, has_blocks), 5000), *rare]
            ):
                if number % 100 == 0 and not has_blocks:
                    pad(store, rng)
                    save(store)
                apply_one(store, encode_batch(NOW, [command]))
                changing.add(registry.lookup(command[1]).name)
                assert_is_exact(store, command)
    writes = {name for name, spec in registry.COMMANDS.items() if "write" in spec.flags}

    # ONCE and SESSION wrap other commands, and messages change no key.
    assert writes - changing == {"ONCE", "SESSION", "PUBLISH", "SPUBLISH"}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_size_of_a_save_is_never_underestimated_after_failed_saves(seed):
    rng = random.Random(seed)
    writes = random_writes(rng, seed)

    def write_some():
        for command in islice(writes, rng.randrange(20)):
            apply_one(store, encode_batch(NOW, [command]))

    with small_blocks():
        store = new_store()
        for _ in range(200):
            write_some()
            counted_bytes = store.unsaved_bytes
            size_bytes, _ = save(store, is_saved=rng.random() < 0.6, meanwhile=write_some)
            assert size_bytes <= counted_bytes


@pytest.mark.parametrize("old", [(bytes(900),), (bytes(9000),), (bytes(900), b"EX", b"99")])
def test_pipelined_writes_to_one_key_do_not_inflate_the_count_of_unsaved_bytes(old):
    store = new_store()
    write(store, b"MSET", b"other", bytes(50_000), b"k", b"")
    write(store, b"SET", b"k", *old)
    save(store)
    data = encode_request([b"SET", b"k", b"v" * 800]) * 20

    for _ in range(20):
        sets = parse_fast_path_sets(data, data.split(CRLF))
        assert store.apply_fast_path_sets(store.applied_index + 1, encode_set_commands(NOW, sets))

    assert_is_exact(store, old)


def test_overwriting_a_long_value_does_not_inflate_the_count_of_unsaved_bytes():
    store = new_store()
    write(store, b"SET", b"other", bytes(5_000_000))
    save(store)

    for _ in range(20):
        write(store, b"SET", b"k", bytes(100_000))

    assert_is_exact(store, "")


def test_count_of_unsaved_bytes_includes_the_replies_kept_for_client_retries():
    store = new_store()
    write(store, b"SET", b"k", bytes(900))
    write(store, b"SESSION", b"OPEN", b"7")
    for number in range(1, 5):
        save(store)
        write(store, b"SESSION", b"DO", b"7", b"%d" % number, b"1", b"GETSET", b"k", bytes(900))
        tagged = NO_ENVELOPE._replace(batch_tag=BatchTag(8, 1, 0, number - 1, 0))
        apply_one(store, encode_batch(NOW, [(tagged, [b"GETSET", b"k", bytes(900)])]))
        counted_bytes = store.unsaved_bytes
        assert (1 + 2 * number) * 900 < save(store)[0] <= counted_bytes


@pytest.mark.parametrize("value_bytes", [10, 2100, 30_000])
@pytest.mark.parametrize("change", ["EXPIRE", "SWAPDB", "DEL"])
def test_disk_space_reserved_for_a_save_covers_what_sqlite_writes(
    tmp_path, monkeypatch, value_bytes, change
):
    keys = [b"key:%d" % number for number in range(min(2000, 3_000_000 // value_bytes))]
    store, wal_sizes = new_store(), []
    write(store, b"MSET", *(arg for key in keys for arg in (key, bytes(value_bytes))))
    with open_db(tmp_path) as db:
        flush(store, db)
    store = load(tmp_path)
    assert store.unsaved_bytes == 0
    commands = {"EXPIRE": [(b"EXPIRE", key, b"99") for key in keys], "DEL": [(b"DEL", *keys)]}
    for argv in commands.get(change, [(b"SWAPDB", b"0", b"1")]):
        write(store, *argv)
    counted_bytes = store.unsaved_bytes

    def measure(step):
        if step == "save-committed":
            wal_sizes.append((tmp_path / "state.db-wal").stat().st_size)
        elif step == "fold-synced":  # SWAPDB may be saved into a new file instead.
            wal_sizes.append((tmp_path / "new.db").stat().st_size)

    monkeypatch.setattr("kvstore.node.persistence.snapshots.failpoint", measure)
    with open_db(tmp_path) as db:
        flush(store, db)

    assert wal_sizes[0] <= SAVE_COPIES * counted_bytes + 64 * 1024
