"""Each kind of line is logged at a bounded rate, with a count of those left out."""

from __future__ import annotations

import logging

from kvstore.throttled_log import INTERVAL_S, ThrottledLog


def test_repeated_line_is_counted_and_hides_no_other_kind(caplog):
    now_s = 0.0
    log = ThrottledLog(logging.getLogger(__name__), lambda: now_s)

    for number in range(4):
        log.warning("first %d", number)
    log.warning("second")
    now_s += INTERVAL_S
    log.warning("first %d", 4)

    assert caplog.messages == ["first 0", "second", "first 4 similar_lines_omitted=3"]
