"""``AdminChanges``: puts an administrative change into effect at all nodes before it is answered.

Users, pauses, settings and the like are replicated through the log, and each node applies an entry
a little later than the primary. That can't affect writes, messages and linearizable reads, which are
ordered by the log. But a node decides some things from its own state, such as who may log in,
subscribe or read stale data. So a command that has made such a change calls ``announce`` before it
replies:

1. It sends every node a *notice* with the log index of the change. A node is *behind* from the
   arrival of the notice until it has applied that index. Each node passes the notice on, so that it
   also reaches a node whose link to the sender is broken.
2. It sends a cluster query, which a node answers once it is no longer behind.

Rule 1: the command never waits long. A node that is behind answers after APPLY_WAIT_S anyway. A
silent node is waited for once, as by any cluster query.

Rule 2: a node that is behind does not act on its outdated state. Its clients' commands first wait
for it to catch up (``RequestRunner.catch_up_before``). This covers a node that lags, and one that
finds the notice when it wakes from a hang.

A node that is cut off from all others gets no notice: see docs/adr/0027.
"""

import threading
from collections import deque
from collections.abc import Callable
from typing import Final

from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.node.service.barriers import Barrier
from kvstore.store.state.entry_payload import encode_payload
from kvstore.store.state.migration import MIGRATION_KEY
from kvstore.store.state.pause import PAUSE_KEY
from kvstore.store.state.system_keys import LIBRARIES, SCRIPTS_FLUSHED, SETTINGS, USER
from kvstore.version import ADMIN_CHANGES_LEVEL
from raft.node import RaftNode

CHANGE_MESSAGE: Final = b"CHANGED"  # the app message type of a notice
# How long a node that is behind delays its answer. This must be shorter than a query's timeout.
APPLY_WAIT_S: Final = 0.5
# The system keys whose changes are announced. Scripts of SCRIPT LOAD are not among them, because a
# node that lacks a script forwards EVALSHA to the primary.
_ANNOUNCED_KEYS: Final = USER, PAUSE_KEY, MIGRATION_KEY, SETTINGS, LIBRARIES, SCRIPTS_FLUSHED


class AdminChanges:
    """Announces this node's administrative changes, and catches up with those of other nodes."""

    def __init__(
        self,
        node: RaftNode,
        machine: StoreMachine,
        barrier: Barrier,
        *,
        query_peers: Callable[[], object],
    ) -> None:
        """``barrier`` makes this node catch up, and ``query_peers`` runs ``wait_until_applied``
        on all other nodes.
        """
        self._node, self._machine, self._barrier = node, machine, barrier
        self._query_peers = query_peers
        # An index at or after the last change that this node has applied, and the last such index
        # that it has announced.
        self._changed_index, self._announced_index = machine.store.applied_index, 0
        self._sent_index = 0  # the index in the last notice that this node has sent or passed on
        # Only the event loop changes the following fields.
        self.is_behind = False
        self._is_current = threading.Event()  # It is set while ``is_behind`` is False.
        self._is_current.set()
        # The notices that this node has yet to apply, as (log index, time of arrival).
        self._notices: deque[tuple[int, float]] = deque()
        self._behind_since_s = 0.0  # when the oldest of them arrived
        machine.local.system_key_hooks.add(self._record_change, *_ANNOUNCED_KEYS)

    def _record_change(self) -> None:
        self._changed_index = self._machine.store.applied_index

    def _send_notice(self, index: int) -> None:
        """Tell the other nodes of a change, unless this node has done so. Any thread."""
        if index > self._sent_index:
            notice = encode_payload(0, [CHANGE_MESSAGE, b"%d" % index])
            self._node.peers.broadcast(notice, level=ADMIN_CHANGES_LEVEL)
            self._sent_index = index

    # ---- A client's thread ----

    def announce(self) -> None:
        """Wait until the changes that this node has applied hold at the other nodes too.

        Call this even if the command found nothing to change. Another client may just have made the
        same change, and still be waiting for its reply.
        """
        index = self._changed_index
        if index > self._announced_index:
            self._send_notice(index)
            self._query_peers()
            self._announced_index = index

    # ---- Thread cluster-query ----

    def wait_until_applied(self) -> None:
        """Wait while this node is behind, unless it has been so for APPLY_WAIT_S."""
        self._node.clock.wait_until(self._behind_since_s + APPLY_WAIT_S, self._is_current.wait)

    # ---- Thread server-cron ----

    @property
    def needs_cron(self) -> bool:
        return self.is_behind

    def cron(self) -> None:
        """Check on a node that is still behind, because its barrier may have failed."""
        self._node.call_soon(self._update)

    # ---- Thread raft-loop ----

    def on_notice(self, index: bytes) -> None:
        """Begin to catch up with a change that another node has announced."""
        self._send_notice(int(index))
        known_index = self._notices[-1][0] if self._notices else self._machine.notified_index
        if int(index) <= known_index:
            return
        self._notices.append((int(index), self._node.clock.now_s()))
        self._update()
        # The barrier also makes the primary send the entry and its commit without the usual delay.
        self._barrier.start(lambda _: self._node.call_soon(self._update))

    def _update(self) -> None:
        """Forget the notices that are applied."""
        notices, applied_index = self._notices, self._machine.notified_index
        while notices and notices[0][0] <= applied_index:
            notices.popleft()
        if not notices:
            self.is_behind = False
            self._is_current.set()
            return
        self._behind_since_s, self.is_behind = notices[0][1], True
        self._is_current.clear()
