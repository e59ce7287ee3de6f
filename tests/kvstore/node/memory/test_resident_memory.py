"""The heap is trimmed while the process keeps growing above its memory limit."""

import pytest

from kvstore.node.memory.resident_memory import HeapTrimmer


@pytest.mark.parametrize(
    ("limit", "sizes", "trimmed"),
    [
        (0, [4000], []),
        (3200, [3000, 3200], []),
        (3200, [3300, 3400, 3401], [3300, 3401]),
        (3200, [4000, 3300, 3401], [4000, 3401]),
    ],
)
def test_heap_is_trimmed_only_while_the_process_keeps_growing_above_maxmemory(
    limit: int, sizes: list[int], trimmed: list[int]
) -> None:
    seen, trims = list[int](), list[int]()
    trimmer = HeapTrimmer(lambda: seen[-1], lambda: trims.append(seen[-1]))

    for size in sizes:
        seen.append(size)
        trimmer.cron(limit)

    assert trims == trimmed
