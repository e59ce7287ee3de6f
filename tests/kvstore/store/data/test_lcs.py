"""The LCS command's bit-parallel algorithm, compared with the textbook algorithm."""

from itertools import pairwise

import pytest
import redis
from hypothesis import given
from hypothesis import strategies as st

from kvstore.node.connections.listener import TCPServer
from kvstore.store.data.basic_types.lcs import CELLS_MAX, backtrack_matches, lcs_rows
from tests.support.in_process.prompt_node import client_of

TEXTS = st.text("abc", max_size=12).map(str.encode)


def lengths(one: bytes, another: bytes) -> list[list[int]]:
    """Return the table of LCS lengths for every pair of prefixes of the two strings."""
    table = [[0] * (len(another) + 1)]
    for i, byte in enumerate(one):
        row = [0]
        for j, other in enumerate(another):
            row.append(table[i][j] + 1 if byte == other else max(row[j], table[i][j + 1]))
        table.append(row)
    return table


@pytest.mark.slow
@given(TEXTS, TEXTS)
def test_bit_parallel_lcs_matches_the_dynamic_programming_table(one: bytes, another: bytes) -> None:
    table = lengths(one, another)
    rows = lcs_rows(one, another)

    for row, bits in zip(table, rows, strict=True):
        assert [bits >> j & 1 for j in range(len(another))] == [
            after - before for before, after in pairwise(row)
        ]
    matches = list(backtrack_matches(one, another, rows))[::-1]
    assert len(matches) == table[-1][-1]
    assert all(one[i] == another[j] for i, j in matches)
    assert matches == sorted(matches)


def test_lcs_rejects_strings_that_are_too_long(server: TCPServer) -> None:
    """The algorithm's memory grows with the product of the two lengths."""
    with client_of(server) as client:
        length = int(CELLS_MAX**0.5)
        client.mset({"a": "a" * length, "b": "a" * (length + 1), "c": "a" * (length + 2)})

        assert client.lcs("a", "a", len=True) == length
        with pytest.raises(redis.ResponseError, match="at most"):
            client.lcs("b", "c")
