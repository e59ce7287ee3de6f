"""Every way of writing a key keeps the hash, the memory count, the indexes and the dirty rows exact."""

from contextlib import nullcontext
from random import Random

import pytest

from benchmarks.blocks import new_store
from tests.support.states import NOW, small_blocks, write
from tests.support.stored_rows import StoredRows

WRITES = (
    *("SET {a} {n}", "SET {a} {text} PX 9", "SET {a} {n} PXAT {soon}", "SET {a} {text} KEEPTTL"),
    *("INCR {a}", "APPEND {a} {text}", "PFADD {a} {n}", "PEXPIRE {a} 9", "PERSIST {a}", "DEL {a}"),
    *("RPUSH {a} {n} {n}", "RPUSH {a} {text}", "LPOP {a} 2", "LMOVE {a} {b} LEFT LEFT"),
    *("HSET {a} f {text}", "HDEL {a} f", "HPEXPIRE {a} 5 FIELDS 1 f", "ZADD {a} {n} {n}"),
    *("XADD {a} * f {n}", "XGROUP CREATE {a} g{n} 0 MKSTREAM", "SUNIONSTORE {a} {b}", "SADD {a} 1"),
    *("RENAME {a} {b}", "COPY {a} {b} REPLACE", "DEL {a} {b}"),
)


def accounts(keys):
    table = keys._table
    indexes = [
        sorted(each.between(-(2**62), 2**62)) for each in (table.expiries, table.field_expiries)
    ]
    counts = table.count, table.text_count, table.expiring_hashes_count
    return keys.hash, keys.memory_bytes, indexes, counts, {*table.keys_with_blocks}, {*table.rows()}


@pytest.mark.parametrize("seed", range(6))
def test_running_counts_equal_a_recount_of_the_saved_rows(seed):
    rng, saved, names = Random(seed), StoredRows(), [b"a", b"bb", b"ccc", b"dddd"]
    with small_blocks() if seed % 2 else nullcontext():
        store = new_store()
        for now_ms in range(NOW, NOW + 1500):
            text = "x" * rng.choice((1, 30, 50, 1100))
            a, b = (name.decode() for name in rng.sample(names, 2))
            line = rng.choice(WRITES).format(
                a=a, b=b, n=rng.randrange(99), text=text, soon=now_ms + 9
            )
            write(store, *line.encode().split(), stamp_ms=now_ms)
            if rng.random() < 0.05:
                store.keys.put_all(rng.choices(names, k=3), [b"7", text.encode(), b"8"])
            if rng.random() < 0.3:
                flush = store.begin_flush()
                saved = saved.with_slices(flush, flush.slices(nullcontext()))
                store.end_flush(saved=True)

                assert accounts(store.keys) == accounts(saved.load(store.applied_index).keys), line
            keys = store.keys
            clean = {*keys}.difference(keys.dirty.touched_keys)

            assert keys.hash == keys.recompute_hash(), line
            assert keys.dirty.clean_bytes <= sum(map(keys.stored_bytes, clean)), line
