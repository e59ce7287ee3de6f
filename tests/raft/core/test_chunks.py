"""Tests of splitting long commands into chunks, and of reassembling them."""

from collections.abc import Iterable, Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raft.core import chunks
from raft.core.chunks import ChunkAssembler, ChunkOutcome
from raft.core.entries import Entry, EntryChunk, EntryKind, entry_kind_of
from raft.core.errors import NewerProgramNeededError

LONG = b"0123456789"


def cut(*commands: bytes, write_id: int = 1) -> tuple[list[bytes], list[bytes]]:
    """Split commands over 5 bytes into 4-byte chunks. Return the chunks and the other entries."""
    its_parts, rest = chunks.split_commands(write_id, commands, long_bytes=5, chunk_bytes=4)
    return [*its_parts], rest


def stamped(command: bytes, now_ms: int) -> bytes:
    return b"%b@%d" % (command, now_ms)


class Server:
    """A state machine that records the commands it applies, and returns each as its result."""

    def __init__(self, saved: Iterable[bytes] = ()) -> None:
        self.parts = ChunkAssembler(saved)
        self.commands: list[bytes] = []

    def machine(self, entries: Sequence[Entry]) -> list[object]:
        self.commands += [each.data for each in entries if each.kind is EntryKind.COMMAND]
        return [each.data if each.kind is EntryKind.COMMAND else None for each in entries]

    def apply(self, log: Sequence[bytes], at_a_time: int = 100) -> list[object]:
        entries = [Entry(index, 1, entry_kind_of(data), data) for index, data in enumerate(log, 1)]
        results: list[object] = []
        while batch := entries[len(results) :][:at_a_time]:
            results += self.parts.apply(batch, self.machine, stamped)
        return results


def test_chunked_write_applies_its_commands_in_order() -> None:
    commands = [b"a", LONG, b"b", LONG[::-1], b"12345"]
    its_parts, rest = cut(*commands)
    server = Server()

    results = server.apply([*its_parts[:2], b"other", *its_parts[2:], *rest])

    assert server.commands == [b"other", *commands]
    assert results == [*[ChunkOutcome.KEPT] * 2, b"other", *[ChunkOutcome.KEPT] * 4, *commands]
    assert server.parts.saved() == []


def test_chunk_assembler_tolerates_duplicates_and_rejects_gaps() -> None:
    """A node that does not know whether a chunk was committed can thus propose it again."""
    (first, second, third), (end,) = cut(LONG)
    server = Server()

    results = server.apply([second, first, first, third, second, first, third, end])

    kept = [result is ChunkOutcome.KEPT for result in results[:-1]]
    assert kept == [False, True, True, False, True, True, True]
    assert server.commands == [LONG]


@pytest.mark.parametrize("what", ["lacks a part", "was dropped", "was done"])
def test_chunked_command_with_missing_chunks_is_not_applied(what: str) -> None:
    its_parts, (end,) = cut(LONG)
    before = {
        "lacks a part": its_parts[:-1],
        "was dropped": [*its_parts, chunks.drop_marker(1)],
        "was done": [*its_parts, end],
    }[what]
    server = Server()

    assert server.apply([*before, end])[-1] is ChunkOutcome.MISSING
    assert len(server.commands) == (what == "was done")


def test_write_split_over_several_entries_gets_the_timestamp_of_the_last_entry() -> None:
    its_parts, (end,) = cut(LONG)
    log = [chunks.with_timestamp(EntryChunk(each), 77) for each in (*its_parts, end)]
    server = Server()

    server.apply(log)

    assert log[:-1] == its_parts
    assert server.commands == [LONG + b"@77"]


def test_large_write_is_rejected_while_other_large_writes_use_too_much_memory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A write reserves its whole size with its first chunk, so a started write can finish."""
    monkeypatch.setattr(chunks, "INCOMPLETE_BYTES_MAX", 19)
    (mine, *_), _ = cut(LONG)
    (other, *_), _ = cut(LONG, write_id=2)

    results = Server().apply([mine, other, chunks.drop_marker(1), other])

    assert results == [ChunkOutcome.KEPT, ChunkOutcome.REFUSED, None, ChunkOutcome.KEPT]


@pytest.mark.slow
@given(data=st.data())
def test_restart_does_not_change_how_a_large_write_is_rebuilt_from_its_pieces(
    data: st.DataObject,
) -> None:
    """The chunks of two writes are mixed with random duplicates and drop markers."""
    one, other = cut(LONG, b"x", b"abcdefg"), cut(b"ABCDEFGHI", write_id=2)
    whole = [*one[0], *other[0], *one[1], *other[1]]
    log = [*whole]
    for extra in data.draw(
        st.lists(st.sampled_from([*whole, chunks.drop_marker(1), chunks.drop_marker(2)]))
    ):
        log.insert(data.draw(st.integers(0, len(log))), extra)
    restart = data.draw(st.integers(0, len(log)))
    single, before = Server(), Server()

    expected = single.apply(log, at_a_time=1)
    results = before.apply(log[:restart], at_a_time=data.draw(st.integers(1, 9)))
    after = Server(sorted(before.parts.saved()))
    results += after.apply(log[restart:])

    assert results == expected
    assert sorted(after.parts.saved()) == sorted(single.parts.saved())
    assert {*single.commands} <= {LONG, b"x", b"abcdefg", b"ABCDEFGHI"}


def test_large_write_is_rebuilt_from_its_pieces_only_once() -> None:
    its_parts, (end,) = cut(LONG)
    server, seen = Server(), list[Entry]()
    server.apply(its_parts)
    entry = Entry(4, 1, EntryKind.CHUNK, end)

    def apply_slowly(entries: Sequence[Entry]) -> list[object]:
        seen.extend(entries)
        return ["done"] * (len(seen) == 2)

    assert server.parts.apply([entry], apply_slowly, stamped) == []
    assert server.parts.apply([entry], apply_slowly, stamped) == ["done"]
    assert seen[0] is seen[1]


def test_node_that_needs_an_upgrade_keeps_the_large_write_that_it_cannot_apply() -> None:
    """The upgraded node needs the chunks in its saved state, as the log may be compacted."""
    its_parts, (end,) = cut(LONG)
    older = Server()
    older.apply(its_parts)

    def refuse(entries: Sequence[Entry]) -> list[object]:
        raise NewerProgramNeededError

    with pytest.raises(NewerProgramNeededError):
        older.parts.apply([Entry(4, 1, EntryKind.CHUNK, end)], refuse, stamped)

    assert Server(older.parts.saved()).apply([end]) == [LONG]


def test_malformed_pieces_of_a_large_write_are_rejected() -> None:
    (first, second, _), (end,) = cut(LONG)
    for good in (first, end, chunks.drop_marker(1)):
        chunks.validate_chunk(good)
    for bad in (
        b"",
        first[:17],
        first + LONG,
        end[:-1],
        chunks.drop_marker(1) + b"x",
        b"\3" + end[1:],
    ):
        with pytest.raises(ValueError, match="a chunk"):
            chunks.validate_chunk(bad)
    for saved in ([second], [first, end]):
        with pytest.raises(ValueError, match="does not follow"):
            ChunkAssembler(saved)


def test_log_format_for_the_pieces_of_a_large_write_does_not_change() -> None:
    (_, _, last), (end,) = cut(LONG, write_id=0xAB)

    assert last.hex(" ", -4) == "00000000 00000000 ab000000 08000000 0a3839"
    timed = chunks.with_timestamp(EntryChunk(end), 5)
    assert timed.hex(" ", -4) == "01000000 00000000 ab000000 00000000 0a000000 00000000 05"
    assert chunks.drop_marker(0xAB).hex(" ", -4) == "02000000 00000000 ab000000 00000000 00"
    assert (EntryKind.CHUNK, EntryKind.PROTOCOL, chunks.INCOMPLETE_BYTES_MAX) == (4, 5, 256 << 20)
