"""The script worker exits before the kernel kills its whole container for lack of memory."""

import mmap
import socket
import threading

import pytest

from kvstore.node.scripts import worker_process
from kvstore.node.scripts.oom_guard import open_oom_guard


@pytest.fixture
def cgroup(tmp_path):
    """Return a function that writes fake cgroup files (sizes in MiB) and returns their paths."""

    def write(limit=512, used=100, worker=30, is_killed_whole=1):
        files = {
            "membership": "0::/\n",
            "memory.oom.group": f"{is_killed_whole}\n",
            "memory.max": f"{limit << 20 if limit else 'max'}\n",
            "memory.stat": f"anon {(used - 4) << 20}\nfile {400 << 20}\nshmem {4 << 20}\n",
            "statm": f"99999 {(worker << 20) // mmap.PAGESIZE} 0\n",
        }
        for name, text in files.items():
            (tmp_path / name).write_text(text)
        return tmp_path / "membership", tmp_path, tmp_path / "statm"

    return write


@pytest.mark.parametrize("other", [{"is_killed_whole": 0}, {"limit": None}])
def test_worker_has_no_guard_where_the_kernel_spares_its_node(cgroup, other):
    assert open_oom_guard(*cgroup(**other)) is None


@pytest.mark.parametrize(
    ("now", "must_exit"),
    [
        pytest.param({"used": 490, "worker": 200}, False, id="room_beside_the_page_cache"),
        pytest.param({"used": 500, "worker": 200}, True, id="no_room"),
        pytest.param({"used": 510, "worker": 40}, False, id="small_worker"),
        pytest.param({"used": 500, "worker": 200, "limit": 1024}, False, id="raised_limit"),
        pytest.param({"used": 500, "worker": 200, "limit": None}, False, id="lifted_limit"),
    ],
)
def test_worker_exits_only_if_it_has_taken_the_last_memory(cgroup, now, must_exit):
    guard = open_oom_guard(*cgroup())

    cgroup(**now)

    assert (guard.check() is None) == must_exit


@pytest.mark.parametrize(("worker", "must_exit"), [(205, False), (207, True)])
def test_guard_counts_the_growth_that_the_kernel_has_not_reported_yet(cgroup, worker, must_exit):
    guard = open_oom_guard(*cgroup())
    cgroup(used=490, worker=200)
    assert guard.check() is not None

    cgroup(used=490, worker=worker)

    assert (guard.check() is None) == must_exit


def test_guard_checks_more_often_as_the_room_shrinks(cgroup):
    guard = open_oom_guard(*cgroup())
    first_s = guard.check()

    cgroup(used=490, worker=200)

    assert 0 < guard.check() < 0.01 < first_s


def test_watchdog_ends_the_worker_when_its_guard_says_so(cgroup, monkeypatch):
    guard, statuses = open_oom_guard(*cgroup()), []
    monkeypatch.setattr(worker_process.os, "_exit", statuses.append)
    cgroup(used=500, worker=200)

    with socket.socket() as server:
        worker_process._watch(server.fileno(), guard, threading.Event())

    assert statuses == [1]
