"""``DependencyMonitor``: which members have Lua and the other dependencies, and what follows.

Rule 1: a node tells a peer its dependencies when they change, and again whenever the peer may have
missed a message. So the nodes of a stable cluster send nothing.
Rule 2: a member with Lua has a higher Raft priority than one without, so a handover prefers it
(``raft/core/transfer_policy.py``). A member that has said nothing, or is stopping, has no priority.
This node has one only while scripts need it. So a primary without Lua hands over when it gets a
script, and a cluster that runs no scripts keeps its primary.
Rule 3: what a member has said holds until it says something else. So a lack remains a problem
while the nodes that have the dependency are down. Only a lack is forgotten when another process
runs in that member's place, because that may be a node of level 11 that says nothing.

The thread ``server-cron`` calls ``cron``, and any thread may call the other methods.
"""

import threading
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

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
from kvstore.node.peers.announcer import Announcer
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.store.state.system_keys import LIBRARIES, SCRIPTS_FLUSHED
from raft.core.errors import NoLeaderError, RaftError
from raft.core.membership import Member, MemberId
from raft.node import RaftNode
from raft.util.json_input import parse_json

DEPENDENCIES_MESSAGE: Final = b"DEPENDENCIES"  # the app message's type
_LUA_CURE: Final = "run pip install lupa in its environment, and restart it"


class _Report(NamedTuple):
    """What one process of a member has said."""

    boot_id: str
    dependencies: Dependencies


class DependencyMonitor:
    """Exchanges the dependencies with the other nodes, and lets scripts find a primary with Lua."""

    def __init__(
        self, node: RaftNode, machine: StoreMachine, has_script_worker: Callable[[], bool]
    ) -> None:
        self._node, self._machine, self._has_script_worker = node, machine, has_script_worker
        # Guards changes of the next four fields, and keeps the priorities in step with them. They
        # are replaced and never changed in place, so readers need no lock.
        self._lock = threading.Lock()
        self._reports: dict[MemberId, _Report] = {}  # includes this node's
        self._outdated: frozenset[str] = frozenset()  # the boot ids of the reports to forget
        self._stopping: frozenset[MemberId] = frozenset()
        self._own_priority: int | None = None
        self._announcer = Announcer(node, DEPENDENCIES_MESSAGE)
        # A refused script is a problem until the next SCRIPT FLUSH, which changes the version of the
        # key SCRIPTS_FLUSHED. This is that version at the last refusal, or None if there was none.
        self._refused_at_flush: int | None = None
        self._refused_in_term: int | None = None  # the Raft term of that refusal
        self.has_refused_metrics = False
        # Set when a script worker has failed to start. The watchdog then checks the machine again.
        self.has_worker_failed = False

    @property
    def own(self) -> Dependencies:
        """This node's dependencies."""
        return self._reported_by(self._node.identity.member_id)

    def _reported_by(self, member_id: MemberId) -> Dependencies:
        report = self._reports.get(member_id)
        return {} if report is None or report.boot_id in self._outdated else report.dependencies

    def set_own(self, dependencies: Dependencies) -> None:
        """Record the results of a check of this machine."""
        if dependencies.get(LUA) == OK:
            self._refused_at_flush = None
        if dependencies != self.own:
            self.has_refused_metrics &= dependencies.get(METRICS) != OK
            self._record(self._node.identity.member_id, _Report(self._node.boot_id, dependencies))

    # ---- Messages ----

    def cron(self) -> None:
        """Tell the peers what they may not know, and forget the lacks of processes that are gone."""
        self._announcer.announce(self.own, self._node.boot_id)
        outdated = frozenset(
            boot_id
            for member_id, (boot_id, dependencies) in self._reports.items()
            if list_missing(dependencies)
            and self._node.peers.is_alive(member_id, except_boot_id=boot_id)
        )
        if outdated != self._outdated or self._find_own_priority() != self._own_priority:
            with self._lock:
                self._outdated = outdated
                self._set_priorities_locked()

    def on_message(self, member_id: bytes, boot_id: bytes, dependencies: bytes) -> None:
        report = _Report(boot_id.decode(), parse_dependencies(parse_json(dependencies)))
        self._record(member_id.decode(), report)

    def on_stopping(self, member_id: MemberId) -> None:
        """Take a member's priority away until its next start, so that it is not made the primary."""
        with self._lock:
            self._stopping |= {member_id}
            self._set_priorities_locked()

    def _record(self, member_id: MemberId, report: _Report) -> None:
        with self._lock:
            self._reports = self._reports | {member_id: report}
            self._stopping -= {member_id}
            self._set_priorities_locked()

    def _set_priorities_locked(self) -> None:
        priorities = {
            member_id: int(lua == OK)
            for member_id in self._reports.keys() - self._stopping
            if (lua := self._reported_by(member_id).get(LUA))
        }
        self._own_priority = self._find_own_priority()
        if self._own_priority is None:
            priorities.pop(self._node.identity.member_id, None)
        self._node.internal.set_priorities(priorities)

    def _find_own_priority(self) -> int | None:
        """Return this node's priority, or None if no script depends on which node leads."""
        lua = self.own.get(LUA)
        if self._has_script_worker():
            # Nodes that share an installation lose Lua together, and notice it one by one. A
            # handover would then stop the scripts that the running worker can still serve.
            return 1 if lua == OK else None
        is_needed = self._refused_in_term == self._node.term
        return 0 if is_needed and lua not in (None, OK) else None

    # ---- Consequences ----

    def explain_worker_failure(self, error: KVError) -> KVError | RaftError:
        """Return the error for scripts that did not run because no script worker could start.

        If this primary is about to hand over, the scripts wait for the next one.
        """
        self.has_worker_failed, self._refused_in_term = True, self._node.term
        self._refused_at_flush = self._machine.store.system_version(SCRIPTS_FLUSHED)
        if (why := list_missing(self.own).get(LUA)) is None:
            return error
        with self._lock:
            self._set_priorities_locked()
        if self._node.internal.expects_other_leader:
            return NoLeaderError("the primary has no Lua, and is handing over")
        name = self._node.identity.node_id
        return BadRequestError(f"{name} is the primary, but {why}: {_LUA_CURE}")

    def check_failover(self, target: Member | None) -> None:
        """Raise BadRequestError if a failover to ``target``, or to any voter, needlessly loses Lua.

        The only node with Lua may hand over to one without, unless it runs scripts.
        """
        node = self._node
        has_lua = {
            each: self._reported_by(each.member_id).get(LUA)
            for each in node.membership.full.members
            if each.voter and node.peers.is_alive(each.member_id)
        }
        others = [each for each in has_lua if each.member_id != node.identity.member_id]
        targets = [each for each in others if target in (None, each)]
        all_lack = all(has_lua[each] not in (None, OK) for each in targets)
        has_better = self._find_own_priority() == 1 or OK in map(has_lua.get, others)
        if node.is_leader and targets and all_lack and has_better:
            raise BadRequestError(
                f"{targets[0].node_id} lacks Lua, and would hand over at a script: {_LUA_CURE}"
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
        others = (self._reported_by(each.member_id) for each in node.membership.members)
        yield from dependency_problems(name, own, others, used)
        if has_refused and node.is_leader and (why := list_missing(own).get(LUA)):
            yield Problem.of(Code.SCRIPTS_REFUSED, why, name)
