"""The thread ``raft-timer``: ticks the core and runs timeouts.

The core counts time in ticks of 10 ms, which drive heartbeats and elections. This thread delivers
the ticks, several at a time when idle, and runs everything else that is triggered by time.

Rule: this thread never waits for a disk, a peer or the event loop. So if the event loop is stuck
and no replies are read, this thread still makes a leader step down.
"""

import logging
from functools import partial
from operator import attrgetter
from typing import Final

from raft.core.config import TICK_S
from raft.core.failure_detector import PING_TICKS
from raft.core.limits import STEP_S_MAX
from raft.core.messages import DiskSpace
from raft.core.peer_health import STALL_MS
from raft.core.ready import Role
from raft.driver.driver import Driver
from raft.driver.health_probe import HealthProbe
from raft.driver.leader_eligibility import LeaderEligibility

log = logging.getLogger(__name__)

# When idle, the core is ticked at least this many times per heartbeat interval.
IDLE_TICKS_PER_HEARTBEAT: Final = 5
# An idle node runs the failure detector and its other checks only at this interval. The interval
# must stay below STALL_MS, or the detector would conclude that this process had been paused.
IDLE_MONITOR_S: Final = 0.35
assert 1000 * (IDLE_MONITOR_S + PING_TICKS * TICK_S) < STALL_MS
_is_up: Final = attrgetter("is_up")


class Ticker:
    """Delivers ticks to the core and to the driver's components."""

    def __init__(self, driver: Driver, eligibility: LeaderEligibility) -> None:
        self._driver = driver
        self._core = driver.core
        self._eligibility = eligibility
        self._probe = HealthProbe(driver)
        # How long the thread sleeps when idle.
        self._idle_sleep_s = max(
            TICK_S, driver.config.heartbeat_interval_s / IDLE_TICKS_PER_HEARTBEAT
        )
        self._next_monitor_s = 0.0  # when an idle node next checks its health
        self._next_clock_s = 0.0  # when this node next sends the peers its clock readings
        self._clock_is_wrong = False  # whether a warning about this machine's clock is in effect

    def run(self) -> None:
        """Tick until the node stops."""
        driver = self._driver
        ticks_max = self._core.config.heartbeat_ticks
        last_s = driver.clock.now_s()
        while not driver.stopping:
            with driver.lock:
                leader_id = self._core.leader_id
                driver.leader_changed.wait(self._sleep_s_locked())
                if self._core.leader_id != leader_id:
                    # The leader has changed, which has restarted the election or heartbeat timer.
                    # Discard the time slept before the change, or the restarted timer would expire
                    # early.
                    last_s = driver.clock.now_s()
                    self._update_idleness_locked(last_s)
            driver.loop.replace_thread_if_blocked()
            now_s = driver.clock.now_s()
            # A pause of this process (SIGSTOP, suspend) counts as one heartbeat interval at most.
            # Otherwise timeouts would fire on resuming, although the peers' messages are waiting
            # unread in the sockets.
            ticks = min(int((now_s - last_s) / TICK_S), ticks_max)
            last_s = now_s if ticks == ticks_max else last_s + ticks * TICK_S
            if ticks:
                self._tick(ticks, now_s)

    def _tick(self, ticks: int, now_s: float) -> None:
        driver = self._driver
        with driver.lock:
            self._tick_locked(ticks, now_s)
            links = driver.links.take_links_with_messages()
            needs_loop = self._needs_loop_locked()
        if needs_loop:
            driver.loop.wake()
        # Send the tick's messages, such as pings, from this thread. The event loop may be busy for
        # a long time.
        for link in links:
            link.send()

    def _update_idleness_locked(self, now_s: float) -> None:
        driver, tracker = self._driver, self._driver.tracker
        has_work = (
            driver.applied_index < self._core.log.last_index
            or tracker.has_requests
            or driver.long_work_count > 0
            or not all(map(_is_up, driver.links.values()))
            or tracker.commit_subscriber.is_wanted
            or tracker.disk_space is not DiskSpace.PLENTY
            or bool(driver.applier.halt_reason or driver.hash_check.halt_reason)
        )
        driver.idleness.update(now_s, has_work=has_work)

    def _needs_loop_locked(self) -> bool:
        """Whether the event loop must be woken, because this tick may have created work for it.

        On an idle node that work is usually a heartbeat to send.
        """
        driver, core = self._driver, self._core
        if not driver.idleness.is_idle or driver.callbacks or core.has_ready:
            return True
        leadership = core.leadership
        return core.role is Role.LEADER and any(
            each.acked_round < leadership.round for each in leadership.progress.values()
        )

    def _sleep_s_locked(self) -> float:
        """Return how long the timer thread may sleep before it delivers the next ticks.

        It sleeps only one tick during an election or a leadership transfer, and while reads are
        pending, because their messages may have to be resent.
        """
        driver, core = self._driver, self._core
        is_led = core.leader_id is not None and core.leadership.transferee is None
        if not is_led or driver.tracker.reads.waiting:
            return TICK_S
        # While writes are pending, wake up every STEP_S_MAX to watch the event loop. If a slow
        # write blocks the loop's thread, the timer thread starts a new thread to run the loop.
        return min(
            self._idle_sleep_s, PING_TICKS * TICK_S if driver.tracker.is_empty else STEP_S_MAX
        )

    def _tick_locked(self, ticks: int, now_s: float) -> None:
        driver, core = self._driver, self._core
        # Do not tick a follower's election timer while it writes its log. Its own slow disk is no
        # reason to doubt the leader, and it could not send vote requests before the write ends
        # anyway.
        if core.role is Role.LEADER or not core.is_writing:
            for _ in range(ticks):
                core.tick()
        if driver.lease.just_ended():
            driver.leader_changed.notify_all()
        self._report_clock_locked(now_s)
        self._update_idleness_locked(now_s)
        if not (
            driver.idleness.is_idle and core.detector.is_quiet and now_s < self._next_monitor_s
        ):
            self._next_monitor_s = now_s + IDLE_MONITOR_S
            self._monitor_locked(ticks, now_s)
        driver.after_change_locked()

    def _monitor_locked(self, ticks: int, now_s: float) -> None:
        """Check the peers, the disk and the pending requests.

        On an idle node this is called rarely, and ``ticks`` does not include the time skipped. That
        is harmless, because an idle node has nothing that could time out.
        """
        driver, core = self._driver, self._core
        core.check_invariants()
        core.monitor(ticks, int(now_s * 1000), self._probe.measure_locked(now_s))
        # A long command is logged in chunks, and its proposer may die midway. Timing out such a
        # command takes ticks, and an idle node skips ticks. So stay active while any command is
        # incomplete.
        if driver.machine.parts.progress():
            driver.idleness.note_activity()
        self._eligibility.tick_locked(ticks)
        driver.after_change_locked()
        driver.tracker.tick(ticks, now_s)
        # Close the links to servers that are not members. There are three exceptions: the leader,
        # servers that we still replicate to, and servers that are connected to us. A removed member
        # needs those links to learn of its removal.
        needed = {core.leader_id, *core.leadership.progress, *driver.links.connected}
        driver.callbacks.extend(driver.links.remove_unneeded(core.membership, needed))
        # If the system could not start a link's thread when the link was created, try again.
        driver.callbacks.extend(link.start for link in driver.links.values() if not link.is_started)
        driver.callbacks.extend(partial(log.warning, "%s", text) for text in core.take_log_events())

    def _report_clock_locked(self, now_s: float) -> None:
        """Send the peers our clock readings, each heartbeat interval or if the wall clock jumps.

        On the same schedule, a leader that is short of disk space reminds its followers of the
        shortage. This also logs when a clock skew warning begins or ends.
        """
        driver, clock = self._driver, self._driver.cluster_clock
        if clock.poll_wall_clock_jump():
            # The wall clock has jumped, so a leader may have to log a new offset between cluster
            # time and Unix time. The periodic task does that, and an idle node pauses that task. So
            # leave idle mode.
            driver.idleness.note_activity()
        elif now_s < self._next_clock_s:
            return
        self._next_clock_s = now_s + driver.config.heartbeat_interval_s
        driver.send_clock_reports_locked(driver.links)
        if driver.tracker.disk_space is not DiskSpace.PLENTY and self._core.role is Role.LEADER:
            driver.tracker.broadcast_disk_space()
        alarm = driver.clock_skew_warning
        if bool(alarm) != self._clock_is_wrong:
            self._clock_is_wrong = bool(alarm)
            text = alarm or "this machine's clock agrees with the other members' again"
            driver.callbacks.append(partial(log.warning, "%s", text))
