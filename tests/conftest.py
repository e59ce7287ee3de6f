"""Fixtures and hooks for all tests. A module fails if it leaves a process or a thread running."""

import gc
import os
import random
import re
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Generator, Iterator
from importlib.util import find_spec
from pathlib import Path

import psutil
import pytest
from hypothesis import settings

from kvstore.client.login import Login
from kvstore.manager.node_client import use_login
from tests.ci_list import is_left_to_the_release
from tests.raft.support.fixtures import restless_threads as restless_threads
from tests.support.processes.node_forks import fork_server_pids
from tests.support.sampling import SEED_VARIABLE, run_seed
from tests.support.times import TimeRecorder

# Without cached bytecode, a node would take twice as long to start.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# These modules need Django, which the README's test command does not install.
if find_spec("django") is None:
    collect_ignore = ["kvstore/django/test_tasks.py", "compatibility/libraries/test_python.py"]

LONG_MARKERS = "slow", "proof", "cluster"
FAST_MARKERS = f"not ({' or '.join(LONG_MARKERS)})"
# A test without one of these markers gets a warning if it takes longer, with its own fixtures.
UNMARKED_S_MAX = 10.0
# Matches a module whose tests are all marked slow, proof or cluster.
ONLY_PROOFS = re.compile(rb"^pytestmark = \[?\s*pytest\.mark\.(slow|proof|cluster)\b", re.MULTILINE)

# How long the processes of a finished module get to exit before they count as leaked.
GRACE_S = 60.0

# These modules take minutes, so they start first: started last, one would run on while the other
# cores idle. Modules that mostly wait alternate with modules that use the CPU.
LONGEST = (
    "tests/project/mutants/test_mutants.py",
    "tests/compatibility/releases/test_examples.py",
    "tests/compatibility/libraries/bursts/test_bursts.py",
    "tests/compatibility/test_on_a_mac.py",
    "tests/project/guides/test_guides.py",
    "tests/simulated/whole_system/test_seeds.py",
    "tests/project/test_readme.py",
    "tests/project/mutants/test_table.py",
    "tests/project/test_packaging.py",
    "tests/cluster/limits/test_matrix.py",
    "tests/cluster/chaos/test_chaos.py",
    "tests/simulated/consensus/test_simulation.py",
    "tests/simulated/timer_waits/test_matrix.py",
    "tests/cluster/test_upgrades.py",
    "tests/simulated/whole_system/test_recovery_recipes.py",
    "tests/cluster/request_paths/test_key_access.py",
)


def _processes(marker: str) -> set[psutil.Process]:
    """Return the running children, except fork servers, and processes with ``marker`` in argv.

    Nodes outlive their manager, so they may not be our children. But their command lines name a
    data directory in pytest's temporary directory, which is the marker.
    """
    own = psutil.Process()
    found = set(own.children(recursive=True))
    for process in psutil.process_iter(["cmdline"]):
        if any(marker in arg for arg in process.info["cmdline"] or ()):
            found.add(process)
    return {p for p in found if p.pid not in {own.pid, *fork_server_pids()} and _runs(p)}


def _runs(process: psutil.Process) -> bool:
    try:
        return process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def _threads() -> set[threading.Thread]:
    return {t for t in threading.enumerate() if not t.daemon}


@pytest.fixture(scope="module", autouse=True)
def leaves_nothing_running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Fail a module that leaves a process or a non-daemon thread behind.

    The check is per module, because its tests may share a cluster and restart the nodes.
    """
    marker = str(tmp_path_factory.getbasetemp()) + os.sep
    processes, threads = _processes(marker), _threads()

    yield

    deadline = time.monotonic() + GRACE_S
    while left := (_processes(marker) - processes) | (_threads() - threads):
        if time.monotonic() > deadline:
            break
        time.sleep(0.05)
    for one in left:
        if isinstance(one, psutil.Process):
            one.kill()  # psutil guards against a reused pid
    assert not left, f"left running: {left}"


@pytest.fixture(autouse=True)
def has_no_login() -> Iterator[None]:
    """Reset the manager's login after the test, because it is global to the process."""
    yield
    use_login(Login())


@pytest.fixture(autouse=True)
def is_named_if_slow(request: pytest.FixtureRequest) -> Iterator[None]:
    """Warn of an unmarked test that takes many seconds. A busy machine must not make it fail."""
    began_s = time.monotonic()
    yield
    took_s = time.monotonic() - began_s
    if took_s > UNMARKED_S_MAX and not any(map(request.node.get_closest_marker, LONG_MARKERS)):
        advice = "If it waits for a timeout, it may pass for the wrong reason. Otherwise mark it."
        request.node.warn(pytest.PytestWarning(f"This test took {took_s:.0f} s. {advice}"))


@pytest.hookimpl(tryfirst=True)  # runs before Hypothesis reads its seed option
def pytest_configure(config: pytest.Config) -> None:
    """Give Hypothesis the seed, and record times if ``KV_TEST_TIMES`` names a file."""
    if hasattr(config.option, "hypothesis_seed"):
        config.option.hypothesis_seed = config.option.hypothesis_seed or str(run_seed())
        settings.register_profile("seeded", settings(), derandomize=False)
        settings.load_profile("seeded")
    # If a test starts a nested pytest, its time is recorded as part of that test.
    if (times := os.environ.get("KV_TEST_TIMES")) and "PYTEST_CURRENT_TEST" not in os.environ:
        config.pluginmanager.register(TimeRecorder(Path(times).absolute()))


def pytest_report_header() -> str:
    return f"seed of random tests: {SEED_VARIABLE}={run_seed()}"


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Skip modules without fast tests in a run of the fast tests: their imports may be missing."""
    only_fast = config.option.markexpr.removeprefix("acceptance or ") == FAST_MARKERS
    if not only_fast or not collection_path.match("test_*.py"):
        return None
    source = collection_path.read_bytes()
    return True if ONLY_PROOFS.search(source) and b"mark.acceptance" not in source else None


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Suspend garbage collection while pytest collects tests: it would take a fifth of the time."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Let each worker import the modules in another order, so that few are compiled twice."""
    report = yield
    if isinstance(collector, pytest.Directory) and (worker := _worker_id(collector.config)):
        random.Random(worker).shuffle(report.result)
    return report


def _worker_id(config: pytest.Config) -> str:
    """Return the id of this pytest-xdist worker, or "" if this process is not a worker."""
    return getattr(config, "workerinput", {}).get("workerid", "")


@pytest.hookimpl(tryfirst=True)  # runs before -m deselects tests by marker
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if _worker_id(config):
        items.sort(key=lambda item: item.path)  # all workers must have the same order
    for item in items:
        if is_left_to_the_release(item.nodeid):
            item.add_marker(pytest.mark.exhaustive)  # fast tests run despite this marker
    ranks = {file: rank for rank, file in enumerate(LONGEST)}
    items.sort(key=lambda item: ranks.get(item.nodeid.partition("::")[0], len(ranks)))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """With ``-v``, print the results and the duration of each test file."""
    counts: defaultdict[str, Counter[str]] = defaultdict(Counter)
    seconds: Counter[str] = Counter()
    for outcome, reports in terminalreporter.stats.items():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                file = report.nodeid.partition("::")[0]
                seconds[file] += report.duration  # type: ignore[assignment]
                counts[file][outcome] += 1
    if terminalreporter.verbosity < 1 or len(counts) < 2:
        return
    terminalreporter.section("files")
    for file, outcomes in counts.items():
        summary = ", ".join(f"{count} {outcome}" for outcome, count in outcomes.items() if outcome)
        terminalreporter.line(f"{seconds[file]:5.0f} s  {file}: {summary}")


@pytest.fixture(scope="module", params=[[], ["--pool"]], ids=["unpooled", "pooled"])
def pool_flags(request: pytest.FixtureRequest) -> list[str]:
    """Run a test of ``kv-proxy`` twice: without and with its connection pool."""
    return request.param
