"""Timestamps are unique, as applications use them for ids, and stay close to the clock."""

from itertools import pairwise

import pytest

from kvstore.node.connections.listener import TCPServer
from kvstore.store.data.engine.unique_timestamps import (
    CLOCK_STEP_BACK_US,
    UniqueTimestamps,
    node_timestamp_slot,
    timestamp_digit_for_term,
)
from tests.support.in_process.prompt_node import PromptNode, client_of

NOW_US = 1_700_000_000_000_000


def test_unique_timestamps_increase_while_the_clock_is_frozen() -> None:
    times = UniqueTimestamps()

    found = [times.next(NOW_US, 4) for _ in range(1000)]

    assert all(before < after for before, after in pairwise(found))
    assert found[-1] < NOW_US + 10_000


def test_timestamps_stay_unique_when_a_new_primarys_clock_is_behind() -> None:
    """The last digit tells the sources apart: primaries of three terms, and seven nodes."""
    digits = [
        *map(timestamp_digit_for_term, (7, 8, 9)),
        *(node_timestamp_slot(node, 7)[0] for node in range(7)),
    ]

    found = {
        UniqueTimestamps().next(NOW_US - delay_us, d) for d in digits for delay_us in (0, 10, 20)
    }

    assert len(found) == 3 * len(digits)


@pytest.mark.parametrize("members_count", [1, 7, 8, 15, 300])
def test_timestamps_are_unique_across_any_number_of_members(
    members_count: int,
) -> None:
    slots = [node_timestamp_slot(node, members_count) for node in range(members_count)]
    slots += [(timestamp_digit_for_term(term), 10) for term in range(3)]
    sources = [(UniqueTimestamps(), slot) for slot in slots]

    found = {times.next(NOW_US, *slot) for times, slot in sources for _ in range(50)}

    assert len(found) == 50 * len(sources)


def test_time_command_stays_compatible_with_version_0_6_in_a_seven_node_cluster() -> None:
    assert [node_timestamp_slot(node, 7) for node in range(7)] == [
        (digit, 10) for digit in range(3, 10)
    ]


def test_timestamps_stay_unique_even_if_the_clock_stands_still() -> None:
    times = UniqueTimestamps()

    found = [times.next(NOW_US, 3, CLOCK_STEP_BACK_US // 10) for _ in range(30)]

    assert all(before < after for before, after in pairwise(found))


@pytest.mark.parametrize(
    ("set_back_us", "is_followed"), [(CLOCK_STEP_BACK_US // 2, False), (3600 * 10**6, True)]
)
def test_timestamps_go_backwards_only_if_the_clock_is_set_far_back(
    set_back_us: int, is_followed: bool
) -> None:
    """If timestamps waited an hour for the clock, a rate limiter would block for that hour."""
    times = UniqueTimestamps()
    first = times.next(NOW_US, 0)

    assert (times.next(NOW_US - set_back_us, 0) < first) is is_followed


def test_clients_get_the_time_agreed_by_the_cluster_rather_than_the_local_time(
    node: PromptNode, server: TCPServer
) -> None:
    """Keys expire by the cluster's time, and one machine's clock may be wrong."""
    node.cluster_clock.agreed_offset_ms += 3_600_000
    with client_of(server) as client:
        seconds, _ = client.time()
        found = client.pipeline().time().time().execute()

    assert seconds >= node.cluster_clock.now_ms() // 1000 + 3600 - 60
    assert found[0] < found[1]
