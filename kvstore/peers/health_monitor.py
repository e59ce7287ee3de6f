"""``HealthMonitor``: since when a node's problems last, their log lines, and the other nodes' reports.

Rule 1: a problem is logged, and sent to the other nodes, once two checks in a row have found it. A
node that has just woken, or is in an election, briefly finds some that concern nobody.
Rule 2: a node that has problems repeats its report, and the others forget it if it does not. So a
lost message or a dead node leaves nothing behind, and a healthy cluster sends nothing.

``kvstore/health/`` decides what a problem is. One thread calls ``update``; any may call the rest.
"""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from kvstore.health.codes import Code
from kvstore.health.problems import Problem, from_json, to_json
from kvstore.state.entry_payload import encode_payload
from kvstore.version import HEALTH_REPORTS_LEVEL
from raft.node import RaftNode
from raft.status import NodeStatus
from raft.util.json_input import parse_json

log = logging.getLogger(__name__)

HEALTH_MESSAGE: Final = b"HEALTH"  # the app message type
EXPIRY_S: Final = 3.5  # of a report, which is repeated each second
# What no election and no client can cure. The other flaws come and go, and are logged as warnings.
_ERRORS: Final = frozenset(
    (
        *(Code.STRANDED, Code.TWO_CLUSTERS, Code.CERTIFICATE, Code.PASSWORD_FILE),
        *(Code.BACKUP_FAILS, Code.BACKUP_COPY_FAILS),
    )
)


class PeerReport(NamedTuple):
    """What another node has observed."""

    problems: Sequence[Problem]
    failures_tolerated: int
    received_s: float


class HealthMonitor:
    """Follows a node's problems over time, and exchanges them with the other nodes."""

    def __init__(self, node: RaftNode) -> None:
        self._node = node
        self._clock = node.clock
        self.alarms: dict[Code, str] = {}  # the findings of checks on other threads; "" for none
        # The share of its keys that each starting member has loaded, by name. Replaced as a whole.
        self.loading_members: Mapping[str, float] = {}
        self.backup_duty_since_s: float | None = None  # None: another node makes the backups
        self._since: dict[object, int | None] = {}  # of the last check's problems, by their key
        self._logged: dict[object, Problem] = {}
        self._peer_reports: dict[str, PeerReport] = {}  # by node name
        self._has_reported = False  # the last report had problems, so another must end them

    def set_alarm(self, code: Code, text: str) -> None:
        """Record what a check has found. An empty text clears it."""
        self.alarms[code] = text

    def dated(self, problems: Iterable[Problem]) -> list[Problem]:
        """The problems that this node observes now, each with the time of its beginning."""
        now = int(time.time())
        return [replace(each, since=self._since.get(each.key, now)) for each in problems]

    @property
    def peer_reports(self) -> dict[str, PeerReport]:
        """The other nodes' current reports, by name."""
        oldest_s = self._clock.now_s() - EXPIRY_S
        reports = sorted(self._peer_reports.copy().items())
        return {name: each for name, each in reports if each.received_s > oldest_s}

    def on_message(self, node_id: bytes, failures_tolerated: bytes, problems: bytes) -> None:
        """Keep another node's report."""
        report = from_json(parse_json(problems)), int(failures_tolerated), self._clock.now_s()
        self._peer_reports[node_id.decode()] = PeerReport(*report)

    def update(
        self, status: NodeStatus, own: Sequence[Problem], from_primary: Sequence[Problem]
    ) -> None:
        """Process a check's result. ``from_primary`` is what the primary knows about this node."""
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
                # The code is in the format, so that each problem has its own rate limit.
                text = f"problem began code={each.code} nodes=%s: %s. %s"
                log.log(level, text, ",".join(each.nodes), each.text, each.cure)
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
        for each in status.members:  # a broadcast would leave out the witness
            self._node.peers.send(each.member.member_id, message, level=HEALTH_REPORTS_LEVEL)
