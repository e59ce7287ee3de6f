"""Deterministic random numbers for SPOP, and random numbers for reads such as SRANDMEMBER.

SPOP must remove the same members on every node, and also in the process that runs scripts. So its
seed is computed from the replicated state. Each read gets a new seed.
"""

from itertools import count
from typing import Final
from zlib import crc32

from kvstore.errors import TooLargeError
from kvstore.store.data.engine.execution_context import ExecutionContext
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.version import DRAWS_LEVEL

# The most elements that SRANDMEMBER and the like return for a negative count, which allows repeats.
# Without a limit, a small collection could give a reply of any size.
REPEATED_MAX: Final = 100_000

_MASK: Final = 2**64 - 1
_reads: Final = count()


class DeterministicRng:
    """A seeded SplitMix64 generator."""

    def __init__(self, seed: int) -> None:
        self._state = seed

    @classmethod
    def for_read(cls, context: ExecutionContext) -> DeterministicRng:
        """Return a freshly seeded random number generator for a read such as SRANDMEMBER."""
        return cls(crc32(b"%d %d" % (context.now_ms, next(_reads))))

    @classmethod
    def for_write(cls, context: ExecutionContext, key: bytes, length: int) -> DeterministicRng:
        """Return the generator for an SPOP on the set ``key``, which has ``length`` members.

        Each call advances a counter, so that the SPOPs of one transaction or script get different
        seeds.

        Call this only if the SPOP will remove something. A script's SPOP that removes nothing is
        left out of the log. If that SPOP advanced the counter, the log would replay the script's
        later SPOPs with the wrong seeds.
        """
        seed = crc32(b"%d %d %b" % (context.next_revision, length, key))
        if context.level < DRAWS_LEVEL:
            return cls(seed)
        revision, count = context.draws
        number = count if revision == context.next_revision else 0
        context.draws = context.next_revision, number + 1
        return cls(number << 32 | seed)

    def below(self, limit: int) -> int:
        """Return a uniformly distributed integer in [0, limit)."""
        self._state = (self._state + 0x9E3779B97F4A7C15) & _MASK
        number = self._state
        number = (number ^ number >> 30) * 0xBF58476D1CE4E5B9 & _MASK
        number = (number ^ number >> 27) * 0x94D049BB133111EB & _MASK
        return (number ^ number >> 31) * limit >> 64

    def sample_ranks(self, length: int, count: int) -> list[int]:
        """Draw ``count`` random indexes below ``length``. A negative count allows repeats.

        Raises TooLargeError.
        """
        if count < -REPEATED_MAX:
            raise TooLargeError(f"at most {REPEATED_MAX} elements can be drawn with repetitions")
        if count < 0:
            return [self.below(length) for _ in range(-count if length else 0)]
        if count >= length:
            return [*range(length)]
        # Floyd's algorithm: every subset is equally likely, and few numbers are drawn.
        taken: dict[int, None] = {}
        for last in range(length - count, length):
            rank = self.below(last + 1)
            taken[last if rank in taken else rank] = None
        return [*taken]


def random_ranks_for_read(keys: Keyspace, length: int, count: int | None) -> list[int]:
    """Draw the random indexes for SRANDMEMBER and the like; a single one if ``count`` is None.

    As in Redis, a negative count allows repeats. Raises LongReadError if there are too many to draw
    while holding the store lock.
    """
    count = 1 if count is None else count
    drawn_count = 0 if count >= length else abs(count)
    # Check the limit on a read's work first, because drawing very many indexes could itself hold
    # the store lock for too long.
    keys.blocks.charge_read(drawn_count)
    return DeterministicRng.for_read(keys.context).sample_ranks(length, count)
