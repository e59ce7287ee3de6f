"""Clients that race get the replies of one Redis, wherever their entries are held back."""

import pytest

from tests.simulated.whole_system.command import run_simulator

pytestmark = pytest.mark.proof


# Both seeds have three nodes with data, so that each kind of hold has an effect.
@pytest.mark.parametrize("seed", [5, 7])
def test_replies_to_racing_clients_fit_a_serial_order(seed: int) -> None:
    done = run_simulator(f"--seed {seed} --races 200")

    assert done.returncode == 0, done.stdout
