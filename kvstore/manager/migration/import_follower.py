"""``kv-cluster import --follow``: copies what changes in Redis until the applications have stopped.

Rule 1: both sides report their changed keys from before all keys are compared. If a report may have
been lost, all keys are compared again.

Rule 2: only the user knows that the applications have stopped, so only the user ends the import.
It then still waits until Redis has had no write for QUIET_S.

Rule 3: both sides close a connection whose reports are not read, so every long step reads them.

Rule 4: an import that does not catch up ends, whether its rounds stay long or it keeps starting over.
"""

import math
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from typing import Final, NoReturn

from kvstore.client import KVStoreClient
from kvstore.errors import BusyError, KVError, NoPrimaryError, NotPrimaryError, OutcomeUnknownError
from kvstore.manager.migration.change_tracking import KeyTracker, SourceChanges
from kvstore.manager.migration.copying import StaleComparisonError
from kvstore.manager.migration.import_source import ImportSource
from kvstore.manager.migration.importer import Importer
from kvstore.manager.migration.key_value_record import format_key_names
from kvstore.manager.migration.skipped_keys import SkippedKeys
from kvstore.text.progress_reports import ManagerError, Report, pluralize

QUIET_S: Final = 1.0
# After the user has asked to finish, the import fails if Redis is still written to this much later.
FINISH_TIMEOUT_S: Final = 30.0
OUTAGE_TIMEOUT_S: Final = 60.0  # long enough to outlast a failover of either side
ROUND_S_MIN: Final = 0.2
POLL_INTERVAL_S: Final = 0.5
STATUS_INTERVAL_S: Final = 5.0
CAUGHT_UP_S: Final = 3.0
# The applications stop for one or two rounds, so the switch is not offered after a longer round.
ROUND_S_MAX: Final = 15.0
GAIN_RATIO: Final = 0.8  # The import gains on Redis if its lag shrinks to this share.
ROUNDS_WITHOUT_GAIN_MAX: Final = 3
# If Redis gets new keys much faster than they are copied, those rounds would take hours, and the
# names would fill the memory. So a round is given up after this time, if twice as many keys have
# changed as it copies, and more than BACKLOG_KEYS_MAX.
BACKLOG_TIMEOUT_S: Final = ROUND_S_MAX * (ROUNDS_WITHOUT_GAIN_MAX + 1)
BACKLOG_KEYS_MAX: Final = 1_000_000
# An import ends if it has failed this often, and for OUTAGE_TIMEOUT_S, without catching up between.
FAILURES_MAX: Final = 5
_SWITCH_DESPITE_SKIPPED_KEYS: Final = (
    "The sides differ in the keys listed above, so first delete or correct those. To switch "
    "although the import will then exit with 1"
)
_OUTAGES: Final = (OSError, BusyError, NoPrimaryError, NotPrimaryError, OutcomeUnknownError)


def check_can_be_followed(redis: ImportSource) -> None:
    """Raise ManagerError unless the source can report all its changes. Also raises OSError."""
    try:
        if redis.cluster_id is not None:
            raise KVError("it is a KV Store")
        if redis.replica_of:
            raise ManagerError(
                f"{redis.address} can't be followed: it is a replica, so it can't tell whether it "
                f"has the last writes. Run the same command with its master, {redis.replica_of}"
            )
        with ExitStack() as to_close:
            SourceChanges(redis, to_close)
        redis.libraries()
        redis.hash_stream_states([b"any name"])
    except (KVError, StaleComparisonError) as error:
        raise ManagerError(
            f"{redis.address} can't be followed: {str(error).rstrip('.')}. Import without --follow, "
            "stop your applications, and import again"
        ) from error


class RoundTrend:
    """Tells whether rounds that are too long for a switch are getting shorter."""

    def __init__(self) -> None:
        self._gained_s = math.inf  # the duration of the last long round that was a gain
        self._without_gain_count = 0

    @property
    def is_stalled(self) -> bool:
        return self._without_gain_count >= ROUNDS_WITHOUT_GAIN_MAX

    def record(self, round_s: float) -> None:
        if round_s <= ROUND_S_MAX:
            self._gained_s, self._without_gain_count = math.inf, 0
        elif round_s < self._gained_s * GAIN_RATIO:
            self._gained_s, self._without_gain_count = round_s, 0
        else:
            self._without_gain_count += 1


class Follower:
    """Keeps this cluster equal to Redis, apart from the keys in ``skipped``."""

    def __init__(
        self,
        redis: ImportSource,
        client: KVStoreClient,
        importer: Importer,
        skipped: SkippedKeys,
        report: Report,
        should_finish: Callable[[], bool],
    ) -> None:
        self._redis = redis
        self._client = client
        self._importer = importer
        self._skipped = skipped
        self._report = report
        self._should_finish = should_finish
        self._is_finishing = False
        self._names_here: set[bytes] = set()  # reported by this cluster, and not checked yet
        self._polled_s = -math.inf  # when both sides last reported their changes
        self._status, self._status_s = "", -math.inf  # the last status line, and its time
        self._behind_s = math.inf  # after the last round
        self._skipped_count = 0  # as last reported
        # How often the import has failed since it last offered the switch, and when it first did.
        self._failures_count, self._first_failure_s = 0, math.inf

    def run(self) -> None:
        """Return once the user has asked to finish, and all writes are copied.

        Raises ManagerError or KVError.
        """
        self._report(
            f"Copying all keys of {self._redis.address}. Your applications can keep running."
        )
        last_why, failed_s = "", -math.inf
        while True:
            try:
                with ExitStack() as to_close:
                    self._follow(to_close)
                break
            except (StaleComparisonError, *_OUTAGES) as error:
                why = str(error).rstrip(".")
                if isinstance(error, OSError):
                    why = f"a connection to Redis or to this cluster has failed ({why})"
                if self._polled_s >= failed_s:  # This is a new outage.
                    failed_s = time.monotonic()
                if time.monotonic() - failed_s > OUTAGE_TIMEOUT_S:
                    raise ManagerError(
                        f"the two sides may differ: {why}. To continue, run the same command. If Redis "
                        "has a new address, first put that into the name of the file redis-*.imported"
                    ) from error
                self._count_failure(why)
                if why != last_why or self._status:
                    self._report(
                        f"All keys are compared again, so keep your applications on Redis: {why}."
                    )
                last_why, self._status = why, ""
                time.sleep(ROUND_S_MIN)
                self._redis.reconnect()
        self._importer.delete_helper_keys()

    def _count_failure(self, why: str) -> None:
        """Raise ManagerError if the import keeps failing before it has caught up."""
        self._failures_count += 1
        self._first_failure_s = min(self._first_failure_s, time.monotonic())
        is_lasting = time.monotonic() - self._first_failure_s > OUTAGE_TIMEOUT_S
        if is_lasting and self._failures_count >= FAILURES_MAX:
            raise ManagerError(
                f"the import can't catch up, because it had to start over {self._failures_count} "
                f"times. The last reason: {why}. Keep your applications on Redis, remove that "
                "cause, and run the same command again"
            )

    def _follow(self, to_close: ExitStack) -> None:
        changes = SourceChanges(self._redis, to_close)
        began_s = time.monotonic()
        self._names_here.clear()
        self._importer.copy_functions()
        self._importer.compare_all(partial(self._poll, changes, None))
        self._report(
            f"All keys were copied in {time.monotonic() - began_s:.1f} s. Checking the copy."
        )
        here = KeyTracker(to_close.enter_context(closing(self._client.open_connection())))
        here.fetch_names()
        found = self._importer.find_changed_here(partial(self._poll, changes, here))
        self._names_here |= found
        self._copy_changes(changes, here, began_s)

    def _poll(self, changes: SourceChanges, here: KeyTracker | None) -> None:
        """Collect the names that both sides have reported, unless that was done a moment ago."""
        if time.monotonic() - self._polled_s > POLL_INTERVAL_S:
            changes.poll()
            if here:
                self._names_here |= here.fetch_names()
            self._polled_s = time.monotonic()
            self._notice_finish()

    def _poll_in_round(
        self, changes: SourceChanges, here: KeyTracker, began_s: float, names_count: int
    ) -> None:
        """Poll, and raise ManagerError if the changes far outgrow this round's ``names_count``."""
        self._poll(changes, here)
        is_outgrown = changes.names_count > max(2 * names_count, BACKLOG_KEYS_MAX)
        if (
            is_outgrown
            and time.monotonic() - began_s > BACKLOG_TIMEOUT_S
            and not self._is_finishing
        ):
            self._give_up(f"{pluralize(changes.names_count, 'changed key')} piled up")

    def _give_up(self, evidence: str) -> NoReturn:
        self._importer.delete_helper_keys()
        raise ManagerError(
            f"the import can't catch up, because Redis changes too fast: {evidence}. Keep your "
            "applications on Redis, and run the same command when they write less. Or stop them "
            "first, and then run it"
        )

    def _copy_changes(self, changes: SourceChanges, here: KeyTracker, copied_s: float) -> None:
        """Copy in rounds until the end. Redis' writes up to the time ``copied_s`` are here already."""
        written_s = time.monotonic()  # when the last round with a write began
        give_up_s = self._behind_s = math.inf
        trend, round_s = RoundTrend(), 0.0
        while True:
            self._notice_finish()
            is_finishing, began_s = self._is_finishing, time.monotonic()
            # A master that is getting its first slot has keys already, but is not tracked yet.
            if is_finishing and (why := self._redis.describe_migrating_slots()):
                raise StaleComparisonError(why)
            names, checks_streams = changes.take()
            names_here, self._names_here = self._names_here | here.fetch_names(), set()
            self._polled_s = time.monotonic()
            poll = partial(self._poll_in_round, changes, here, began_s, len(names))
            # Postponing keys after a long round would make the next one look like a gain.
            postpones = not is_finishing and round_s <= ROUND_S_MAX
            written = self._importer.copy_changed(
                names,
                names_here,
                poll,
                checks_streams=checks_streams,
                postpones_large=postpones,
            )
            if self._importer.copy_functions(checks_here=is_finishing):
                written.append(b"FUNCTION")
            if written:
                written_s = began_s
            is_quiet = began_s - written_s >= QUIET_S
            if is_finishing and is_quiet:
                self._report(
                    f"Redis has had no write for {began_s - written_s:.0f} s.{self._describe_clients()}"
                )
                return
            if written and began_s > give_up_s:
                self._importer.delete_helper_keys()
                raise ManagerError(
                    f"the two sides are not equal: Redis is still being written to, such as {format_key_names(written)}. "
                    "Run the same command again, and stop all applications before you end it"
                )
            if is_finishing:
                give_up_s = min(give_up_s, time.monotonic() + FINISH_TIMEOUT_S)
            round_s = time.monotonic() - began_s
            trend.record(round_s)
            if trend.is_stalled and not self._is_finishing:
                self._give_up(f"the last changes took {round_s:.0f} s to copy")
            self._show_status(time.monotonic() - copied_s, round_s, written, is_quiet)
            copied_s = began_s
            time.sleep(max(began_s + ROUND_S_MIN - time.monotonic(), 0))

    def _notice_finish(self) -> None:
        if not self._is_finishing and self._should_finish():
            self._is_finishing = True
            self._report(
                "Finishing as soon as your applications have stopped, and all writes are copied. "
                "Ctrl-C again aborts."
            )

    def _show_status(
        self, behind_s: float, round_s: float, written: list[bytes], is_quiet: bool
    ) -> None:
        """Report how far behind the copy is, and when it is time to stop the applications."""
        # If large keys keep changing, the rounds stop getting shorter before they are short.
        is_catching_up = CAUGHT_UP_S < behind_s < self._behind_s * GAIN_RATIO
        self._behind_s = behind_s
        if is_catching_up:
            self._report(f"Catching up: {behind_s:.1f} s behind Redis.")
            return
        if round_s > ROUND_S_MAX and not self._is_finishing:
            self._report(
                f"{behind_s:.1f} s behind Redis, which is too far to switch. Keep your "
                "applications running."
            )
            self._status = ""
            return
        if self._status and time.monotonic() - self._status_s < STATUS_INTERVAL_S:
            return
        if len(self._skipped) != self._skipped_count:
            self._skipped_count = len(self._skipped)
            self._report(self._skipped.save() or "No key is left out any more.")
        if not self._is_finishing:
            self._failures_count, self._first_failure_s = 0, math.inf
            lag = "Nothing changes in Redis" if is_quiet else f"{behind_s:.1f} s behind Redis"
            if count := self._importer.postponed_count:
                lag = (
                    f"{behind_s:.1f} s behind Redis, with {pluralize(count, 'large, busy key')} "
                    "left for the stop"
                )
            switch = _SWITCH_DESPITE_SKIPPED_KEYS if self._skipped_count else "To switch"
            status = f"{lag}. {switch}, stop your applications, then press Ctrl-C or send SIGTERM."
        elif written:
            status = f"Redis' last writes were to keys such as {format_key_names(written)}."
        else:
            return
        if status != self._status:
            self._report(status)
        self._status, self._status_s = status, time.monotonic()

    def _describe_clients(self) -> str:
        """Return a warning if the source has other clients than our two connections to each master."""
        counts = [
            master.info("clients").get("connected_clients", 0) for master in self._redis.masters()
        ]
        others = sum(max(int(count) - 2, 0) for count in counts)
        return (
            f" It still has {pluralize(others, 'other client')}, whose later writes are not copied."
            if others
            else ""
        )
