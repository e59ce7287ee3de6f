"""The pytest plugin of the scenarios. All share a control plane; each has its own namespaces."""

from __future__ import annotations

import fcntl
import itertools
import os
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest

from tests.project.kubernetes import images
from tests.project.kubernetes.control_plane import ControlPlane, say
from tests.project.kubernetes.docker import Docker
from tests.project.kubernetes.kubelet import Kubelet
from tests.project.kubernetes.network import IPV4, Network
from tests.project.kubernetes.object_store import ObjectStore
from tests.project.kubernetes.users import Application, Namespace, Release
from tests.support.program import ROOT

RELEASES = {"0.8.0": "b0c9e748", "0.9.0": "87558be4"}
RCLONE = "rclone/rclone:1.73.3"  # as deploy/s3-backups.yaml names it
NUMBERS = itertools.count(1)


def pytest_configure(config):
    """A crash of the stand-ins must fail the run."""
    config.addinivalue_line("filterwarnings", "error::pytest.PytestUnhandledThreadExceptionWarning")


def pytest_runtest_logreport(report):
    """Show a failure at once: a whole run is long."""
    if report.failed:
        say(report.longreprtext)


@contextmanager
def podman_lock():
    with Path(os.environ["KV_TEST_CACHE"], "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


@pytest.fixture(scope="session")
def image():
    """The image of the working tree."""
    assert os.getpid() == 1, "run `make kubernetes`"
    say("Building the image.")
    with podman_lock():
        images.prepare_podman(Path(os.environ["KV_TEST_CACHE"]))
        return images.build(images.working_tree())


@pytest.fixture
def docker(image, tmp_path):
    with closing(Docker(tmp_path, image)) as engine:
        yield engine


@pytest.fixture(scope="session")
def registry(image):
    """The images by name. "kv-store:next" is another name for the working tree's."""
    built = {"kv-store": image, "kv-store:next": image}
    with podman_lock():
        for version, commit in RELEASES.items():
            source = images.run("git", "-C", ROOT, "archive", commit)
            built[f"kv-store:{version}"] = images.build(source)
        built[RCLONE] = images.build(images.with_program("rclone"))
    return built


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
    namespace.kubelet.end_faults()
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
def s3(store):
    server = ObjectStore(store.plane.work / f"s3.{store.name}", IPV4.gateway)
    server.start()
    yield server
    server.stop()


@pytest.fixture
def application(shop, release):
    """It writes to a release without values, and must have seen no error at the end."""
    release.install()
    application = Application(shop, release)
    yield application
    application.finish()
