"""Estimating the time of a change from its revision."""

from random import Random

from kvstore.store.data.engine import lru_lfu_tracking
from kvstore.store.data.engine.lru_lfu_tracking import JUST_NOW, RevisionTimes

CRON_INTERVAL_MS = 100


def test_time_of_a_past_write_is_rounded_up_to_the_next_recorded_time() -> None:
    times = RevisionTimes()
    for revision, now_ms in ((10, 1000), (10, 2000), (20, 3000)):
        times.record(revision, now_ms)

    assert [times.time_of(revision) for revision in (1, 10, 11, 20, 21)] == [
        *(1000, 1000, 3000, 3000, JUST_NOW)
    ]


def test_estimated_age_of_a_write_is_accurate_to_two_percent() -> None:
    """The estimate may only err toward recent, or a key would look idle for longer than it was."""
    random, times, made_ms = Random(1), RevisionTimes(), dict[int, int]()
    now_ms = revision = 0
    for poll in range(30_000):
        now_ms += CRON_INTERVAL_MS if poll % 1000 else 10**7  # sometimes nothing changes for hours
        for _ in range(random.choice((0, 0, 1, 3))):
            revision += 1
            made_ms[revision] = now_ms - random.randrange(CRON_INTERVAL_MS)
        times.record(revision, now_ms)

    assert len(times.points()) <= lru_lfu_tracking._POINTS_MAX
    for revision, then_ms in made_ms.items():
        assert 0 <= times.time_of(revision) - then_ms <= CRON_INTERVAL_MS + (now_ms - then_ms) / 50


def test_restarted_node_learns_from_a_peer_when_keys_were_last_written() -> None:
    """If both nodes have a time for a revision, the earlier one wins: a node may apply it late."""
    old, new = RevisionTimes(), RevisionTimes()
    for revision in range(1, 10):
        old.record(revision, 1000 * revision)
    new.record(8, 50_000)
    new.record(11, 60_000)

    new.merge(old.points())

    assert [new.time_of(revision) for revision in (1, 8, 9, 10, 12)] == [
        *(1000, 8000, 9000, 60_000, JUST_NOW)
    ]
