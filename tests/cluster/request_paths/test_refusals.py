"""A condition that is added to ``kvstore/node/execution/admission.py`` holds on each request path."""

import pytest

from kvstore.errors import KVError
from tests.cluster.request_paths.nodes import Nodes, fresh
from tests.cluster.request_paths.paths import LIBRARY
from tests.support.processes.refusing_server import SCRIPT

pytestmark = [pytest.mark.cluster, pytest.mark.proof]

SAMPLE_EVERY = 1


@pytest.fixture(scope="module")
def nodes():
    with Nodes(server_script=SCRIPT) as nodes:
        nodes.ask("FUNCTION", "LOAD", LIBRARY)
        yield nodes


def test_new_condition_refuses_its_writes_and_no_others(nodes, request_path):
    key = fresh("frozen")

    assert isinstance(request_path.execute(*request_path.writing(key)), KVError)
    assert not nodes.exists(key)
    assert not isinstance(request_path.write(fresh()), KVError)


def test_script_with_a_refused_call_writes_nothing(nodes):
    script = "redis.call('SET', 'first', 1) redis.pcall('SET', 'frozen:1', 1)"

    with pytest.raises(KVError, match="frozen"):
        nodes.ask("EVAL", script, "0")

    assert not nodes.exists("first")
