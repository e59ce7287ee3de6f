"""The pytest plugin of ``scenarios.py``. All share a control plane; each has its own namespaces."""

from __future__ import annotations

import fcntl
import itertools
import os
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.kubernetes import images
from tests.kubernetes.control_plane import ControlPlane, say
from tests.kubernetes.kubelet import Kubelet
from tests.kubernetes.network import IPV4, Network
from tests.kubernetes.users import Application, Namespace, Release
from tests.support.program import ROOT

RELEASE_0_8_0 = "b0c9e748"
NUMBERS = itertools.count(1)


def pytest_runtest_logreport(report):
    """Show a failure at once: a whole run is long."""
    if report.failed:
        say(report.longreprtext)


@pytest.fixture(scope="session")
def registry():
    """The images by name. "kv-store:next" is another name for the working tree's."""
    assert os.getpid() == 1, "run `make kubernetes`"
    say("Building the images.")
    cache = Path(os.environ["KV_TEST_CACHE"])
    with (cache / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        images.prepare_podman(cache)
        current = images.build(images.working_tree())
        old = images.build(images.run("git", "-C", ROOT, "archive", RELEASE_0_8_0))
    return {"kv-store": current, "kv-store:next": current, "kv-store:0.8.0": old}


@pytest.fixture(scope="session")
def cluster(request, registry):
    say("Starting the control plane.")
    family = getattr(request, "param", IPV4)
    work = Path(os.environ["KV_TEST_WORK"], family.nftables)
    work.mkdir()
    with ExitStack() as stack:
        network, plane = Network(family), ControlPlane(work, family)
        stack.callback(plane.stop)
        plane.start()
        kubelet = Kubelet(plane, network, registry)
        kubelet.start()
        stack.callback(kubelet.stop)
        yield plane, kubelet


@pytest.fixture
def store(cluster):
    """The namespace of the database."""
    namespace = Namespace(*cluster, f"store{next(NUMBERS)}")
    yield namespace
    namespace.kubelet.held.clear()
    namespace.delete()


@pytest.fixture
def shop(cluster, store):
    """The namespace of the application."""
    namespace = Namespace(*cluster, store.name.replace("store", "shop"))
    yield namespace
    namespace.delete()


@pytest.fixture
def release(store):
    return Release(store)


@pytest.fixture
def application(shop, release):
    """It writes to a release without values, and must have seen no error at the end."""
    release.install()
    application = Application(shop, release)
    yield application
    application.finish()
