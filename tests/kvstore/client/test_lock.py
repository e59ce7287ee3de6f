"""The client library's locks: acquiring, renewing, losing and releasing them."""

import os
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from kvstore.client import KVStoreClient
from kvstore.client import lock as lock_module
from kvstore.client.lock import LockLostError, LockTimeoutError
from kvstore.errors import NoPrimaryError
from tests.support.in_process.fake_cluster import FakeCluster, Fault
from tests.support.processes.cluster import eventually
from tests.support.program import ROOT


@pytest.fixture
def quick_renewals(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a lock with a TTL of 30 s renew itself every 10 ms."""
    monkeypatch.setattr(lock_module, "RENEWALS_PER_TTL", 3000)


def renewing() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == "renew-lock"]


# ---- One holder --------------------------------------------------------------------------------


def test_acquiring_a_held_lock_times_out(client: KVStoreClient) -> None:
    with client.lock("report") as lock:
        assert lock.is_held()
        with (
            pytest.raises(LockTimeoutError, match="'report' for 0 s"),
            client.lock("report", wait_s=0),
        ):
            pass

    assert not lock.is_held()
    assert not client.exists("report")
    assert not renewing()


def test_lock_waiter_polls_with_increasing_backoff(
    client: KVStoreClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses_s: list[float] = []

    def sleep(pause_s: float) -> None:
        pauses_s.append(pause_s)
        if len(pauses_s) == 20:
            client.delete("report")

    monkeypatch.setattr(lock_module, "time", SimpleNamespace(sleep=sleep))
    client.set("report", "another holder's")

    with client.lock("report"):
        assert (pauses_s[0], pauses_s[-1]) == (0.001, 0.1)
        assert pauses_s == sorted(pauses_s)


@pytest.mark.slow
def test_lock_gives_mutual_exclusion_to_threads_that_share_a_client(client: KVStoreClient) -> None:
    """The threads increment with a separate get and set, so any overlap would lose an update."""
    client.set("count", 0)
    fences: list[int] = []

    def work(_: int) -> None:
        for _ in range(5):
            with client.lock("counting") as lock:
                count = client.get("count")
                assert isinstance(count, int)
                client.set("count", count + 1)
                fences.append(lock.fence)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(work, range(4)))

    assert client.get("count") == 20
    assert fences == sorted(set(fences))


def test_lock_is_released_when_the_code_holding_it_raises_an_exception(
    client: KVStoreClient,
) -> None:
    with pytest.raises(ZeroDivisionError), client.lock("report"):
        raise ZeroDivisionError
    assert not client.exists("report")

    # If the lock was lost meanwhile, LockLostError does not hide the exception.
    with pytest.raises(ZeroDivisionError), client.lock("report"):
        client.delete("report")
        raise ZeroDivisionError

    assert not renewing()


# ---- Renewals ----------------------------------------------------------------------------------


@pytest.mark.usefixtures("quick_renewals")
def test_lock_renewal_keeps_the_fencing_token(client: KVStoreClient) -> None:
    """A renewal changes the key's version, and the next holder's token is higher than that too."""
    with client.lock("report") as lock:
        fence = lock.fence

        def version() -> int:
            found = client.gets("report")
            assert found
            return found.version

        eventually(lambda: version() > fence + 3, "it was renewed")
        assert lock.is_held()
        assert lock.fence == fence
        latest = version()

    with client.lock("report") as next_lock:
        assert next_lock.fence > latest


@pytest.mark.usefixtures("quick_renewals")
def test_lock_holder_notices_that_another_holder_has_taken_over(client: KVStoreClient) -> None:
    """Leaving the first holder's block must not release the second holder's lock."""
    with ExitStack() as others:
        with pytest.raises(LockLostError, match="'report'"), client.lock("report") as lock:
            client.delete("report")
            other = others.enter_context(client.lock("report"))
            eventually(lambda: not lock.is_held(), "the loss is noticed")
        assert client.exists("report")
        assert other.is_held()


def test_releasing_a_lock_raises_an_error_if_its_key_was_deleted(
    client: KVStoreClient,
) -> None:
    with pytest.raises(LockLostError), client.lock("report") as lock:
        client.delete("report")
        assert lock.is_held()


@pytest.mark.slow
@pytest.mark.usefixtures("quick_renewals")
def test_lock_survives_failed_renewals_and_a_failover(
    cluster: FakeCluster, client: KVStoreClient
) -> None:
    with client.lock("report") as lock:
        cluster.faults += [Fault.DROPPED, Fault.DONE_AND_DROPPED, NoPrimaryError()]
        cluster.primary = cluster.nodes[1]
        cluster.nodes[0].kill()
        done = cluster.done["SET"]

        eventually(lambda: cluster.done["SET"] > done + 3, "it was renewed")
        assert lock.is_held()


def test_lock_is_lost_permanently_once_its_ttl_passes_without_renewal(
    client: KVStoreClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A holder that was paused detects the loss by its own clock, even if the key still exists."""
    now_ms = 0.0
    monkeypatch.setattr(lock_module, "steady_ms", lambda: now_ms)
    with pytest.raises(LockLostError), client.lock("report", ttl_s=3600) as lock:
        now_ms = 3_599_999
        assert lock.is_held()
        now_ms = 3_600_000
        assert not lock.is_held()
        now_ms = 0
        assert not lock.is_held()
        assert client.exists("report")

    assert not client.exists("report")


def test_lock_release_does_not_raise_if_there_is_no_primary(cluster: FakeCluster) -> None:
    """The work was done under the lock, so a failed release is harmless: the key expires later."""
    with KVStoreClient(cluster.addresses, timeout_s=1) as client, client.lock("report"):
        cluster.primary = None

    assert not renewing()


# ---- Processes ---------------------------------------------------------------------------------


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")  # forks on purpose
def test_forked_child_does_not_release_its_parents_lock(client: KVStoreClient) -> None:
    parent = os.getpid()
    status = 1
    try:
        with client.lock("report") as lock:
            child = os.fork()
            if not child:
                status = 1 if lock.is_held() else 0
                raise SystemExit
            _, child_status = os.waitpid(child, 0)
            assert lock.is_held()
            assert client.exists("report")
    except SystemExit:
        pass
    finally:
        if os.getpid() != parent:
            os._exit(status)

    assert child_status == 0


# ---- The manual --------------------------------------------------------------------------------


def test_fencing_example_in_the_manual_rejects_a_write_with_an_old_token(
    cluster: FakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    page = (ROOT / "docs" / "LOCKS.md").read_text()
    programs = re.findall(r"^```python\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
    (program,) = (program for program in programs if "sqlite3" in program)
    monkeypatch.chdir(tmp_path)
    names: dict[str, object] = {}

    exec(program.replace("KVStoreClient()", f"KVStoreClient({cluster.addresses})"), names)

    save, lock = names["save"], names["lock"]
    assert callable(save)
    assert isinstance(lock, lock_module.Lock)
    assert save("monday", "later", lock.fence + 4)
    assert not save("monday", "too late", lock.fence)
    names["database"].close()  # type: ignore[attr-defined]


def test_redis_py_example_in_the_manual_never_takes_the_next_holders_token() -> None:
    """The holder pauses before GETS, and its lock goes to another process."""
    page = (ROOT / "docs" / "LOCKS.md").read_text()
    (program,) = re.findall(r"^```python\n(with r\.lock.*?)^```$", page, re.MULTILINE | re.DOTALL)
    client = MagicMock()
    client.execute_command.return_value = [b"the next holder", 8]
    client.lock().__enter__().owned.return_value = False

    with pytest.raises(TimeoutError):
        exec(program, {"r": client})
