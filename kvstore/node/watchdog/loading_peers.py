"""Finds the members that are still loading their data, so that they are not reported as down.

Such a member has no Raft connections yet, but it answers admin requests on its peer port
(``kvstore/node/persistence/load_progress.py``). A request to a machine that is off takes seconds to time
out. So the requests run on a thread of their own, ``loading-peers``, which exists only while some
member is not connected.
"""

import threading
from collections.abc import Sequence
from contextlib import suppress

from kvstore.health.long_steps import STALLED_S
from kvstore.node.persistence.load_progress import share_in_reply
from kvstore.node.service.service import Service
from raft.core.membership import Member


class LoadingPeers:
    """Asks disconnected members whether they are still loading their data after a start.

    The answers are stored in ``HealthMonitor.loading_members``.
    """

    def __init__(self, service: Service) -> None:
        self._service = service
        self._thread: threading.Thread | None = None
        # Member name -> (the largest fraction of its keys loaded so far, when that fraction last
        # grew). This detects a member whose loading has stalled.
        self._furthest: dict[str, tuple[float, float]] = {}

    def check(self) -> None:
        """Start asking each member that is not connected whether it is loading its data.

        Does nothing while the previous round of requests still runs. The thread ``watchdog`` calls
        this.
        """
        if self._thread is not None and self._thread.is_alive():
            return
        node = self._service.node
        missing = [m for m in node.membership.members if not node.peers.is_alive(m.member_id)]
        names = {member.node_id for member in missing}
        self._furthest = {name: best for name, best in self._furthest.items() if name in names}
        if not missing:
            self._service.health.loading_members = {}
            return
        self._thread = threading.Thread(
            target=self._ask, args=[missing], name="loading-peers", daemon=True
        )
        with suppress(RuntimeError):  # no thread could be started; the next check tries again
            self._thread.start()

    def _ask(self, members: Sequence[Member]) -> None:
        shares = {}
        for member in members:
            reply = self._service.query_member(member, "STATUS") or {}
            share = share_in_reply(reply, member.member_id)
            if share is not None and self._is_advancing(member.node_id, share):
                shares[member.node_id] = share
        self._service.health.loading_members = shares

    def _is_advancing(self, name: str, share: float) -> bool:
        now_s = self._service.clock.now_s()
        if name not in self._furthest or share > self._furthest[name][0]:
            self._furthest[name] = share, now_s
        return now_s - self._furthest[name][1] < STALLED_S
