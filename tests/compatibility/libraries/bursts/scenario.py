"""The one scenario that every library runs, and what its user sees of it.

A caller makes a burst of calls that nobody waits for, and then some whose results it waits for.
When the workers have done everything and are idle, all programs shut down normally.

Rule: the scenario knows no fault of ours. It only records results, errors and exit codes.
"""

import os
import re
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from string import Template
from typing import Final, NamedTuple

import redis

from kvstore.settings.address import Address
from tests.compatibility.libraries.bursts.libraries import PACKAGES, Library
from tests.compatibility.libraries.queues.projects import Process
from tests.support.processes.cluster import WAIT_TIMEOUT_S, eventually
from tests.support.program import ROOT

_BURST: Final = range(1, 301)
# The number of the calls that find out whether the worker listens. They may be lost.
_PROBE: Final = 0
_PROBE_INTERVAL_S: Final = 0.5
# Programs that finish no call for this long are taken to hang.
_HANG_S: Final = 30.0
_ERROR: Final = re.compile(r"error|exception|traceback|warn|critical|fatal|fail", re.IGNORECASE)
# Times, ports and ids differ from run to run.
_VARYING: Final = re.compile(r"[0-9a-f-]*\d[0-9a-f-]*")


class Route(NamedTuple):
    """How the programs reach the server."""

    caller_url: str
    worker_url: str
    # The Redis, or all nodes.
    servers: Sequence[Address]
    # The Python package through which a library with a recipe connects.
    client: str = "redis"


class Outcome(NamedTuple):
    """What a user sees of a run."""

    # The results of the awaited calls, as the caller printed them.
    results: list[str]
    # How often each call of the burst was executed, unless that was once.
    miscounts: dict[int, int]
    # The output lines of all programs that report an error or a warning.
    errors: set[str]
    # The exit codes of the caller and the workers. None means that a program did not exit.
    exit_codes: list[int | None]


def run_burst(library: Library, programs: Path, route: Route, directory: Path) -> Outcome:
    """Run the scenario. The ledger and the programs' output stay in ``directory``."""
    ledger = directory / "ledger"
    ledger.touch()

    def start(command: str, url: str, log: str) -> Process:
        environ = {
            **os.environ,
            "PYTHONPATH": os.pathsep.join((PACKAGES, str(ROOT))),
            "LEDGER": str(ledger),
            "REDIS_URL": url,
            "CLIENT": route.client,
        }
        # Other tests set this variable, and Celery would try to load those settings.
        environ.pop("DJANGO_SETTINGS_MODULE", None)
        environ |= library.environ
        program, *args = Template(command).substitute(environ).split()
        argv = [sys.executable if program == "python" else program, *args]
        return stack.enter_context(Process(argv, programs, environ, directory / log))

    def count_notes() -> Counter[int]:
        return Counter(map(int, ledger.read_text().split()))

    with ExitStack() as stack:
        workers = [
            start(command, route.worker_url, f"worker{number}.log")
            for number, command in enumerate(library.workers)
        ]
        caller = start(library.caller, route.caller_url, "caller.log")
        _probe_until(lambda: _PROBE in count_notes(), caller)

        calls = [f"call {number}" for number in _awaited_numbers(library)]
        caller.send([*(f"send {number}" for number in _BURST), *calls])
        _wait_for_total(
            lambda: len(count_notes().keys() - {_PROBE}) + len(_results(caller)),
            len(_BURST) + len(calls),
        )

        caller.popen.stdin.close()
        if len(_results(caller)) == len(calls):
            _wait_for_exit(caller)
        eventually(
            lambda: sum(map(_count_blocked_clients, route.servers)) >= library.blocked_count,
            "the workers wait for jobs",
        )
        for worker in workers:
            worker.popen.send_signal(library.stop_signal)
            _wait_for_exit(worker)

        notes = count_notes()
        lines = [line for process in (caller, *workers) for line in process.output_lines()]
        return Outcome(
            _results(caller),
            {number: notes[number] for number in _BURST if notes[number] != 1},
            {_VARYING.sub("#", line) for line in lines if _ERROR.search(line)},
            [process.popen.poll() for process in (caller, *workers)],
        )


def right_results(library: Library) -> list[str]:
    return [str(2 * number) for number in _awaited_numbers(library)]


def _awaited_numbers(library: Library) -> range:
    return range(_BURST.stop, _BURST.stop + library.awaited_count)


def _results(caller: Process) -> list[str]:
    lines = caller.output_lines()
    return [line.removeprefix("result ") for line in lines if line.startswith("result ")]


def _probe_until(has_arrived: Callable[[], bool], caller: Process) -> None:
    """Repeat a call until it arrives, because pub/sub drops those before the worker listens."""
    began_s = time.monotonic()
    while time.monotonic() - began_s < WAIT_TIMEOUT_S and caller.popen.poll() is None:
        caller.send([f"send {_PROBE}"])
        if _holds_within(has_arrived, _PROBE_INTERVAL_S):
            return
    raise AssertionError("the worker has executed no call")


def _wait_for_total(count: Callable[[], int], total: int) -> None:
    """Wait until ``count()`` has reached ``total``, or has stopped growing."""
    seen = 0
    while seen < total and _holds_within(lambda seen=seen: count() > seen, _HANG_S):
        seen = count()


def _count_blocked_clients(server: Address) -> int:
    with redis.Redis(*server, socket_timeout=WAIT_TIMEOUT_S) as client:
        return client.info("clients")["blocked_clients"]


def _wait_for_exit(process: Process) -> None:
    # RQ's worker sometimes needs a minute to exit, also with Redis.
    _holds_within(lambda: process.popen.poll() is not None, WAIT_TIMEOUT_S)


def _holds_within(condition: Callable[[], object], seconds: float) -> bool:
    try:
        return bool(eventually(condition, "the condition holds", seconds))
    except AssertionError:
        return False
