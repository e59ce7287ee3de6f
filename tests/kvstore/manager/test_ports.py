"""Free ports are handed out once, even before anything listens on them."""

import sys

import pytest

from kvstore.manager import ports
from kvstore.manager.ports import find_free_ports, is_port_free
from kvstore.text.progress_reports import ManagerError
from tests.support.program import ROOT, run_program


@pytest.mark.parametrize("count", [3, 25])
def test_find_free_ports_never_returns_a_port_twice(monkeypatch, count: int) -> None:
    found = find_free_ports(count)
    monkeypatch.setattr(ports, "_BLOCKS", range(found[0], found[-1] + 1, 10))

    with pytest.raises(ManagerError, match="no 1 free ports"):
        find_free_ports(1)
    assert all(is_port_free("127.0.0.1", port) for port in found)


def test_allocated_port_cannot_be_allocated_again_by_another_process() -> None:
    [port] = find_free_ports(1)
    program = f"from kvstore.manager import ports; print(ports._reserve_block({port}))"

    assert run_program((sys.executable, "-c", program), ROOT, {}).strip() == "False"
