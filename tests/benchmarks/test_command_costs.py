"""``benchmarks/command_costs.py``: what its requests read, and what its tables say."""

from __future__ import annotations

import pytest

from benchmarks.blocks import new_store
from benchmarks.command_costs import LOADS, fill_commands
from benchmarks.harness.command_tables import WIDE, command_capacity, command_costs
from kvstore.errors import KVError
from kvstore.protocol.resp import encode_reply
from tests.support.states import NOW, read_made, write

FIGURES = {
    "before": "0.9.0",
    "rows": {
        "GET": {"redis": 2, "kv": 10, "before": 5},
        "wide: A": {"redis": 10, "kv": 20, "before": 20},
        "wide: B": {"redis": 10, "kv": 80, "before": 320, "usec_per_call": 4.5}
        | {"redis_unpipelined": 15, "kv_unpipelined": 1200},
    },
}


def test_mean_is_geometric_and_only_of_the_wide_rows() -> None:
    _, rows = command_costs(FIGURES)

    assert rows[0] == ["GET", "2.0", "10", "5", "0.5"]
    assert rows[-1] == ["wide: geometric mean", "", "", "4", "2.0"]


def test_capacity_has_the_commands_that_were_also_sent_without_pipelines() -> None:
    assert command_capacity(FIGURES)[1] == [["B", "4.5", "15", "1,200", "80"]]


@pytest.mark.slow
def test_each_wide_request_finds_many_elements() -> None:
    store = new_store()
    for argv in fill_commands():
        if argv[0] != "EVAL":
            assert not isinstance(write(store, *map(str.encode, argv)), KVError)

    for load in LOADS:
        if load.title.startswith(WIDE):
            reply = read_made(store, [*map(str.encode, load.argv)], NOW)
            assert encode_reply(reply).count(b"$") >= 40, load.title
            assert b"$-1" not in encode_reply(reply), load.title
