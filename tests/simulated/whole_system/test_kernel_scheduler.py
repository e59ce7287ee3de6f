"""Tests what only the simulated kernel has: CPU time, kills, freezes, seeds, and lock checks."""

import asyncio
import re
import socket
import sys
import threading
import time
from types import SimpleNamespace

import pytest

from tests.simulated.whole_system.simulated import ROOT, simulated, simulator  # noqa: F401

if sys.platform != "linux":
    pytest.skip("the simulator needs Linux", allow_module_level=True)
pytest.importorskip("greenlet")

from raft.driver.driver import Driver
from raft.transport.sockets import plain_host
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.kernel.instrumentation import PRODUCT
from tests.simulated.whole_system.kernel.network import network
from tests.simulated.whole_system.kernel.processes import Program
from tests.simulated.whole_system.kernel.scheduler import CALL_S, kernel
from tests.simulated.whole_system.kernel.threads import Lock

pytestmark = pytest.mark.proof

CALL_COUNT = 100_000
WORK_S = CALL_COUNT * CALL_S
ADDRESS = "127.0.1.1", 7000


def start(main, slowdown: float = 1.0) -> Program:
    """Run a program on a new machine. The first such machine has the host of ``ADDRESS``."""
    number = len(network.machines)
    return Program(network.add_machine(f"host{number}", f"127.0.1.{number}", slowdown), "p", main)


def work() -> None:
    for _ in range(CALL_COUNT):
        plain_host("")


def longest_pause_s() -> float:
    """Sleep for a millisecond 50 times, and return the longest time that one sleep has taken."""
    longest_s = 0.0
    for _ in range(50):
        began_s = time.monotonic()
        time.sleep(0.001)
        longest_s = max(longest_s, time.monotonic() - began_s)
    return longest_s


def echo() -> None:
    with socket.create_server(ADDRESS) as listener, listener.accept()[0] as sock:
        while data := sock.recv(99):
            sock.sendall(data)


def collect_failures() -> list:
    """Return a list that collects the kernel's bug reports, which then fail no test."""
    failures = []
    kernel.on_bug = lambda check, text: failures.append((check, text))
    return failures


# ---- The processor -----------------------------------------------------------------------------


@pytest.mark.parametrize("slowdown", [0, 1, 5])
@simulated
def test_simulated_cpu_time_scales_with_the_slowdown_factor(slowdown):
    times_s = []

    def main() -> None:
        began_s = time.monotonic()
        work()
        times_s.extend([time.monotonic() - began_s, time.process_time()])

    start(main, slowdown).wait()

    assert times_s == pytest.approx([slowdown * WORK_S] * 2, rel=0.01)


@simulated
def test_simulated_cpu_work_delays_only_threads_of_the_same_process():
    pauses_s = {}

    def main() -> None:
        threading.Thread(target=lambda: time.sleep(0.01) or work()).start()
        pauses_s["same"] = longest_pause_s()

    busy = start(main)
    Program(busy.machine, "other", lambda: pauses_s.update(other=longest_pause_s())).wait()
    busy.wait()

    assert pauses_s["same"] >= WORK_S
    assert pauses_s["other"] < 0.002


@simulated
def test_each_simulated_thread_keeps_its_own_event_loop_and_current_task():
    before, after = {}, {}

    async def block(name: str) -> None:
        before[name] = asyncio.get_running_loop(), asyncio.current_task()
        time.sleep(1)  # The other thread runs while this task is current.
        after[name] = asyncio.get_running_loop(), asyncio.current_task()

    programs = [start(lambda name=name: asyncio.run(block(name))) for name in "ab"]

    assert [program.wait() for program in programs] == [0, 0]
    assert after == before
    assert len({*before["a"], *before["b"]}) == 4


# ---- Kills and freezes -------------------------------------------------------------------------


@simulated
def test_simulated_kill_closes_sockets_without_running_finally_blocks():
    steps = []

    def main() -> None:
        try:
            steps.append("try")
            echo()
        finally:
            steps.append("finally")

    program = start(main)
    time.sleep(1)
    with socket.create_connection(ADDRESS) as sock:
        time.sleep(1)
        program.kill()

        assert sock.recv(1) == b""
    time.sleep(1)
    assert (program.wait(), steps) == (-9, ["try"])


@simulated
def test_frozen_simulated_process_accepts_a_request_but_answers_only_when_resumed():
    program = start(echo)
    time.sleep(1)
    program.freeze()
    with socket.create_connection(ADDRESS, timeout=60) as sock:
        sock.sendall(b"ping")

        with pytest.raises(TimeoutError):
            sock.recv(99)
        program.thaw()
        assert sock.recv(99) == b"ping"


# ---- Seeds -------------------------------------------------------------------------------------


def race() -> tuple[list[int], str]:
    """Return the order in which eight threads get a lock, and the hash of the run's trace."""
    order, lock, go = [], threading.Lock(), threading.Event()

    def take_turns(number: int) -> None:
        go.wait()
        for _ in range(20):
            with lock:
                order.append(number)

    threads = [threading.Thread(target=take_turns, args=(number,)) for number in range(8)]
    for thread in threads:
        thread.start()
    go.set()
    for thread in threads:
        thread.join()
    return order, kernel.trace.hexdigest()


def test_simulator_seed_determines_the_thread_interleaving(simulator):  # noqa: F811
    first, other, again = (simulator.run(race, seed=seed) for seed in (1, 2, 1))

    assert again == first
    assert other[0] != first[0]
    assert other[1] != first[1]


# ---- Locks -------------------------------------------------------------------------------------


@simulated
def test_simulator_reports_an_inverted_lock_order_even_if_no_deadlock_occurs():
    """The check follows a cycle through a third lock, and treats locks from one source line as one."""
    failures = collect_failures()
    for outer, inner in ("a.py:1", "b.py:2"), ("b.py:2", "c.py:3"), ("a.py:1", "c.py:3"):
        with Lock(outer), Lock(inner):
            assert not failures

    with Lock("c.py:3"), Lock("a.py:1"):
        ((check, text),) = failures

    assert check == "lock order"
    assert "the lock of a.py:1 under that of c.py:3" in text
    assert "the lock of b.py:2 under that of a.py:1" in text


@simulated
def test_simulator_allows_an_inverted_lock_order_if_the_lock_has_a_timeout():
    first, second = Lock("a.py:1"), Lock("b.py:2")
    with first, second:
        pass

    with second:
        assert first.acquire(timeout=1)
    assert not history.failures


def invert_locks() -> None:
    for outer, inner in ("a.py:1", "b.py:2"), ("b.py:2", "a.py:1"):
        with Lock(outer), Lock(inner):
            pass


def test_simulator_violation_fails_the_test_and_names_the_seed(simulator):  # noqa: F811
    with pytest.raises(pytest.fail.Exception, match=r"(?s)lock order.*SEED=7 replays"):
        simulator.run(invert_locks, seed=7)


@simulated
def test_simulator_reports_a_method_that_runs_without_its_required_lock():
    failures = collect_failures()
    core = SimpleNamespace(membership=SimpleNamespace(voters=()))
    core.detector = SimpleNamespace(is_silent=None)
    driver = SimpleNamespace(lock=Lock(), core=core, hash_check=SimpleNamespace(prompt_members=()))
    other = threading.Thread(target=Driver.lagging_voters_locked, args=(driver,))

    with driver.lock:
        Driver.lagging_voters_locked(driver)
        assert not failures
        other.start()
        other.join()
    Driver.lagging_voters_locked(driver)

    assert [check for check, _ in failures] == ["lock", "lock"]
    assert "Driver.lagging_voters_locked without its lock" in failures[0][1]


# ---- The product -------------------------------------------------------------------------------


def test_production_code_never_mentions_the_simulator():
    """Comments may name greenlet, because the client library supports gevent."""
    telltale = re.compile(
        r"(import|from) greenlet|[\"']greenlet|simulat|whole_system", re.IGNORECASE
    )
    paths = [
        p for name in PRODUCT for p in [*ROOT.glob(f"{name}.py"), *(ROOT / name).rglob("*.py")]
    ]

    assert len(paths) > len(PRODUCT)
    assert [path for path in paths if telltale.search(path.read_text())] == []
