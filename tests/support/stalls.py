"""A pytest plugin that exposes races by stalling threads at random lines, as a busy machine does.

    make races SEED=2

A failed test lists its stalls. The seed fixes the random numbers, but not the order in which
threads draw them, so a failure may take several runs to repeat.
"""

import os
import sys
import threading
from collections.abc import Generator
from random import Random
from time import sleep
from types import CodeType

import pytest

from tests.support.program import ROOT

TOOL_ID = 4  # a sys.monitoring tool id that is not reserved
STALLS_S = (0.015, 0.015, 0.03, 0.03, 0.06, 0.12)
TOTAL_S_MAX = 2.5  # the limit on the total stall time of one test
TEST_LINE_CHANCE, OTHER_LINE_CHANCE = 0.15, 0.02


class Staller:
    """Stalls the threads of one test at random. A line can stall only the first time it runs."""

    def __init__(self, seed: str) -> None:
        self.stalls: list[str] = []
        self._random = Random(seed)
        self._left_s = TOTAL_S_MAX

    def on_line(self, code: CodeType, line: int) -> object:
        path = code.co_filename.removeprefix(f"{ROOT}{os.sep}")
        is_ours = path != code.co_filename and not path.startswith(".venv")
        if is_ours and self._left_s > 0 and _has_other_threads():
            probability = TEST_LINE_CHANCE if "/test_" in path else OTHER_LINE_CHANCE
            if self._random.random() < probability:
                stall_s = self._random.choice(STALLS_S)
                self._left_s -= stall_s
                self.stalls.append(f"{threading.current_thread().name} {path}:{line} {stall_s} s")
                sleep(stall_s)
        return sys.monitoring.DISABLE


_threads_before_test: set[threading.Thread] = set()


def _has_other_threads() -> bool:
    """Return whether the test or its fixtures started a thread. Without one there is no race."""
    return not _threads_before_test.issuperset(threading.enumerate())


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--stall-seed", default="1", help="the seed of the stalls (default: 1)")


def pytest_configure() -> None:
    sys.monitoring.use_tool_id(TOOL_ID, "stalls")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    _threads_before_test.clear()
    _threads_before_test.update(threading.enumerate())


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    staller, line = Staller(item.config.option.stall_seed + item.nodeid), sys.monitoring.events.LINE
    sys.monitoring.register_callback(TOOL_ID, line, staller.on_line)
    sys.monitoring.set_events(TOOL_ID, line)
    sys.monitoring.restart_events()
    try:
        return (yield)
    finally:
        sys.monitoring.set_events(TOOL_ID, 0)
        item.add_report_section("call", "stalls", "\n".join(staller.stalls))
