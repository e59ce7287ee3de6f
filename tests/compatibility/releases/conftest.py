"""The terminal in which examples of the manual run."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.compatibility.releases.terminal import Terminal


@pytest.fixture
def terminal(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Terminal]:
    opened = Terminal(tmp_path_factory.mktemp("t"))  # short, for the path of a socket file
    yield opened
    opened.close()
