"""Tests of the snapshot send window: it saturates a high-latency link, and does not flood a slow
one.
"""

from collections import deque
from random import Random
from statistics import median
from typing import NamedTuple

import pytest

from raft.driver.send_window import CHUNKS_MAX, SendWindow
from raft.driver.snapshots import CHUNK_BYTES

CHUNKS = 1000


class Transfer(NamedTuple):
    bytes_per_s: float
    longest_queue_s: float  # the longest time that a chunk was queued
    median_wait_s: float  # the queueing delay of an append sent right after a chunk
    chunk_sizes: list[int]


def transfer(round_trip_s, bytes_per_s, delay_s=lambda: 0.0):
    """Simulate sending a snapshot over a link with this round-trip time and bandwidth."""
    window, replies, waits, sizes = SendWindow(CHUNK_BYTES), deque(), [], []
    now_s = link_free_s = longest_queue_s = 0.0
    while window.acknowledged_bytes < CHUNKS * CHUNK_BYTES:
        while window.is_open:
            sizes.append(window.chunk_bytes)
            window.on_sent(sizes[-1], now_s)
            longest_queue_s = max(longest_queue_s, link_free_s - now_s)
            link_free_s = max(link_free_s, now_s) + sizes[-1] / bytes_per_s
            waits.append(link_free_s - now_s)
            replies.append((link_free_s + round_trip_s + delay_s(), window.next_offset))
        reply_s, received_bytes = replies.popleft()
        now_s = max(now_s, reply_s)
        window.on_acknowledged(received_bytes, now_s)
    return Transfer(CHUNKS * CHUNK_BYTES / now_s, longest_queue_s, median(waits), sizes)


@pytest.mark.parametrize("round_trip_s", [0.0002, 0.005, 0.03])
@pytest.mark.parametrize("megabits", [2, 100, 1000])
def test_send_window_saturates_the_link_without_building_a_long_queue(round_trip_s, megabits):
    bytes_per_s = megabits * 1e6 / 8

    rate, longest_queue_s, *_ = transfer(round_trip_s, bytes_per_s)

    assert rate > 0.85 * bytes_per_s
    assert longest_queue_s < round_trip_s / 4 + 2 * CHUNK_BYTES / bytes_per_s


def test_send_window_does_not_mistake_jitter_for_congestion():
    chance = Random(1)

    rate, *_ = transfer(0.03, 125e6, lambda: chance.expovariate(1 / 0.005))

    assert rate > 0.5 * 125e6


@pytest.mark.parametrize("round_trip_s", [0.0002, 0.03])
@pytest.mark.parametrize("megabits", [2, 10, 30])
def test_append_on_a_slow_link_waits_for_less_than_one_whole_chunk(round_trip_s, megabits):
    bytes_per_s = megabits * 1e6 / 8

    done = transfer(round_trip_s, bytes_per_s)

    assert done.median_wait_s < CHUNK_BYTES / bytes_per_s
    assert done.bytes_per_s > 0.99 * bytes_per_s


@pytest.mark.parametrize(
    ("round_trip_s", "megabits"), [(0.0002, 100), (0.0002, 1000), (0.15, 1000), (0.3, 10)]
)
def test_fast_or_long_link_gets_only_whole_chunks(round_trip_s, megabits):
    assert {*transfer(round_trip_s, megabits * 1e6 / 8).chunk_sizes} == {CHUNK_BYTES}


@pytest.mark.parametrize("round_trip_s", [0.0002, 0.3])
def test_link_that_only_seemed_slow_at_first_gets_whole_chunks_again(round_trip_s):
    stalls_s = iter([0.2, 0.6, 0.6])

    done = transfer(round_trip_s, 125e6, lambda: next(stalls_s, 0))

    assert min(done.chunk_sizes) < CHUNK_BYTES == min(done.chunk_sizes[60:])


def send_all(window, now_s):
    count = 0
    while window.is_open:
        window.on_sent(1, now_s)
        count += 1
    return count


def test_number_of_snapshot_chunks_in_flight_grows_up_to_a_limit():
    """The window starts at one chunk, as a follower rejects a transfer if it misses the first."""
    window, counts = SendWindow(1), []
    for now_s in range(20):
        counts.append(send_all(window, now_s))
        window.on_acknowledged(window.next_offset, now_s + 1)

    assert counts == [min(count, CHUNKS_MAX) for count in range(1, 21)]


def test_resent_data_is_not_used_to_measure_the_round_trip_time():
    window = SendWindow(1)
    send_all(window, 0)
    window.rewind()
    assert (send_all(window, 3), window.next_offset) == (1, 1)
    window.on_acknowledged(1, 3.001)

    send_all(window, 4)
    window.on_acknowledged(2, 5)

    assert send_all(window, 5) == 2
