"""Tests of the core's log: its terms, its cache, and which entries are durable."""

import random

import pytest

from raft.core.entries import Entry, EntryKind
from raft.core.log import RaftLog, entry_bytes
from tests.raft.support.raft_servers import log_of, runs_of


def make_log(*terms: int, window_bytes_max: int = 1 << 20) -> RaftLog:
    entries = log_of(*terms)
    return RaftLog(len(entries), runs_of(entries), entries, window_bytes_max=window_bytes_max)


@pytest.mark.parametrize("index", [-1, 3])
def test_asking_for_the_term_of_a_missing_entry_raises_an_error(index: int) -> None:
    with pytest.raises(IndexError):
        make_log(1, 1).term_at(index)


@pytest.mark.parametrize(
    ("last_index", "last_term", "up_to_date"),
    [
        (3, 2, True),  # equal
        (4, 2, True),  # longer
        (2, 2, False),  # shorter
        (1, 3, True),  # shorter, but of a later term
        (9, 1, False),  # longer, but of an earlier term
    ],
)
def test_last_term_matters_more_than_length_when_logs_are_compared(
    last_index: int, last_term: int, up_to_date: bool
) -> None:
    """The later term wins. If the terms are equal, the longer log wins (paper 5.4.1)."""
    assert make_log(1, 1, 2).is_up_to_date(last_index, last_term) is up_to_date


def test_log_returns_entries_up_to_the_byte_limit_but_at_least_one() -> None:
    log = make_log(1, 1, 1)
    size_bytes = entry_bytes(log_of(1)[0])

    assert len(log.entries(1, size_bytes * 2) or ()) == 2
    assert len(log.entries(1, 1) or ()) == 1
    assert len(log.entries(2, 1 << 20) or ()) == 2
    assert log.entries(4, 1 << 20) == ()


def test_finished_disk_write_does_not_mark_replaced_entries_as_durable() -> None:
    log = RaftLog()
    log.append(log_of(1, 1))
    (_, last) = log.take_unwritten()
    log.truncate_from(2)
    log.append([Entry(2, 2, EntryKind.COMMAND, b"other")])

    log.stable_to(last)

    assert log.stable_index == 0
    (other,) = log.take_unwritten()
    log.stable_to(other)
    assert log.stable_index == 2


def test_log_cache_keeps_entries_that_are_not_yet_durable_or_applied() -> None:
    """An entry may leave the cache only when it is both on disk and applied."""
    log = make_log(1, 1, 1, 1, window_bytes_max=30)
    log.append([Entry(5, 1, EntryKind.COMMAND, b"not durable")])

    log.trim(2)

    assert log.entries(2, 100) is None
    assert log.entries(3, 100) is not None
    log.trim(5)
    assert log.entries(4, 100) is None
    assert log.entries(5, 100) is not None


def test_log_cache_evicts_nothing_while_under_its_size_limit() -> None:
    log = make_log(1, 1, 1)

    log.trim(3)

    assert log.entries(1, 100) is not None


# ---- Compaction (paper section 7) ----------------------------------------------------------------


def compacted_log() -> RaftLog:
    """Return a log with entries 4 to 6, of terms 2, 4 and 4. Compacted entry 3 had term 2."""
    log = make_log(1, 2, 2, 2, 4, 4)
    log.commit_to(6)
    log.compact(4)
    return log


def test_consistency_check_passes_for_any_index_that_was_compacted_away() -> None:
    """Compacted entries were committed, so every leader has them.

    Source: paper figure 3 (leader completeness).
    """
    log = compacted_log()

    assert log.matches(0, 0)
    assert log.matches(2, 9)
    assert log.matches(3, 2)
    assert not log.matches(3, 1)
    assert not log.matches(7, 4)


@pytest.mark.parametrize(
    ("index", "term", "expected"), [(6, 3, 4), (6, 2, 4), (9, 4, 6), (3, 2, 3), (1, 1, 1)]
)
def test_search_for_the_last_entry_of_a_term_stops_at_the_compaction_point(
    index: int, term: int, expected: int
) -> None:
    assert compacted_log().last_index_up_to_term(index, term) == expected


def test_log_compaction_never_drops_an_entry_that_is_not_on_disk() -> None:
    log = compacted_log()
    log.append([Entry(7, 4, EntryKind.COMMAND, b"not durable")])

    log.compact(2)
    assert log.first_index == 4
    with pytest.raises(AssertionError):
        log.compact(8)
    log.compact(7)

    assert (log.first_index, log.last_index, log.last_term) == (7, 7, 4)
    assert log.take_unwritten() == (Entry(7, 4, EntryKind.COMMAND, b"not durable"),)


@pytest.mark.parametrize("index", [3, 6])
def test_committed_entry_is_never_truncated(index: int) -> None:
    """Source: paper figure 3 (state machine safety)."""
    with pytest.raises(AssertionError, match="committed"):
        compacted_log().truncate_from(index)


# ---- Against a model ---------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_raft_log_matches_a_list_model_under_random_operations(seed: int) -> None:
    rng = random.Random(seed)
    log, model, stable, base = RaftLog(window_bytes_max=200), list[Entry](), 0, 0
    for _ in range(200):
        if rng.random() < 0.1:
            log.commit_to(rng.randint(log.commit_index, len(model)))
        elif rng.random() < 0.2 and len(model) > log.commit_index:
            index = rng.randint(log.commit_index + 1, len(model))
            log.truncate_from(index)
            del model[index - 1 :]
            stable = min(stable, len(model))
        elif rng.random() < 0.3 and log.has_unwritten:
            unwritten = log.take_unwritten()
            log.stable_to(unwritten[-1])
            stable = len(model)
        elif rng.random() < 0.3:
            log.trim(rng.randint(0, stable))
        elif rng.random() < 0.2:
            base = rng.randint(base, max(base, min(stable, log.commit_index)))
            log.compact(base + 1)
        elif rng.random() < 0.05 and len(model) > base:
            base = stable = len(model) - 1
            del model[base:]
            log.reset(base, model[-1].term if base else 0)
        else:
            term = max(1, log.last_term + rng.randint(0, 1))
            new = [
                Entry(len(model) + 1 + i, term, EntryKind.COMMAND, bytes(rng.randint(0, 40)))
                for i in range(rng.randint(1, 4))
            ]
            log.append(new)
            model += new

        assert (log.first_index, log.last_index) == (base + 1, len(model))
        assert log.stable_index == stable
        assert [log.term_at(e.index) for e in model[base:]] == [e.term for e in model[base:]]
        assert log.term_at(base) == (model[base - 1].term if base else 0)
        for first in range(1, len(model) + 1):
            held = log.entries(first, 1 << 20)
            assert held is None or list(held) == model[first - 1 :]
        assert log.entries(stable + 1, 1 << 20) is not None, "not on disk and not in memory"


def test_shrinking_the_log_cache_evicts_applied_entries_at_once() -> None:
    log = make_log(1, 1, 1, 1)
    log.commit_to(4)
    log.trim(2)
    assert not log.is_applying_behind

    log.resize_window(30)

    assert log.entries(2, 100) is None
    assert log.entries(3, 100) is not None


def test_node_is_flagged_as_behind_when_too_many_entries_are_not_yet_applied() -> None:
    log = make_log(1, 1, 1, 1, window_bytes_max=30)
    log.commit_to(4)
    before = log.is_applying_behind

    log.trim(4)

    assert (before, log.is_applying_behind) == (True, False)
