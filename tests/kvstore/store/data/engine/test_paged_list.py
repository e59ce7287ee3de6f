"""``PagedList`` behaves like a list, and keeps push and pop cheap however long a queue is."""

import gc
import random
from bisect import bisect_right

import pytest

from benchmarks.blocks import new_store
from kvstore.store.data.engine.blocks import BlockDirectory
from kvstore.store.data.engine.paged_list import PagedCounts, PagedList, count_up_to, find_rank
from kvstore.store.state.store import KeyValueStore
from tests.support.states import write

# The commands that add and take a job. ``{job}`` is long enough for a block of its own.
_QUEUES = {
    "list": ("LPUSH q {job}", "RPOP q"),
    "list, in batches": ("RPUSH q {job} {job}", "LPOP q 2"),
    "sorted set": ("ZADD q {number} {job}", "ZPOPMIN q"),
    "stream": ("XADD q * f {job}", "XTRIM q MAXLEN 1500"),
    "set": ("SADD q {job}", "SPOP q"),
}


@pytest.mark.usefixtures("short_pages")
@pytest.mark.parametrize("seed", range(3))
def test_list_split_into_pages_behaves_like_a_python_list(seed: int) -> None:
    rng, paged, plain = random.Random(seed), PagedCounts(()), list[int]()
    for _ in range(500):
        start = rng.choice((0, len(plain), rng.randint(0, len(plain))))
        at = slice(start, start + rng.choice((0, 1, 1, 3, 40)))
        assert paged[at] == plain[at]
        copy, before = paged.copy(), plain.copy()

        paged[at] = plain[at] = rng.choices((1, 2, 9), k=rng.choice((0, 0, 1, 2, 25)))

        assert ([*paged], len(paged), [*copy]) == (plain, len(plain), before)
        if plain:
            index = rng.randrange(len(plain))
            paged.add(index, 1)
            plain[index] += 1
            assert paged[index] == paged[index - len(plain)] == plain[index]
            assert paged.sum_before(index) == sum(plain[:index])
            offset = rng.randrange(plain[index])
            assert find_rank(paged, sum(plain[:index]) + offset, sum(plain)) == (index, offset)


@pytest.mark.usefixtures("short_pages")
@pytest.mark.parametrize("count", [0, 1, 90])
def test_paged_list_binary_search_matches_bisect(count: int) -> None:
    plain = [b"%02d" % (1 + number // 3 * 2) for number in range(count)]

    for item in (b"%02d" % number for number in range(70)):
        assert count_up_to(PagedList(plain), item) == bisect_right(plain, item)


def _run(store: KeyValueStore, command: str, number: int) -> None:
    job = f"{number * 7919 % 10007}".ljust(600, "j")
    write(store, *command.format(job=job, number=number).encode().split())


def _lists_in(holder: object) -> list[list[object]]:
    """Return all Python lists that ``holder`` refers to, directly or through other lists."""
    found = [holder] if type(holder) is list else []
    for part in gc.get_referents(holder):
        if isinstance(part, list | PagedList):
            found += _lists_in(part)
    return found


@pytest.mark.slow
@pytest.mark.parametrize("queue", _QUEUES)
def test_push_and_pop_stay_cheap_on_a_long_queue(
    queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The test counts moved list items. Without paging, each job would move thousands."""
    monkeypatch.setattr(PagedList, "page_items_max", 64)
    monkeypatch.setattr(PagedCounts, "page_items_max", 64)
    store, jobs_count, moved_count = new_store(), 20, 0
    for number in range(1500):
        _run(store, _QUEUES[queue][0], number)
    directories = [
        each for each in store.keys.blocks._rows.values() if type(each) is BlockDirectory
    ]

    for number in range(1500, 1500 + jobs_count):
        for command in _QUEUES[queue]:
            lists = [each for directory in directories for each in _lists_in(directory)]
            before = {id(each): [*map(id, each)] for each in lists}
            _run(store, command, number)
            for each in (each for directory in directories for each in _lists_in(directory)):
                old = before.get(id(each), ())
                moved_count += len(each) - sum(map(int.__eq__, map(id, each), old))

    assert 0 < moved_count / jobs_count / len(directories) < 400


@pytest.mark.parametrize("queue", _QUEUES)
def test_checksum_of_a_queue_does_not_depend_on_its_layout_in_memory(
    queue: str, request: pytest.FixtureRequest
) -> None:
    def blocks_hash() -> int:
        store, rng = new_store(), random.Random(1)
        for number in range(200):
            _run(store, rng.choices(_QUEUES[queue], (2, 1))[0], number)
        return store.keys.blocks.hash

    flat_hash = blocks_hash()
    request.getfixturevalue("short_pages")

    assert blocks_hash() == flat_hash
