"""Tests of the buffer in which a follower reassembles large entries from an older leader."""

from __future__ import annotations

from hashlib import blake2b

from raft.core.messages import DIGEST_BYTES, LegacyChunk
from raft.driver.legacy_chunks import HELD_AFTER_S, HELD_S_MAX, LegacyChunkBuffer


def legacy_chunks_of(data: bytes, size_bytes: int = 4) -> list[LegacyChunk]:
    digest = blake2b(data, digest_size=DIGEST_BYTES).digest()
    return [
        LegacyChunk("a", "b", 1, digest, len(data), at, data[at : at + size_bytes])
        for at in range(0, len(data), size_bytes)
    ]


def test_follower_reports_its_progress_on_a_large_entry_to_a_legacy_leader() -> None:
    held = LegacyChunkBuffer()
    first, second, third = legacy_chunks_of(b"0123456789")

    answers = [held.add(piece, 0.0) for piece in (second, first, first, third, second)]

    assert answers == [0, 4, 4, 4, 8]
    assert held.get(first.digest, 0.0) is None
    assert held.add(third, 0.0) == 10
    assert held.get(first.digest, 0.0) == b"0123456789"
    assert held.add(first, 0.0) == 10, "a leader that begins anew need not send it again"


def test_entry_received_in_pieces_is_discarded_if_its_checksum_is_wrong() -> None:
    held = LegacyChunkBuffer()
    (piece,) = legacy_chunks_of(b"0123")

    assert held.add(piece._replace(data=b"abcd"), 0.0) == 0
    assert held.get(piece.digest, 0.0) is None


def test_follower_eventually_frees_unused_pieces_of_large_entries() -> None:
    """Leaders that die in the middle of a transfer must not fill a follower's memory."""
    held = LegacyChunkBuffer(bytes_max=9)
    oldest, used, unused = (legacy_chunks_of(data)[0] for data in (b"aaaa", b"bbbb", b"cccc"))
    for piece in (oldest, used, unused):
        held.add(piece, 0.0)

    assert held.get(oldest.digest, 0.0) is None
    assert held.get(used.digest, 0.0) == b"bbbb"
    held.evict_expired(HELD_AFTER_S + 1)
    assert held.get(used.digest, 0.0) is None
    held.evict_expired(HELD_S_MAX + 1)
    assert held.get(unused.digest, 0.0) is None
