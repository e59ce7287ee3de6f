"""Sampling a test matrix keeps all its cases, and the subset for CI covers all values."""

from itertools import combinations, product

import pytest

from tests.support.sampling import SEED_VARIABLE, all_pairs, each_value

FULL = [*product("abcd", "abc", range(3), range(2))]
WITH_HOLES = [cell for cell in FULL if cell[0] != cell[1]]


@pytest.mark.parametrize("cells", [FULL, WITH_HOLES], ids=["full", "with holes"])
@pytest.mark.parametrize(("thin", "size", "count_max"), [(each_value, 1, 4), (all_pairs, 2, 16)])
def test_reduced_test_matrix_still_covers_every_parameter_value(
    cells, thin, size, count_max
) -> None:
    parameters = thin(cells)
    in_ci = [each.values[0] for each in parameters if not each.marks]

    assert [each.values[0] for each in parameters] == cells
    assert len(in_ci) <= count_max
    for axes in combinations(range(4), size):
        kept, wanted = ({tuple(c[axis] for axis in axes) for c in of} for of in (in_ci, cells))
        assert kept == wanted


def test_pairwise_selection_of_test_cases_does_not_depend_on_the_seed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    before = all_pairs(FULL)
    monkeypatch.setenv(SEED_VARIABLE, "7")

    assert all_pairs(FULL) == before
