"""The order in which blocked clients are served, which is the same as in Redis."""

import pytest

from kvstore.errors import KVError
from kvstore.node.feeds.blocking.wait_queues import PipelineSplitter, WaitQueues, clients_to_serve
from kvstore.store.commands.blocking_conditions import wait_targets
from kvstore.store.state.store import KeyValueStore
from kvstore.version import PROGRAM
from tests.support.in_process.prompt_node import agree_on
from tests.support.states import write

Line = str


def new_store() -> KeyValueStore:
    store = KeyValueStore()
    agree_on(store, PROGRAM.level)
    return store


def serving_order(*lines: Line, woken: str, writes: tuple[Line, ...]) -> list[Line]:
    """Block a client on each line, apply ``writes``, and return who is served, in order."""
    store = new_store()
    queues = WaitQueues[int]({})
    for number, line in enumerate(lines):
        queues.enqueue(number, wait_targets(store.databases[0], line.encode().split()))
    for line in writes:
        write(store, *line.encode().split())
    keys = [(0, key) for key in woken.encode().split()]
    found = clients_to_serve({0: queues}, store.databases, keys)
    return [
        f"{lines[number]}: {request if isinstance(request, KVError) else b' '.join(request).decode()}"
        for number, request in found.items()
    ]


def requests(*lines: Line, woken: str, writes: tuple[Line, ...]) -> list[Line]:
    return [line.partition(": ")[2] for line in serving_order(*lines, woken=woken, writes=writes)]


@pytest.mark.parametrize(
    ("lines", "wanted"),
    [
        (("BLMOVE b c LEFT LEFT 0", "BLMOVE a b LEFT LEFT 0"), (1, 0)),
        (("BRPOPLPUSH a b 0", "BRPOPLPUSH b a 0"), (0, 1)),
        (("BRPOPLPUSH a a 0", "BLPOP a 0"), (0, 1)),
        (
            ("BLPOP d 0", "BLMOVE c d LEFT LEFT 0", "BRPOPLPUSH b c 0", "BRPOPLPUSH a b 0"),
            (3, 2, 1, 0),
        ),
        (("BLMOVE a b LEFT LEFT 0", "BZPOPMIN b 0", "BLMPOP 0 1 b LEFT", "BLPOP b 0"), (0, 2)),
    ],
    ids=["chain", "circle", "itself", "long-chain", "first-in-the-queue"],
)
def test_one_push_unblocks_a_whole_chain_of_blmove_clients(
    lines: tuple[Line, ...], wanted: tuple[int, ...]
) -> None:
    assert requests(*lines, woken="a", writes=("RPUSH a x",)) == [lines[each] for each in wanted]


def test_blpop_takes_a_directly_pushed_element_before_one_moved_by_blmove() -> None:
    lines = ("BLPOP c b 0", "BLMOVE a c LEFT LEFT 0")

    asked = requests(*lines, woken="a b", writes=("RPUSH a x", "RPUSH b y"))

    assert asked == ["BLMOVE a c LEFT LEFT 0", "BLPOP b 0"]


def test_blmove_within_one_list_does_not_change_the_order_of_blocked_clients() -> None:
    lines = ("BLPOP b 0", "BLMOVE a a LEFT LEFT 0", "BLMOVE a b LEFT LEFT 0")

    asked = requests(*lines, woken="a b", writes=("RPUSH a x", "RPUSH b y"))

    assert asked == [lines[1], lines[2], lines[0]]


def test_element_goes_to_the_next_waiter_if_the_first_is_served_from_another_key() -> None:
    lines = ("BLPOP a b 0", "BLPOP b 0")

    asked = requests(*lines, woken="a b", writes=("RPUSH a x", "RPUSH b y"))

    assert asked == ["BLPOP a 0", "BLPOP b 0"]


def test_blmove_to_a_key_of_the_wrong_type_wakes_no_waiter_of_that_key() -> None:
    """The BLMOVE fails with WRONGTYPE, so no element reaches ``b``."""
    lines = ("BLMOVE a b LEFT LEFT 0", "BLPOP b 0")

    assert requests(*lines, woken="a", writes=("RPUSH a x", "SET b y")) == [lines[0]]


def test_element_with_a_pop_in_flight_is_not_assigned_to_a_second_waiter() -> None:
    store, queues = new_store(), WaitQueues[int]({})
    for number in range(3):
        queues.enqueue(number, wait_targets(store.databases[0], [b"BLPOP", b"a", b"0"]))
    write(store, b"RPUSH", b"a", b"x")
    first = clients_to_serve({0: queues}, store.databases, [(0, b"a")])
    write(store, b"RPUSH", b"a", b"y")

    second = clients_to_serve({0: queues}, store.databases, [(0, b"a")])

    assert ([*first], [*second]) == ([0], [1])


@pytest.mark.parametrize(
    ("line", "is_cut"),
    [
        ("RPUSH a y", False),
        ("LPUSH a y", True),
        ("LPOP a", True),
        ("SET k v", False),
        ("RPUSH b y", True),
        ("FLUSHALL", True),
    ],
)
def test_pipelined_command_cannot_overtake_a_blocked_client(line: Line, is_cut: bool) -> None:
    queues = WaitQueues[int]({})
    queues.enqueue(0, wait_targets(new_store().databases[0], b"BLMOVE a b LEFT LEFT 0".split()))
    pipeline = PipelineSplitter(queues)

    assert not pipeline.must_split_before(b"RPUSH a x".split())

    assert pipeline.must_split_before(line.encode().split()) == is_cut


@pytest.mark.parametrize(("line", "is_cut"), [("EVAL code 1 k", False), ("EVAL code 0", True)])
def test_blocked_clients_are_checked_after_a_script_that_declares_no_keys(
    line: Line, is_cut: bool
) -> None:
    """Such a script may write to any key."""
    queues = WaitQueues[int]({})
    queues.enqueue(0, wait_targets(new_store().databases[0], b"BLPOP a 0".split()))
    pipeline = PipelineSplitter(queues)

    assert not pipeline.must_split_before(line.encode().split())

    assert pipeline.must_split_before(b"LLEN a".split()) == is_cut
