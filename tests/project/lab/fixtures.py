"""The pytest plugin of the scenarios.

A deployment takes minutes, so the scenarios of a file share one where they can. Each of them leaves
it healthy. After a failure, the next scenario gets a new one.
"""

import os
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.project.lab.guests import Lab
from tests.project.lab.site import read_site, say

pytest_plugins = ["tests.project.lab.releases"]
WORK = Path(os.environ["KV_LAB_WORK"])


class Shared:
    """Keeps one deployment at a time."""

    def __init__(self):
        self._stack, self._maker, self._deployment = ExitStack(), None, None
        self._failed_makers = set()

    def get(self, maker, *arguments):
        """Return the deployment of the context manager ``maker``, reusing it if it is running."""
        if maker in self._failed_makers:
            pytest.fail(f"{maker.__name__}() has already failed, as shown above", pytrace=False)
        if maker is not self._maker:
            self.discard()
            self._failed_makers.add(maker)
            self._deployment = self._stack.enter_context(maker(*arguments))
            self._failed_makers.remove(maker)
            self._maker = maker
        return self._deployment

    def discard(self):
        self._maker = None
        self._stack.close()


def pytest_runtest_logreport(report):
    """Show a failure at once, because a whole run is long."""
    if report.failed:
        say(report.longreprtext)


@pytest.fixture(scope="session")
def lab():
    """The lab, or None if ``--site`` names other machines."""
    (WORK / "scratch").mkdir()
    if not os.environ["KV_LAB_CACHE"]:
        return None
    lab = Lab(Path(os.environ["KV_LAB_CACHE"]), WORK)
    lab.start()
    return lab


@pytest.fixture(scope="session")
def site(lab):
    return lab.site if lab else read_site(Path(os.environ["KV_LAB_SITE"]))


@pytest.fixture(scope="module")
def shared_by_module(site):
    yield (shared := Shared())
    shared.discard()


@pytest.fixture
def shared(shared_by_module, request):
    failures = request.session.testsfailed
    yield shared_by_module
    if request.session.testsfailed > failures:
        shared_by_module.discard()


@pytest.fixture(scope="session")
def s3(site):
    if not site.s3:
        pytest.skip("the site has no s3")


@pytest.fixture(scope="session")
def machines_site(site, s3):
    if not site.names_machines("admin", "app", "kv1", "kv2", "kv3"):
        pytest.skip("the site's ssh_config does not name admin, app and kv1 to kv3")
    return site


@pytest.fixture(scope="session")
def docker_site(lab, site):
    if not site.names_machines("docker"):
        pytest.skip("the site's ssh_config does not name the machine docker")
    if lab:
        lab.push_images(with_ours=False)
    return site


@pytest.fixture(scope="session")
def kubernetes_site(lab, site):
    if not site.kubeconfig:
        pytest.skip("the site has no kubeconfig")
    if lab:
        lab.start_kubernetes()
    return site
