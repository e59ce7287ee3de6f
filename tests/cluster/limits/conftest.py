from collections.abc import Iterator

import pytest

from tests.cluster.limits.servers import Store, running_store


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    """Yield a single node that the tests of a module share."""
    with running_store(tmp_path_factory.mktemp("store")) as store:
        yield store
