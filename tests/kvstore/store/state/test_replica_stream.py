"""The replication stream for Redis replicas: its backlog, and how nodes detect that it diverged."""

from random import Random

import pytest

from kvstore.store.state import replica_stream
from kvstore.store.state.replica_stream import PING, ReplicaStream, StreamOffsetChecksum


@pytest.fixture(autouse=True)
def _keeps_little(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replica_stream, "BLOCK_BYTES", 10)
    monkeypatch.setattr(replica_stream, "BACKLOG_BYTES_MAX", 50)
    monkeypatch.setattr(replica_stream, "PENDING_BYTES_MAX", 100)
    monkeypatch.setattr(replica_stream, "SAVED_BYTES_MAX", 30)


@pytest.mark.slow
def test_replication_backlog_is_readable_from_every_retained_offset() -> None:
    rng = Random(1)
    stream, data = ReplicaStream(b"id"), b""
    for _ in range(200):
        part = rng.randbytes(rng.randrange(1, 25))
        stream.append(part)
        data += part

        assert stream.offset == len(data)
        first = next(at for at in range(len(data) + 1) if stream.can_resume_at(at))
        assert first <= max(0, len(data) - 50)
        assert stream.read(first - 1, 5) is None
        assert stream.read(len(data) + 1, 5) is None
        for at in range(first, len(data) + 1):
            assert stream.read(at, 7) == data[at : at + 7]
            assert stream.read(at, 1000) == data[at:]


def test_replication_backlog_grows_for_a_slow_replica_up_to_a_limit() -> None:
    stream = ReplicaStream(b"id")
    stream.set_replica_offset("slow", 0)
    for _ in range(9):
        stream.append(b"x" * 10)
    assert stream.can_resume_at(0)

    stream.append(b"x" * 100)

    assert not stream.can_resume_at(0)


def test_replication_backlog_shrinks_under_a_low_memory_limit() -> None:
    stream = ReplicaStream(b"id")
    # The backlog gets 1/16 of the limit (10 bytes), or 1/4 (40 bytes) if a replica needs it.
    stream.limit_memory(160)
    for _ in range(4):
        stream.append(b"x" * 10)
    assert stream.can_resume_at(30)
    assert not stream.can_resume_at(20)

    stream.set_replica_offset("slow", 30)
    for _ in range(3):
        stream.append(b"x" * 10)
    assert stream.can_resume_at(30)
    stream.append(b"x" * 10)
    assert not stream.can_resume_at(30)


def test_replication_backlog_is_trimmed_after_a_slow_replica_disconnects() -> None:
    stream = ReplicaStream(b"id")
    stream.set_replica_offset("slow", 0)
    stream.append(b"x" * 10)
    stream.set_replica_offset("slow", None)

    for _ in range(8):
        stream.append(b"x" * 10)

    assert not stream.can_resume_at(0)


def test_tail_of_the_replication_backlog_survives_save_and_load() -> None:
    stream = ReplicaStream(b"id")
    for number in range(10):
        stream.append(b"%010d" % number)
    stream.append_heartbeat(StreamOffsetChecksum())

    loaded = ReplicaStream.load(stream.save())
    for each in (stream, loaded):
        each.append(b"more")

    assert loaded.save() == stream.save()
    assert loaded.read(loaded.offset - 34, 100) == stream.read(stream.offset - 34, 100)
    assert not loaded.can_resume_at(0)


def test_heartbeat_appears_as_ping_in_the_replication_stream() -> None:
    stream = ReplicaStream(b"id")
    stream.append_heartbeat(StreamOffsetChecksum())

    assert stream.read(0, 100) == PING


@pytest.mark.parametrize("other", [b"SET b 1", b"SET a 12", b""])
def test_heartbeat_checksum_detects_a_diverged_replication_stream(other: bytes) -> None:
    """The difference is detected at the second heartbeat after it."""
    proposer, node = ReplicaStream(b"id"), ReplicaStream(b"id")
    proposer.append(b"SET a 1")
    node.append(other)
    found = []
    for _ in range(2):
        mark = proposer.mark_before_last_heartbeat
        for each in (proposer, node):
            each.append_heartbeat(mark)
        found.append((proposer.is_invalid, node.is_invalid))

    assert found == [(False, False), (False, True)]
