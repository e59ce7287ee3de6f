"""``DependencyMonitor``: which members have Lua and the other dependencies, and what follows.

Rule 1: a node tells a peer its dependencies when they change, and again whenever the peer may have
missed a message. So the nodes of a stable cluster send nothing.
Rule 2: a member with Lua has a higher Raft priority than one without, so a primary without Lua
hands over (``raft/core/transfer_policy.py``). A member that has said nothing, or is stopping, has
no priority.
Rule 3: what a member has said holds until it says something else. So a lack remains a problem
while the nodes that have the dependency are down.

The thread ``server-cron`` calls ``announce``, and any thread may call the other methods.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from typing import Final

from kvstore.errors import BadRequestError, KVError
from kvstore.health.codes import Code
from kvstore.health.dependencies import (
    LUA,
    METRICS,
    OK,
    Dependencies,
    dependency_problems,
    list_missing,
    parse_dependencies,
)
from kvstore.health.problems import Problem
from kvstore.persistence.state_machine import StoreMachine
from kvstore.state.entry_payload import encode_payload
from kvstore.state.system_keys import LIBRARIES, SCRIPTS_FLUSHED
from kvstore.version import NOTICES_LEVEL
from raft.core.errors import NoLeaderError, RaftError
from raft.core.membership import Member, MemberId
from raft.node import RaftNode
from raft.util.json_input import parse_json

DEPENDENCIES_MESSAGE: Final = b"DEPENDENCIES"  # the app message's type
_LUA_CURE: Final = "run pip install lupa in its environment, and restart it"


class DependencyMonitor:
    """Exchanges the dependencies with the other nodes, and keeps a node without Lua from leading."""

    def __init__(self, node: RaftNode, machine: StoreMachine) -> None:
        self._node, self._machine = node, machine
        # Guards changes of the next two fields, and keeps the priorities in step with them. Both
        # are replaced and never changed in place, so readers need no lock.
        self._lock = threading.Lock()
        self._by_member: dict[MemberId, Dependencies] = {}  # includes this node
        self._stopping: frozenset[MemberId] = frozenset()
        # What each peer was last sent, and the link's count of gaps at that time.
        self._sent: dict[MemberId, tuple[Dependencies, int]] = {}
        # The version of the key SCRIPTS_FLUSHED when a script was last refused; None if none was.
        self._refused_at_flush: int | None = None
        self.has_refused_metrics = False
        # Set when a script worker has failed to start. The watchdog then checks the machine again.
        self.needs_check = False

    @property
    def own(self) -> Dependencies:
        """This node's dependencies."""
        return self._by_member.get(self._node.identity.member_id, {})

    def set_own(self, dependencies: Dependencies) -> None:
        """Record the results of a check of this machine."""
        if dependencies.get(LUA) == OK:
            self._refused_at_flush = None
        if dependencies != self.own:
            self.has_refused_metrics &= dependencies.get(METRICS) != OK
            self._record(self._node.identity.member_id, dependencies)

    # ---- Messages ----

    def announce(self) -> None:
        """Send this node's dependencies to each peer that may not know them."""
        own, peers = self.own, self._node.peers
        for member_id, gaps_count in peers.message_gaps.items():
            if self._sent.get(member_id) != (own, gaps_count):
                me = self._node.identity.member_id.encode()
                message = encode_payload(0, (DEPENDENCIES_MESSAGE, me, json.dumps(own).encode()))
                if peers.send(member_id, message, level=NOTICES_LEVEL):
                    self._sent[member_id] = own, gaps_count

    def on_message(self, member_id: bytes, dependencies: bytes) -> None:
        self._record(member_id.decode(), parse_dependencies(parse_json(dependencies)))

    def on_stopping(self, member_id: MemberId) -> None:
        """Take a member's priority away until its next start, so that it is not made the primary."""
        with self._lock:
            self._stopping |= {member_id}
            self._set_priorities_locked()

    def _record(self, member_id: MemberId, dependencies: Dependencies) -> None:
        with self._lock:
            self._by_member = self._by_member | {member_id: dependencies}
            self._stopping -= {member_id}
            self._set_priorities_locked()

    def _set_priorities_locked(self) -> None:
        self._node.internal.set_priorities(
            {
                member_id: int(each[LUA] == OK)
                for member_id, each in self._by_member.items()
                if LUA in each and member_id not in self._stopping
            }
        )

    # ---- Consequences ----

    def explain_worker_failure(self, error: KVError) -> KVError | RaftError:
        """Return the error for scripts that did not run because no script worker could start.

        If this primary is about to hand over, the scripts wait for the next one.
        """
        self.needs_check = True
        self._refused_at_flush = self._machine.store.system_version(SCRIPTS_FLUSHED)
        if (why := list_missing(self.own).get(LUA)) is None:
            return error
        if self._node.internal.is_yielding:
            return NoLeaderError("the primary has no Lua, and is handing over")
        name = self._node.identity.node_id
        return BadRequestError(f"{name} is the primary, but {why}: {_LUA_CURE}")

    def check_failover(self, target: Member | None) -> None:
        """Raise BadRequestError if a failover to ``target``, or to any voter, would be undone."""
        node = self._node
        has_lua = {
            each: self._by_member.get(each.member_id, {}).get(LUA)
            for each in node.membership.full.members
            if each.voter and node.peers.is_alive(each.member_id)
        }
        others = (each for each in has_lua if each.member_id != node.identity.member_id)
        targets = [each for each in others if target in (None, each)]
        all_lack = all(has_lua[each] not in (None, OK) for each in targets)
        if node.is_leader and targets and all_lack and OK in has_lua.values():
            raise BadRequestError(
                f"{targets[0].node_id} lacks Lua, and would give the leadership away: {_LUA_CURE}"
            )

    def find_problems(self) -> Iterator[Problem]:
        """Yield this node's problems."""
        own, node = self.own, self._node
        if not list_missing(own):
            return
        store, name = self._machine.store, node.identity.node_id
        has_refused = self._refused_at_flush == store.system_version(SCRIPTS_FLUSHED)
        uses_lua = bool(has_refused or store.scripts or store.system_version(LIBRARIES))
        uses = {LUA: uses_lua, METRICS: self.has_refused_metrics}
        used = [each for each, is_used in uses.items() if is_used]
        others = (self._by_member.get(each.member_id, {}) for each in node.membership.members)
        yield from dependency_problems(name, own, others, used)
        if has_refused and node.is_leader and (why := list_missing(own).get(LUA)):
            yield Problem.of(Code.SCRIPTS_REFUSED, why, name)
