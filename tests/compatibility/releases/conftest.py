from collections.abc import Iterator

import pytest

from tests.compatibility.releases.terminal import Terminal


@pytest.fixture
def terminal(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Terminal]:
    opened = Terminal(tmp_path_factory.mktemp("t"))  # Keep the path short enough for a Unix socket.
    yield opened
    opened.close()
