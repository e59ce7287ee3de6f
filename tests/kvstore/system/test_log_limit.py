"""The rate limit on a process's log."""

import logging
from logging.handlers import BufferingHandler

import pytest

from kvstore.system.log_limit import BURST_LINES, INTERVAL_S, LogLimit
from tests.raft.support.clock import SteppedClock


class Log(logging.Logger):
    def __init__(self):
        super().__init__("limited", logging.DEBUG)
        self.clock, self.handler = SteppedClock(), BufferingHandler(10_000)
        self.limit = LogLimit(self.clock.now_s)
        self.handler.addFilter(self.limit)
        self.addHandler(self.handler)

    def refuse(self, count, level=logging.WARNING):
        for number in range(count):
            self.log(level, "refused key=%d", number)

    def take_lines(self):
        lines = [record.getMessage() for record in self.handler.buffer]
        self.handler.flush()
        return lines


@pytest.fixture
def log():
    return Log()


def test_log_rate_limit_drops_repeated_lines_but_not_other_lines(log):
    log.refuse(1000)
    log.warning("another line")
    assert len(log.take_lines()) == BURST_LINES + 1

    log.clock.skip(INTERVAL_S)
    log.refuse(1000)

    assert log.take_lines() == [f"refused key=0 similar_lines_omitted={1000 - BURST_LINES}"]


def test_last_suppressed_log_line_is_printed_when_a_flood_ends(log):
    log.refuse(BURST_LINES + 5)
    log.take_lines()
    log.limit.flush(log.handler)
    assert not log.take_lines()

    for _ in range(2):
        log.clock.skip(INTERVAL_S)
        log.limit.flush(log.handler)

    assert log.take_lines() == [f"refused key={BURST_LINES + 4} similar_lines_omitted=4"]


def test_log_rate_limit_allows_only_one_burst_after_a_long_idle_time(log):
    log.refuse(1)
    log.clock.skip(1000 * BURST_LINES * INTERVAL_S)
    log.refuse(1000)

    assert len(log.take_lines()) == 1 + BURST_LINES


def test_debug_log_lines_are_not_rate_limited(log):
    log.refuse(1000, logging.DEBUG)

    assert len(log.take_lines()) == 1000
