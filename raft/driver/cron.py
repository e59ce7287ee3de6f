"""Proposes periodic commands, such as expiry, and compares the nodes' state hashes.

Both tasks run ten times a second on the thread ``raft-applier``. An idle follower runs them only
every IDLE_INTERVAL_S, and when the leader asks for its hash. An idle leader slows down too, but
only if the application has no command coming due (``may_pause_cron``).

The leader proposes the state machine's own commands, such as expiring keys. There may be many, so
they come in batches. The next batch is built once the previous one is applied: so batches stay
short, and none is built while the followers can't keep up.

All nodes compare their states (``raft/apply/hash_check.py``). At each heartbeat the leader requests
the state hash at one index. A node whose state differs from the majority's stops serving.
"""

import logging
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final

from raft.core.errors import BusyError, NoLeaderError
from raft.core.messages import DiskSpace, HashReport
from raft.core.ready import Role
from raft.driver.driver import Driver

log = logging.getLogger(__name__)

INTERVAL_S: Final = 0.1
IDLE_INTERVAL_S: Final = 3.0  # the longest pause between runs on an idle node
BATCH_POLL_INTERVAL_S: Final = 0.005  # between checks whether a batch has been applied
# A follower counts as lagging if it takes longer than this to answer the leader's request for its
# state hash. Even a healthy follower may answer only at its next check, up to INTERVAL_S later, so
# the limit is several times that.
PROMPT_REPLY_S: Final = 0.4


class Cron:
    """Proposes periodic commands, such as key expiry, and compares the nodes' state hashes."""

    def __init__(
        self, driver: Driver, due_commands: Callable[[], Iterable[Sequence[bytes]]]
    ) -> None:
        """``due_commands`` returns the application's periodic commands, such as key expiries.

        It is called only on the leader. Each item of its result is a list of commands to propose
        together.
        """
        self._driver = driver
        self._core = driver.core
        self._due_commands = due_commands
        self._next_hash_check_s = 0.0
        # The deadline for the followers' replies to the last state hash request. Followers that
        # miss it count as lagging.
        self._replies_due_s = math.inf
        # What ``due_commands`` has returned and is not proposed yet. None means that it must be
        # called again.
        self._batches: Iterator[Sequence[bytes]] | None = None
        # The (term, index) at which the most recently proposed batch ends.
        self._proposed = (0, 0)

    def __call__(self) -> float:
        """Propose the application's due commands, such as expiries, and run the state hash check.

        Return the seconds until the next call is due.
        """
        if not self._has_batch_in_flight():
            self._propose_batch()
        self._run_hash_check()
        if self._batches is not None:
            return BATCH_POLL_INTERVAL_S
        return self._idle_pause_s() if self._driver.idleness.is_idle else INTERVAL_S

    def _idle_pause_s(self) -> float:
        if self._core.role is not Role.LEADER:
            return IDLE_INTERVAL_S
        due_s = min(self._next_hash_check_s, self._replies_due_s)
        pause_s = min(due_s - self._driver.clock.now_s(), IDLE_INTERVAL_S)
        may_pause = pause_s > INTERVAL_S and self._driver.idleness.may_pause_cron(pause_s)
        return pause_s if may_pause else INTERVAL_S

    def _has_batch_in_flight(self) -> bool:
        """Whether the commands that this ``Cron`` last proposed are still waiting to be applied.

        Return False if this node has lost the leadership since, because they may never be applied.
        """
        term, index = self._proposed
        leads_on = self._core.role is Role.LEADER and self._core.term == term
        return leads_on and self._driver.applied_index < index

    def _propose_batch(self) -> None:
        if self._core.role is not Role.LEADER:
            self._batches = None
            return
        if self._batches is None:
            self._batches = iter(self._due_commands())
        commands = next(self._batches, ())
        if not (commands and self._propose(commands)):
            self._batches = None

    def _propose(self, commands: Sequence[bytes]) -> bool:
        core, tracker = self._core, self._driver.tracker
        with self._driver.core_lock:
            # The command that raises the level may use the disk's last reserve. Without it, not
            # even reads would be served.
            has_space = tracker.disk_space is not DiskSpace.NONE or tracker.awaits_level
            if core.role is Role.LEADER and has_space:
                # If the proposal fails, ``due_commands`` will return the commands again later.
                with suppress(NoLeaderError, BusyError):
                    self._proposed = core.term, core.propose(commands) + len(commands) - 1
                    return True
        return False

    def _run_hash_check(self) -> None:
        """Request the peers' state hashes, or reply to the leader's request."""
        driver, hash_check = self._driver, self._driver.hash_check
        # The leader may have asked for our state hash at some index N. Read ``applied_index``
        # before calling ``hash_at(N)``. In the other order, N could be applied between the two
        # reads. We would then see N as applied but have no hash for it, and never answer the
        # leader.
        request, applied_index = hash_check.request, driver.applied_index
        hash_there = driver.machine.hash_at(request.applied_index) if request else None
        is_due = self._core.role is Role.LEADER and driver.clock.now_s() >= self._next_hash_check_s
        hash_here = driver.machine.hash_at(applied_index) if is_due else None
        with driver.lock:
            reports: list[HashReport] = []
            now_s = driver.clock.now_s()
            if now_s >= self._replies_due_s:
                self._replies_due_s = math.inf
                hash_check.record_prompt_members()
            if self._core.role is not Role.LEADER:
                if request is hash_check.request:
                    reports = hash_check.answer(applied_index, hash_there)
            elif hash_here is not None:
                self._next_hash_check_s = now_s + driver.config.heartbeat_interval_s
                self._replies_due_s = min(now_s + PROMPT_REPLY_S, self._next_hash_check_s)
                reports = hash_check.start_check(
                    self._core.term, driver.links, applied_index, hash_here
                )
            driver.links.put(reports)
            links = driver.links.take_links_with_messages() if reports else ()
        for link in links:
            link.send()
        driver.halt_file.update()
