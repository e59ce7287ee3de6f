"""A download happens once, and one that can't be made says what is missing."""

import pytest

from tests.compatibility.suites import downloads
from tests.compatibility.suites.downloads import Download, SetupError


@pytest.fixture(autouse=True)
def empty_cache(tmp_path, monkeypatch):
    monkeypatch.setattr(downloads, "CACHE", tmp_path)


def test_download_is_repeated_only_after_a_failure_or_a_change_of_its_pin():
    installed = []

    def install(directory, pins):
        (directory / "env").mkdir()
        installed.append(pins[0])
        if len(installed) == 1:
            raise SetupError("the registry is down")

    with pytest.raises(SetupError):
        Download("a", ("1",), install).fetch()
    for pin in "1122":
        Download("a", (pin,), install).fetch()

    assert installed == ["1", "1", "2"]


@pytest.mark.parametrize(
    ("download", "program"),
    [
        (downloads.REDIS, "micromamba"),
        (downloads.BOTTLENECK, "npm"),
        (downloads.REDIS_TESTS, "apt-get"),
    ],
)
def test_missing_package_manager_is_named(download, program, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))

    with pytest.raises(SetupError, match=f"`{program}` is not in PATH"):
        download.fetch()
