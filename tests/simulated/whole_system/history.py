"""What has happened in a simulated run: its events, its log lines, and the checks that have failed."""

import logging
import math
import os
import re
from collections import Counter, defaultdict
from collections.abc import Callable
from typing import NamedTuple, NoReturn

from tests.simulated.whole_system.kernel.instrumentation import short_path
from tests.simulated.whole_system.kernel.network import network
from tests.simulated.whole_system.kernel.scheduler import BOOT_S, kernel

SCREEN_LINES = 22
LINE_CHARS = 150
# The log lines that a failure's summary shows, besides warnings and errors.
_TELLING = re.compile(r"role=LEADER|problem (began|ended)|^moved |snapshot")
_NEW_PRIMARY = re.compile(r"role=(\w+) term=(\d+) leader=(?!None)")
# No simulated fault may cause these problems.
_HALT = re.compile(r"problem began code=(HALTED|STATE_DIFFERS) ")


class Event(NamedTuple):
    time_s: float
    source: str
    text: str
    # 0: an action of the test. 1: a client's error or an important log line. 2: anything else.
    rank: int
    is_logged: bool = False
    pid: int = 0  # A node keeps its name when it restarts, but gets a new pid.

    def __str__(self) -> str:
        return f"{self.time_s:8.3f} {self.source:10} {self.text}"


class Failure(NamedTuple):
    check: str  # The name of the check, such as "linearizability".
    text: str
    time_s: float

    def __str__(self) -> str:
        return f'check "{self.check}", at {self.time_s:.3f} s: {self.text}'


def _new_log_limit() -> logging.Filter:
    # The product must not be imported before the simulated kernel is installed.
    from kvstore.system.log_limit import LogLimit

    return LogLimit(lambda: kernel.now_s)


class History(logging.Handler):
    """The record of a run. It is also the log handler of all simulated processes."""

    def __init__(self) -> None:
        super().__init__()
        self.events: list[Event] = []
        self.failures: list[Failure] = []
        self._limits: dict[int, logging.Filter] = defaultdict(_new_log_limit)
        self.omitted_lines: list[Event] = []
        self.call_counts: Counter[str] = Counter()
        self._led_terms: dict[int, str] = {}
        # Called with a node's name when it learns of a new primary, and with whether it leads.
        self.on_new_primary: Callable[[str, bool], None] = lambda name, leads: None
        self.is_printed = False
        self.describe_context: Callable[[], str] = str  # Returns text to append to each failure.
        self.last_checks: list[Callable[[], None]] = []
        self.end_run: Callable[[], None] = lambda: None

    def createLock(self) -> None:  # noqa: N802
        # Taking a lock could switch to another simulated thread.
        self.lock = None

    def handle(self, record: logging.LogRecord) -> None:
        text, source, pid = self.format(record), _name_running_process(), _get_running_pid()
        if (match := _NEW_PRIMARY.match(text)) and self._led_terms.get(pid) != match[2]:
            self._led_terms[pid] = match[2]
            self.on_new_primary(source, match[1] == "LEADER")
        if not self._limits[pid].filter(record):
            self.omitted_lines.append(Event(self.now_s, source, text, 2, is_logged=True, pid=pid))
            return
        # The rate limit may have added a count of omitted lines.
        text = self.format(record)
        is_telling = record.levelno >= logging.WARNING or _TELLING.search(text)
        self.note(text, 1 if is_telling else 2, is_logged=True)
        if record.exc_info or "a thread died" in text:
            self.fail("crash", short_path(text))
        elif _HALT.match(text):
            self.fail("halt", text)

    @property
    def now_s(self) -> float:
        """The simulated time since the start of the run."""
        return kernel.now_s - BOOT_S

    def note(self, text: str, rank: int = 0, *, is_logged: bool = False) -> None:
        """Record an event of the running process."""
        source, pid = _name_running_process(), _get_running_pid()
        event = Event(self.now_s, source, short_path(text), rank, is_logged, pid)
        self.events.append(event)
        if self.is_printed:
            os.write(1, f"{event}\n".encode(errors="backslashreplace"))

    def fail(self, check: str, text: str, time_s: float = math.inf) -> None:
        """Record that a check has failed, now or at an earlier time. That ends the run."""
        failure = Failure(check, text + self.describe_context(), min(time_s, self.now_s))
        self.failures.append(failure)
        self.note(f"FAILED {check}: {text}", 2)
        self.run_last_checks()
        self.end_run()

    def run_last_checks(self) -> None:
        while self.last_checks:
            self.last_checks.pop()()

    def abort(self, check: str, text: str) -> NoReturn:
        """Fail the run like ``fail``, and never return."""
        self.fail(check, text)
        raise AssertionError("the run has not ended")

    def log_of(self, name: str) -> list[str]:
        """Return the lines that all processes of this name have logged."""
        return [event.text for event in self.events if event.source == name and event.is_logged]

    def summarize(self, until_s: float) -> list[str]:
        """Return a screenful of the events before ``until_s``, mainly the test's own actions."""
        seen: set[tuple[str, str]] = set()
        events = []
        for event in reversed(self.events):
            kind = event.source, re.sub(r"\d+", "", event.text)
            if event.time_s <= until_s and event.rank < 2 and (not event.rank or kind not in seen):
                seen.add(kind)
                events.append(event)
        steps = [each for each in events if not each.rank][: SCREEN_LINES * 2 // 3]
        began_s = min((each.time_s for each in steps), default=0.0)
        others = [each for each in events if each.rank and each.time_s >= began_s]
        del others[SCREEN_LINES - len(steps) :]
        lines = (str(each).partition("\n")[0] for each in sorted(steps + others))
        return [re.sub(r"\d+(\.\d+){3}", _name_machine, line)[:LINE_CHARS] for line in lines]


def _get_running_pid() -> int:
    return kernel.task.process.pid if kernel.task else 0


def _name_running_process() -> str:
    return kernel.task.process.name if kernel.task else "kernel"


def _name_machine(address: re.Match[str]) -> str:
    machine = network.machines.get(address[0])
    return address[0] if machine is None else machine.name


history = History()
