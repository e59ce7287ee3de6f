"""A call of ``kvstore.redis`` can be interrupted anywhere. ``interruptions.py`` has the checks."""

import subprocess
import sys
from contextlib import closing
from importlib.util import find_spec

import pytest

from kvstore.testing import Cluster
from tests.kvstore.redis_client import interruptions
from tests.kvstore.redis_client.interruptions import CALLS, Sweep, TimeLimitError
from tests.support.program import ROOT

pytestmark = [pytest.mark.cluster, pytest.mark.filterwarnings("ignore:coroutine .* never awaited")]

KINDS = [TimeoutError, KeyboardInterrupt, TimeLimitError]


@pytest.fixture(scope="module")
def port():
    with Cluster(1) as cluster:
        yield cluster.nodes[0].port


@pytest.fixture(params=CALLS)
def make_sweep(request, port, make_proxy):
    return lambda **options: closing(Sweep(port, make_proxy(port), request.param, **options))


@pytest.mark.parametrize("is_asyncio", [False, True], ids=["sync", "asyncio"])
def test_client_survives_being_interrupted_by_a_signal_during_a_request(make_sweep, is_asyncio):
    with make_sweep(is_asyncio=is_asyncio) as sweep:
        assert sweep.at_lines(KINDS, samples=30) >= 30


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("is_asyncio", [False, True], ids=["sync", "asyncio"])
def test_client_survives_a_signal_at_any_point_in_a_request(make_sweep, is_asyncio, kind):
    with make_sweep(is_asyncio=is_asyncio) as sweep:
        assert sweep.at_lines([kind]) > 100


@pytest.mark.parametrize("call", ["write", "pop"])
def test_single_connection_client_survives_a_signal_during_a_call(port, make_proxy, call):
    sweep = Sweep(port, make_proxy(port), call, is_asyncio=False, single_connection_client=True)

    with closing(sweep):
        assert sweep.at_lines(KINDS, samples=30) >= 30


def test_asyncio_client_survives_cancellation_at_every_await(make_sweep):
    with make_sweep(is_asyncio=True) as sweep:
        assert sweep.at_awaits() > 0


@pytest.mark.skipif(find_spec("gevent") is None, reason="gevent is not installed")
def test_client_survives_if_a_greenlet_is_killed_in_the_middle_of_a_request(port):
    subprocess.run([sys.executable, "-m", interruptions.__name__, str(port)], cwd=ROOT, check=True)
