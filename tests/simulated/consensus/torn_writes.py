"""Simulates what a power cut leaves of a write to the log.

The record is encoded as ``raft/storage/wal.py`` would write it, torn at random, and then read by
the log's real reader, as after a crash. ``tests/cluster/crash_points/power_loss.py`` does the same
to real nodes.
"""

import os
import random
import tempfile
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

from raft.core.entries import Entry, HardState, encode_entries
from raft.storage.wal_format import (
    SECTOR_BYTES,
    SEGMENT_HEADER_BYTES,
    TornRecordError,
    decode_payload,
    encode_record,
    next_record_offset,
    scan_records,
)

Written = tuple[HardState | None, Sequence[Entry]]


def is_torn(write: Written, rng: random.Random) -> bool:
    """Tear a write at random. Return False if the log's reader still finds the whole record.

    Raises CorruptLogError if the reader mistakes the remains for corruption, which would stop a
    node.
    """
    earlier = encode_record(None, rng.randbytes(rng.randint(1, 2 * SECTOR_BYTES)))
    start = next_record_offset(SEGMENT_HEADER_BYTES + len(earlier))
    record = encode_record(write[0], encode_entries(write[1]))
    end = start + len(record)
    with tempfile.TemporaryFile() as file:
        fd = file.fileno()
        os.ftruncate(fd, end + rng.choice((0, SECTOR_BYTES)))
        os.pwrite(fd, earlier, SEGMENT_HEADER_BYTES)
        for sector_start, sector_end in _arrived(start, end, rng):
            os.pwrite(fd, record[sector_start - start : sector_end - start], sector_start)
        # The write has made the file longer, but the new length may be lost.
        if rng.random() < 0.5:
            os.ftruncate(fd, rng.randint(start, end))
        try:
            _, *found = scan_records(Path("torn"), fd, os.fstat(fd).st_size)
        except TornRecordError:
            return True
    if not found:
        return True
    ((_, _, kind, payload),) = found
    hard_state, entries = decode_payload(kind, payload)
    assert (hard_state, entries) == (write[0], [*write[1]]), "what is found was never written"
    return False


def _arrived(start: int, end: int, rng: random.Random) -> list[tuple[int, int]]:
    """Pick at random which sectors between ``start`` and ``end`` have reached the disk."""
    borders = [start, *range(start - start % SECTOR_BYTES + SECTOR_BYTES, end, SECTOR_BYTES), end]
    sectors = list(pairwise(borders))
    if rng.random() < 0.5:  # Either a prefix of the sectors is kept, or a random subset.
        return sectors[: rng.randrange(len(sectors) + 1)]
    return [sector for sector in sectors if rng.random() < 0.5]
