"""Runs a test of pytest on the simulated kernel, where no timer can race it.

    from tests.simulated.whole_system.simulated import simulated, simulator  # noqa: F401

    @simulated
    def test_write_survives_a_kill():
        cluster = Cluster.found()
        ...

The kernel replaces Python's threads and sockets for good, so a server process imports the test's
module on it, and forks for each test. A test's parameters must be values of JSON, such as names, or
name a ``simulated_fixture`` of its module. ``KV_TEST_SEED`` picks the interleaving, and
``KV_TEST_LOG=1`` with ``-n 0 -s`` prints all log lines.
"""

import functools
import importlib
import inspect
import json
import os
import posix
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]


class Simulator:
    """A child process that runs the functions of one test module, each in a new simulation."""

    def __init__(self, module: str) -> None:
        results, its_end = os.pipe()
        self._server = subprocess.Popen(
            [sys.executable, "-m", __name__, module, str(its_end)],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            pass_fds=[its_end],
        )
        os.close(its_end)
        self._results = os.fdopen(results, "rb")

    def run(self, function: Callable, *args: object, seed: int | None = None, **options: object):
        """Return the value of a function that runs in a simulation, or fail the test."""
        from tests.support.sampling import SEED_VARIABLE, run_seed

        seed = run_seed() if seed is None else seed
        request = json.dumps([function.__qualname__, args, options, seed])
        self._server.stdin.write(f"{request}\n".encode())
        self._server.stdin.flush()
        outcome, value = json.loads(self._results.readline() or '["failed", "see stderr"]')
        if outcome == "skipped":
            pytest.skip(value)
        if outcome == "failed":
            pytest.fail(f"{value}\n{SEED_VARIABLE}={seed} replays this.", pytrace=False)
        return value

    def close(self) -> None:
        self._server.communicate()
        self._results.close()


@pytest.fixture(scope="module")
def simulator(request: pytest.FixtureRequest) -> Iterator[Simulator]:
    if sys.platform != "linux":
        pytest.skip("the simulator needs Linux")
    pytest.importorskip("greenlet")
    server = Simulator(".".join(request.path.relative_to(ROOT).with_suffix("").parts))
    yield server
    server.close()


def simulated_fixture(function: Callable) -> Callable:
    """Decorate a fixture that runs inside the simulation. Define it above the tests that use it.

    As in pytest, it returns or yields its value. It can take the same parameters as a simulated
    test.
    """
    function.is_simulated_fixture = True
    return function


def _find_fixture(user: Callable, name: str) -> Callable | None:
    found = user.__globals__.get(name)
    return found if hasattr(found, "is_simulated_fixture") else None


def _parameters_from_pytest(function: Callable) -> dict[str, inspect.Parameter]:
    """Return the parameters that pytest must supply to a test and to its simulated fixtures."""
    found = {}
    for name, parameter in inspect.signature(function).parameters.items():
        fixture = _find_fixture(function, name)
        found |= _parameters_from_pytest(fixture) if fixture else {name: parameter}
    return found


def simulated(test: Callable) -> Callable:
    """Decorate a test, so that it runs as the first process of a simulation."""

    @functools.wraps(test)
    def run_there(simulator: Simulator, **parameters: object) -> None:
        simulator.run(test, **parameters)

    fixture = inspect.Parameter("simulator", inspect.Parameter.POSITIONAL_OR_KEYWORD)
    parameters = [fixture, *_parameters_from_pytest(test).values()]
    run_there.__signature__ = inspect.Signature(parameters)
    return run_there


# ---- The server process ------------------------------------------------------------------------


def _call_with_fixtures(function: Callable, args: list, values: dict[str, object]) -> object:
    def arguments_of(user: Callable) -> dict[str, object]:
        names = inspect.signature(user).parameters
        for name in names:
            if name not in values and (fixture := _find_fixture(user, name)):
                values[name] = set_up(fixture)
        return {name: values[name] for name in names if name in values}

    def set_up(fixture: Callable) -> object:
        if inspect.isgeneratorfunction(fixture):
            return stack.enter_context(contextmanager(fixture)(**arguments_of(fixture)))
        return fixture(**arguments_of(fixture))

    with ExitStack() as stack:
        return function(*args, **arguments_of(function))


def _serve(module_name: str, results_fd: int) -> None:
    from tests.simulated.whole_system import runs
    from tests.simulated.whole_system.history import history
    from tests.simulated.whole_system.kernel import disks, install

    runs.restart_with_fixed_hashes()
    install.install(module_name)
    module = importlib.import_module(module_name)
    history.is_printed = bool(os.environ.get("KV_TEST_LOG"))
    for line in sys.stdin:
        name, args, options, seed = json.loads(line)
        function = inspect.unwrap(functools.reduce(getattr, name.split("."), module))
        job = runs.Job(functools.partial(_call_with_fixtures, function, args, options), seed)
        try:
            (result,) = runs.run_jobs([job])
            report = "\n".join([*result.summary, *map(str, result.failures)])
            outcome = ("failed", report) if result.failures else ("passed", result.value)
        except disks.NamespaceError as error:
            outcome = "skipped", str(error)
        posix.write(results_fd, f"{json.dumps(outcome)}\n".encode())


if __name__ == "__main__":
    from tests.simulated.whole_system.runs import run_and_exit

    run_and_exit(lambda: _serve(sys.argv[1], int(sys.argv[2])))
