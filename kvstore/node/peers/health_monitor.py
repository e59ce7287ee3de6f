"""``HealthMonitor``: tracks how long a node's problems last, logs them, and shares them with peers.

Rule 1: a problem is logged, and sent to the other nodes, only once two checks in a row have found
it. A node that has just woken up, or is in an election, briefly sees problems that don't matter.

Rule 2: a node that has problems repeats its report, and the others forget a report that is not
repeated. So a lost message or a dead node leaves no stale report, and a healthy cluster sends
nothing.

``kvstore/health/`` decides what counts as a problem. One thread calls ``update``, and any thread
may call the other methods.
"""

import json
import logging
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from kvstore.health.codes import Code
from kvstore.health.problems import Problem, from_json, to_json
from kvstore.store.state.entry_payload import encode_payload
from kvstore.text.manual_links import complete_commands
from raft.node import RaftNode
from raft.status import NodeStatus
from raft.util.json_input import parse_json

log = logging.getLogger(__name__)

HEALTH_MESSAGE: Final = b"HEALTH"  # the app message type
EXPIRY_S: Final = 3.5  # a report, normally sent each second, expires after this
# These problems need an operator, so they are logged as errors. The others may pass by themselves,
# and are logged at a lower level.
_ERRORS: Final = frozenset(
    (
        *(Code.STRANDED, Code.TWO_CLUSTERS, Code.CERTIFICATE, Code.PASSWORD_FILE),
        *(Code.BACKUP_FAILS, Code.BACKUP_COPY_FAILS, Code.NODE_CLOSED),
    )
)


class PeerReport(NamedTuple):
    """The problems that another node has reported."""

    problems: Sequence[Problem]
    failures_tolerated: int
    received_s: float


class HealthMonitor:
    """Follows a node's problems over time, and exchanges them with the other nodes."""

    def __init__(self, node: RaftNode) -> None:
        self._node = node
        self._clock = node.clock
        # The latest results of the health checks that run on other threads. Maps a problem code to
        # the problem's text, or to "" if all is well.
        self.alarms: dict[Code, str] = {}
        # For each member that is starting, by name, the fraction of its keys that it has loaded.
        # The mapping is replaced, never changed in place.
        self.loading_members: Mapping[str, float] = {}
        # The time at which this node took charge of the backups, or None if it is not in charge.
        self.backup_duty_since_s: float | None = None
        self._since: dict[object, int | None] = {}  # when each current problem began, by its key
        self._logged: dict[object, Problem] = {}
        self._peer_reports: dict[str, PeerReport] = {}  # by node name
        # Whether the last report listed problems. If so, another report must follow to clear them.
        self._has_reported = False

    def set_alarm(self, code: Code, text: str) -> None:
        """Record what a check has found. An empty text clears it."""
        self.alarms[code] = text

    def dated(self, problems: Iterable[Problem]) -> list[Problem]:
        """Return these problems, each with ``since`` set to the time when it was first seen."""
        now = int(time.time())
        return [replace(each, since=self._since.get(each.key, now)) for each in problems]

    @property
    def peer_reports(self) -> dict[str, PeerReport]:
        """The other nodes' current reports, by name."""
        oldest_s = self._clock.now_s() - EXPIRY_S
        reports = sorted(self._peer_reports.copy().items())
        return {name: each for name, each in reports if each.received_s > oldest_s}

    def on_message(self, node_id: bytes, failures_tolerated: bytes, problems: bytes) -> None:
        """Store the health report (its problems and failure tolerance) that another node sent."""
        report = from_json(parse_json(problems)), int(failures_tolerated), self._clock.now_s()
        self._peer_reports[node_id.decode()] = PeerReport(*report)

    def update(
        self, status: NodeStatus, own: Sequence[Problem], from_primary: Sequence[Problem]
    ) -> None:
        """Log and report this node's health problems.

        ``own`` has the problems that this node has found itself. ``from_primary`` has the problems
        that the primary has found with this node.
        """
        lasting = [each for each in own if each.key in self._since]
        self._since = {each.key: each.since for each in own}
        self._log_changes({each.key: each for each in (*from_primary, *lasting)})
        if lasting or self._has_reported:
            self._send_report(status, lasting)

    def _log_changes(self, current: dict[object, Problem]) -> None:
        for key, each in current.items():
            if key not in self._logged:
                level = logging.WARNING if each.degrades else logging.INFO
                level = logging.ERROR if each.code in _ERRORS else level
                # Put the problem's code into the format string. The log is rate-limited per format
                # string, so a flood of one problem then can't hide another.
                text = f"problem began code={each.code} nodes=%s: %s. %s"
                log.log(level, text, ",".join(each.nodes), each.text, complete_commands(each.cure))
        for key, each in self._logged.items():
            if key not in current:
                seconds = int(time.time()) - (each.since or 0)
                text = f"problem ended code={each.code} nodes=%s seconds=%d"
                log.info(text, ",".join(each.nodes), seconds)
        self._logged = current

    def _send_report(self, status: NodeStatus, problems: Sequence[Problem]) -> None:
        self._has_reported = bool(problems)
        me, tolerated = status.identity.node_id.encode(), b"%d" % status.failures_tolerated
        args = HEALTH_MESSAGE, me, tolerated, json.dumps(to_json(problems)).encode()
        message = encode_payload(0, args)
        # Send to each member separately, because ``broadcast`` skips the witness, which needs the
        # report too.
        for each in status.members:
            self._node.peers.send(each.member.member_id, message)
