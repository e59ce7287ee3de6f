"""Random sampling is uniform, and gives the same result on every node."""

from collections import Counter
from itertools import combinations

import pytest

from kvstore.errors import TooLargeError
from kvstore.store.data.engine.execution_context import ExecutionContext
from kvstore.store.data.engine.rng import REPEATED_MAX, DeterministicRng


def test_deterministic_rng_matches_the_splitmix64_reference_values() -> None:
    """Log replay depends on these numbers. Source: SplitMix64 with the seed 1234567."""
    rng = DeterministicRng(1234567)

    assert [rng.below(2**64) for _ in range(3)] == [
        6457827717110365317,
        3203168211198807973,
        9817491932198370423,
    ]


def test_random_sampling_is_uniform_even_with_consecutive_seeds() -> None:
    context = ExecutionContext()
    counts: Counter[tuple[int, ...]] = Counter()
    for context.next_revision in range(10_000):
        counts[tuple(sorted(DeterministicRng.for_write(context, b"k", 5).sample_ranks(5, 2)))] += 1

    assert set(counts) == set(combinations(range(5), 2))
    assert all(850 < count < 1150 for count in counts.values())


def test_random_sampling_with_a_negative_count_allows_repeats() -> None:
    context = ExecutionContext()
    one, other = (DeterministicRng.for_read(context).sample_ranks(3, -100) for _ in range(2))

    assert set(one) == set(other) == {0, 1, 2}
    assert one != other
    assert len(one) == 100
    assert DeterministicRng.for_read(context).sample_ranks(0, -5) == []
    with pytest.raises(TooLargeError):
        DeterministicRng.for_read(context).sample_ranks(3, -REPEATED_MAX - 1)


@pytest.mark.parametrize("count", [0, 1, 9, 10, 11])
def test_random_sampling_with_a_positive_count_has_no_repeats(count: int) -> None:
    ranks = DeterministicRng(count).sample_ranks(10, count)

    assert len(ranks) == len(set(ranks)) == min(count, 10)
