"""Large files are written and freed in steps, and never truncated under a reader."""

import errno
import os
import threading
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from queue import SimpleQueue

import pytest

from raft.storage import large_files
from raft.storage.large_files import close_in_steps, create_with_write_back, freed_in_steps

CONTENT = bytes(range(35))


@pytest.fixture
def path(tmp_path: Path) -> Path:
    (tmp_path / "file").write_bytes(CONTENT)
    return tmp_path / "file"


@pytest.fixture
def truncations(monkeypatch: pytest.MonkeyPatch) -> Callable[[], list[int]]:
    """Record truncations. Return a function that waits for them and returns the new sizes."""
    sizes: list[int] = []
    monkeypatch.setattr(large_files, "FREE_STEP_BYTES", 10)
    monkeypatch.setattr(large_files, "FREE_PAUSE_S", 0)
    monkeypatch.setattr(os, "ftruncate", lambda _, size: sizes.append(size))

    def wait() -> list[int]:
        large_files.await_freed()
        return sizes

    return wait


def test_large_write_is_flushed_to_disk_in_steps(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes = []
    monkeypatch.setattr(large_files, "WRITE_STEP_BYTES", 10)
    monkeypatch.setattr(large_files, "write_back", lambda fd, _: sizes.append(os.fstat(fd).st_size))

    with create_with_write_back(tmp_path / "new") as file:
        file.write(CONTENT)

    assert sizes == [10, 20, 30]
    assert (tmp_path / "new").read_bytes() == CONTENT


def test_space_of_a_large_deleted_file_is_freed_gradually(
    path: Path, truncations: Callable[[], list[int]]
) -> None:
    with freed_in_steps(path):
        path.unlink()

    assert truncations() == ([30, 20, 10, 0] if large_files.IS_LINUX else [])


def test_deleting_a_file_does_not_damage_another_hard_link_to_it(
    path: Path, truncations: Callable[[], list[int]]
) -> None:
    os.link(path, path.with_name("link"))
    with freed_in_steps(path):
        path.unlink()

    assert not truncations()


def test_deleting_an_open_file_does_not_disturb_its_reader(
    path: Path, truncations: Callable[[], list[int]]
) -> None:
    with path.open("rb") as reader:
        with freed_in_steps(path):
            path.unlink()
        assert not truncations()

        # a duplicate, like one that a child process inherits
        close_in_steps(os.dup(reader.fileno()))
        assert not truncations()


def test_deleted_file_keeps_its_contents_if_syncing_the_deletion_fails(
    path: Path, truncations: Callable[[], list[int]]
) -> None:
    with pytest.raises(OSError, match="sync failed"), freed_in_steps(path):
        path.unlink()
        raise OSError("sync failed")

    assert not truncations()


@pytest.mark.parametrize("error", [None, OSError(errno.EIO, "the disk fails")])
def test_large_file_is_flushed_in_the_background_while_it_is_being_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: OSError | None
) -> None:
    """The kernel reports a write error only once, so the background thread must pass it on."""
    sizes: SimpleQueue[int] = SimpleQueue()

    def write_back(fd: int, step_bytes: int) -> None:
        sizes.put(os.fstat(fd).st_size)
        if error:
            raise error

    monkeypatch.setattr(large_files, "write_back", write_back)
    monkeypatch.setattr(large_files, "PASS_PAUSE_S", 0.001)
    (tmp_path / "new").write_bytes(b"rows")

    outcome = pytest.raises(OSError, match="the disk fails") if error else nullcontext()
    with outcome, large_files.written_back_in_steps(tmp_path / "copy"):
        (tmp_path / "new").rename(tmp_path / "copy")
        assert sizes.get() == 4

    assert "write-back" not in {thread.name for thread in threading.enumerate()}
