"""Client ids are unique in the cluster, and increase with time."""

from itertools import pairwise

import pytest

from kvstore.node.connections.listener import TCPServer
from kvstore.node.peers.client_ids import FALLBACK_START_RANGE, ClientIdGenerator
from kvstore.store.state.internal_entries import due_node_numbers_entry
from kvstore.store.state.node_numbers import (
    NODE_NUMBERS_MAX,
    assign_node_numbers,
    decode_node_numbers,
)
from kvstore.store.state.system_keys import NODE_NUMBERS
from raft.apply.cluster_clock import ClusterClock
from raft.core.membership import Member, Membership
from tests.support.in_process.prompt_node import PromptNode, client_of
from tests.support.states import write

NOW_MS = 1_800_000_000_000
JAVASCRIPT_MAX = 2**53 - 1
YEAR_2109_MS = 4_386_528_000_000


class Machine:
    """A machine with fake clocks. ``start`` simulates starting a node on it."""

    def __init__(self, now_ms: int = NOW_MS) -> None:
        self.wall_ms = self.steady_ms = now_ms

    def start(
        self, node_number: int | None, last_stamp_ms: int = 0, *, is_sure: bool = True
    ) -> ClientIdGenerator:
        clock = ClusterClock(
            "m", last_stamp_ms, 0, steady=lambda: self.steady_ms, wall=lambda: self.wall_ms
        )
        if is_sure:
            clock.become_authoritative(())
        return ClientIdGenerator(clock, lambda: node_number)


def is_growing(found: list[int]) -> bool:
    return all(before < after for before, after in pairwise(found))


# ---- Ids -----------------------------------------------------------------------------------------


def test_client_ids_increase_when_thousands_connect_at_once() -> None:
    ids = Machine().start(7)

    found = [ids.next() for _ in range(5000)]

    assert is_growing(found)
    assert {each % NODE_NUMBERS_MAX for each in found} == {7}


def test_node_distinguishes_its_own_client_ids_from_those_of_other_nodes() -> None:
    mine, others, nobody = Machine().start(7), Machine().start(8), Machine().start(None)

    assert mine.is_own(mine.next())
    assert not any(mine.is_own(each) for each in (others.next(), nobody.next(), 7))
    assert not nobody.is_own(nobody.next())


def test_client_ids_increase_when_the_clock_is_set_back() -> None:
    machine = Machine()
    ids = machine.start(0)
    found = [ids.next()]
    machine.wall_ms -= 3_600_000
    found.append(ids.next())
    machine.steady_ms += 1

    assert is_growing([*found, ids.next()])


def test_client_ids_increase_across_a_restart_with_the_clock_set_back() -> None:
    """The timestamp of the last log entry shows the node that its clock is behind."""
    machine = Machine()
    before = machine.start(3).next()
    machine.wall_ms -= 3_600_000
    machine.steady_ms = 0

    assert before < machine.start(3, last_stamp_ms=NOW_MS + 1).next()


def test_client_ids_issued_at_the_same_time_differ_between_nodes() -> None:
    machine = Machine()
    nodes = [machine.start(node_number) for node_number in range(NODE_NUMBERS_MAX)]

    found = [node.next() for node in nodes for _ in range(10)]

    assert len({*found}) == len(found)


def test_client_ids_fit_into_javascript_numbers_until_2109() -> None:
    assert Machine(YEAR_2109_MS).start(NODE_NUMBERS_MAX - 1).next() <= JAVASCRIPT_MAX


def test_client_ids_are_unique_even_on_nodes_that_have_just_joined() -> None:
    """New members, and nodes that are unsure of the time, count up from a random number."""
    machine = Machine()
    nodes = [machine.start(None), machine.start(None), machine.start(5, is_sure=False)]

    found = [node.next() for node in nodes for _ in range(100)]

    assert len({*found}) == len(found)
    assert min(found) >= FALLBACK_START_RANGE.start
    assert max(found) < machine.start(0).next()


# ---- Node numbers --------------------------------------------------------------------------------


def test_member_keeps_its_range_of_client_ids_when_others_leave_and_join() -> None:
    first = assign_node_numbers({}, {"a", "b", "c"})

    second = assign_node_numbers(first, {"b", "c", "d"})

    assert first == {"a": 0, "b": 1, "c": 2}
    assert second == {**first, "d": 3}


def test_new_member_reuses_a_former_members_client_id_range_as_a_last_resort() -> None:
    names = [f"{number:03}" for number in range(NODE_NUMBERS_MAX)]
    numbers = assign_node_numbers({}, {*names})

    numbers = assign_node_numbers(numbers, {*names, "new"} - {names[9], names[7]})
    numbers = assign_node_numbers(numbers, {*names[10:], "new", "newer", "newest"})

    assert (numbers["new"], numbers["newer"], numbers["newest"]) == (7, 9, 0)
    assert sorted(numbers.values()) == [*range(NODE_NUMBERS_MAX)]


def test_extra_members_get_no_range_of_client_ids_once_all_ranges_are_taken() -> None:
    members = {f"{number:03}" for number in range(NODE_NUMBERS_MAX + 2)}

    numbers = assign_node_numbers({}, members)

    assert len(numbers) == NODE_NUMBERS_MAX
    assert assign_node_numbers(numbers, members) == numbers


# ---- In a node -----------------------------------------------------------------------------------


@pytest.mark.usefixtures("server")
def test_client_id_range_is_assigned_once(
    node: PromptNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    membership = Membership((Member("m", "node1", "h", 1, 2, voter=True),))
    monkeypatch.setattr(PromptNode, "membership", membership)

    node.propose(due_node_numbers_entry(node, node.store))

    assert decode_node_numbers(node.store.system_value(NODE_NUMBERS)) == {"m": 0}
    assert not due_node_numbers_entry(node, node.store)


def test_client_id_encodes_the_number_of_the_node_that_issued_it(
    node: PromptNode, server: TCPServer
) -> None:
    with client_of(server) as early:
        early_id = early.client_id()
        write(node.store, b"SYSTEM", NODE_NUMBERS, b"0", b'{"m": 4}')
        with client_of(server) as late:
            late_id = late.client_id()
            assert late_id % NODE_NUMBERS_MAX == 4
            assert early_id < late_id
            assert late.client_info()["id"] == late_id
            assert [int(row["id"]) for row in late.client_list()] == [early_id, late_id]
