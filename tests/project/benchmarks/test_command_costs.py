"""Tests of the workloads and the result tables of ``benchmarks/command_costs.py``."""

import pytest

from benchmarks.blocks import new_store
from benchmarks.command_costs import LOADS, fill_commands
from benchmarks.harness.command_tables import WIDE, command_capacity, command_costs
from kvstore.errors import KVError
from kvstore.protocol.resp import encode_reply
from tests.support.states import NOW, read_made, write

FIGURES = {
    "rows": {
        "GET": {"redis": 2, "kv": 10, "before": 5},
        "wide: A": {"redis": 10, "kv": 20, "before": 20},
        "wide: B": {"redis": 10, "kv": 80, "before": 320, "usec_per_call": 4.5}
        | {"redis_unpipelined": 15, "kv_unpipelined": 1200},
    },
}


def test_benchmark_table_has_no_column_for_an_unmeasured_old_version() -> None:
    assert command_costs(FIGURES)[1][0] == ["GET", "2.0", "10", "5", "0.5"]

    heads, rows = command_costs({"rows": {"GET": {"redis": 2, "kv": 10}}})

    assert (len(heads), rows) == (4, [["GET", "2.0", "10", "5"]])


def test_benchmark_table_omits_commands_that_were_only_measured_pipelined() -> None:
    assert command_capacity(FIGURES)[1] == [["B", "4.5", "15", "1,200", "80"]]


@pytest.mark.slow
def test_benchmarks_of_long_replies_really_return_at_least_40_elements() -> None:
    store = new_store()
    for argv in fill_commands():
        if argv[0] != "EVAL":
            assert not isinstance(write(store, *map(str.encode, argv)), KVError)

    for load in LOADS:
        if load.title.startswith(WIDE):
            reply = read_made(store, [*map(str.encode, load.argv)], NOW)
            assert encode_reply(reply).count(b"$") >= 40, load.title
            assert b"$-1" not in encode_reply(reply), load.title
