"""Decides whether a node without a cluster founds one, restores one, joins, waits or refuses.

``Bootstrap`` is a pure state machine: ``next_action`` says what to do, and ``on_answer`` takes the
result. A *round* asks every known address once, and ends with a decision.

Rule 1: a node creates a cluster only if no node that it knows of belongs to one, if it ranks first
among those that may create one, and if all of them have heard from it. A node's rank is fixed when
it starts. So of two nodes that have heard of each other, one waits for the other.
Rule 2: silence is not absence. The others may only be down, and an unmounted disk looks like a first
start. With --primary a restore goes on without nodes that it has never heard of, but never without
one that may have created a cluster since it last answered.
Rule 3: nodes are told apart by their ids, so several addresses may lead to one node, or to this one.
Rule 4: a node with --restore-from ends in a cluster that was restored from its backup, or in none.
The id of such a cluster shows that (``restored_cluster_id``).
Rule 5: no empty cluster is founded while a node wants a restore, or while a stopped node's data lies
beside a node's directory (``kvstore/bootstrap/unused_data_dirs.py``).

``kvstore/bootstrap/joining.py`` carries out the actions. ADR 54 has the reasons.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Final

from kvstore.bootstrap.bootstrap_answers import (
    Admission,
    Answer,
    ClusterMember,
    Silence,
    UnidentifiedNode,
    UnjoinedNode,
)
from kvstore.settings.address import Address
from kvstore.settings.config import Settings
from kvstore.text.manual_links import cluster_command

RESTORE_WAIT_S: Final = 45.0  # in Kubernetes, a new name may be unknown for 30 s
# If a file that nodes share is replaced, they notice that one after the other.
BACKUPS_DIFFER_S: Final = 5.0
CALLERS_MAX: Final = 64
_NONCE_DIGITS: Final = 8  # half of a cluster id


def restored_cluster_id(random_id: str, backup: str) -> str:
    """The id of a cluster that is restored from the backup with this digest.

    Its first half is that of ``random_id``, and its second half a hash of the first and the digest.
    """
    nonce = random_id[:_NONCE_DIGITS]
    return nonce + hashlib.sha256(f"{nonce} {backup}".encode()).hexdigest()[:_NONCE_DIGITS]


class Disk(Enum):
    """What the data directory of a node without a cluster id holds."""

    EMPTY = auto()
    HALF_FOUNDED = auto()  # the first entries of a cluster that no other node knows of
    HALF_RESTORED = auto()


@dataclass(frozen=True, slots=True)
class LocalFiles:
    """What this node finds in its files. It looks again before each round."""

    disk: Disk = Disk.EMPTY
    backup: str = ""  # the digest of --restore-from; if "" at the start, it stays so (rule 1)
    backup_error: str = ""  # why that file can't be read
    unused_data_error: str = ""  # why it takes no part in founding an empty cluster


# ---- Actions -------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Ask:
    """Find out who is at this address, without joining a cluster there."""

    address: Address


@dataclass(frozen=True, slots=True)
class RequestJoin:
    """Ask this member's cluster to admit this node."""

    address: Address
    member: ClusterMember


@dataclass(frozen=True, slots=True)
class Join:
    """Take the id of the cluster that has admitted this node."""

    address: Address
    cluster_id: str
    is_earlier_restore: bool = False  # of this node's backup: it did not see that restore happen


@dataclass(frozen=True, slots=True)
class Found:
    """Create an empty cluster."""


@dataclass(frozen=True, slots=True)
class Restore:
    """Create a cluster from the backup with this digest."""

    backup: str
    without: tuple[Address, ...] = ()  # the nodes in --join that have never answered


@dataclass(frozen=True, slots=True)
class Wait:
    """Pause, and begin another round."""

    reason: str
    old_member: Address | None = None  # whose cluster is in the way of this node's restore


@dataclass(frozen=True, slots=True)
class Refuse:
    """Exit, because only an operator can help."""

    reason: str
    is_wrong_setting: bool = False


Decision = Join | Found | Restore | Wait | Refuse
Action = Ask | RequestJoin | Decision


# ---- The state machine ---------------------------------------------------------------------------


class Bootstrap:
    """What one process knows of the other nodes, and what it does next. Not thread-safe."""

    def __init__(
        self,
        settings: Settings,
        member_id: str,
        boot_id: str,
        files: LocalFiles,
        neighbors: Sequence[Address] = (),
    ) -> None:
        """``neighbors`` are further addresses at which a cluster may run."""
        self._settings = settings
        self._here = Address(settings.advertise_host, settings.advertise_port)
        self._named = (*settings.join, *neighbors)
        self._files = files
        restores = settings.restore_from is not None
        self._me = UnjoinedNode(
            settings.node_id,
            member_id,
            boot_id,
            may_found=settings.primary or (settings.bootstrap_expect > 0 and not settings.learner),
            restores=restores,
            backup=files.backup,
            restores_alone=restores and settings.primary,
        )
        self._elapsed_s = 0.0  # from the start of the first round to that of this one
        self._differs_since_s: float | None = None  # another node's backup, in every round
        self._answers: dict[Address, Answer] = {}  # of this round
        # The following outlast a round. Their keys are member ids.
        self._callers: dict[str, Address] = {}  # that have asked this node; with their own address
        # The nodes that have a cluster or may create one, and where they have answered. An
        # unidentified node's key is its address.
        self._rivals: dict[str, Address] = {}
        self._heard: dict[str, UnjoinedNode] = {}  # how rivals have last described themselves

    # ---- Input ----

    def begin_round(self, elapsed_s: float, files: LocalFiles) -> None:
        """Forget the answers of the last round, after a ``Wait``."""
        assert bool(files.backup) == bool(self._me.backup)
        self._elapsed_s, self._files, self._answers = elapsed_s, files, {}
        self._me = replace(self._me, backup=files.backup)

    def on_answer(self, address: Address, answer: Answer) -> None:
        """Take the result of an ``Ask`` or a ``RequestJoin``."""
        self._answers[address] = answer
        if answer is Silence.REFUSED:
            for gone in _ids_at(address, self._callers) - self._rivals.keys():
                del self._callers[gone]
        elif isinstance(answer, UnidentifiedNode):
            self._rivals[str(address)] = address
        elif not isinstance(answer, Silence):
            self._forget_predecessors(address, answer.member_id)
            if not self._is_me(answer):
                self._remember(address, answer)

    def on_request(self, member_id: str, address: Address) -> UnjoinedNode:
        """Record that another node has asked to join, and return this node's description."""
        fits = member_id in self._callers or len(self._callers) < CALLERS_MAX
        if fits and address != self._here:
            self._callers[member_id] = address
        # Rule 5. Versions before 0.9.0 do not know it, but wait until they are heard.
        allows_empty = not (self._me.restores or self._files.unused_data_error)
        heard = (node.boot_id for node in self._heard.values() if node.restores or allows_empty)
        return replace(self._me, known=tuple(self._callers.values()), heard=tuple(heard))

    def _remember(self, address: Address, node: UnjoinedNode | ClusterMember) -> None:
        if isinstance(node, UnjoinedNode) and not node.may_found:
            self._forget_rival(node.member_id)
            return
        self._rivals[node.member_id] = address
        if isinstance(node, UnjoinedNode):
            self._heard[node.member_id] = node

    def _forget_predecessors(self, address: Address, member_id: str) -> None:
        """Forget the other nodes that were at this address: they have lost their data directories."""
        for former in _ids_at(address, self._callers) - {member_id}:
            del self._callers[former]
        for former in _ids_at(address, self._rivals) - {member_id}:
            if former in self._callers:  # it has another address, so this one is shared
                self._rivals[former] = self._callers[former]
            else:
                self._forget_rival(former)

    def _forget_rival(self, member_id: str) -> None:
        self._rivals.pop(member_id, None)
        self._heard.pop(member_id, None)

    def _is_me(self, answer: Answer | None) -> bool:
        return isinstance(answer, UnjoinedNode) and answer.boot_id == self._me.boot_id

    # ---- The next action ----

    def next_action(self) -> Action:
        """What to do now. Only ``Ask``, ``RequestJoin`` and ``Wait`` are followed by another action."""
        action = self._finish_interrupted() or self._join() or self._ask() or self._decide()
        if isinstance(action, Found | Restore):
            self._me = replace(self._me, is_creating=True)
        return action

    def _finish_interrupted(self) -> Decision | None:
        if self._files.disk is Disk.EMPTY or self._files.backup:
            return None
        if self._files.backup_error:
            return Refuse(self._files.backup_error, is_wrong_setting=True)
        if self._files.disk is Disk.HALF_FOUNDED:
            return Found()
        return Refuse(
            "restoring a backup was interrupted here: start the node with --restore-from again"
        )

    def _join(self) -> RequestJoin | Decision | None:
        for address, member in self._members().items():
            if not self._has_wanted_data(member):
                continue
            if self._files.disk is not Disk.EMPTY:
                return Refuse(
                    f"a restore was interrupted here, and {address} has the restored cluster by "
                    f"now. To join it, move {self._settings.data_dir} away, and start this node again"
                )
            if member.admission is Admission.NOT_ASKED:
                return RequestJoin(address, member)
            if member.admission is Admission.GRANTED:
                return Join(address, member.cluster_id, self._me.restores and not self._backups())
            if member.admission is Admission.DENIED:
                return Refuse(f"{address} refuses this node: {member.message}")
        return None

    def _has_wanted_data(self, member: ClusterMember) -> bool:
        """Whether this node may join the member's cluster: rule 4."""
        me = self._me
        if not me.restores:
            return True
        heard = self._backups()
        # The first node of a restore with --primary expects no cluster. One that exists is from an
        # earlier restore of this backup, and has other data by now.
        if me.restores_alone and me.backup not in heard and not self._follows_in_join():
            return False
        return any(
            member.cluster_id == restored_cluster_id(member.cluster_id, backup)
            for backup in ({me.backup} if me.backup else heard)
        )

    def _backups(self) -> set[str]:
        """The digests of the backups that other nodes had while they were unjoined."""
        return {node.backup for node in self._heard.values() if node.backup}

    def _follows_in_join(self) -> bool:
        """Whether --join names this node, but another one first."""
        is_me = [self._is_me(self._answers.get(address)) for address in self._settings.join]
        by_id = self._settings.join_is_given and any(is_me) and not is_me[0]
        return self._settings.follows_in_join or by_id

    def _ask(self) -> Ask | None:
        addresses = (*self._named, *self._heard_of())
        return next((Ask(each) for each in addresses if each not in self._answers), None)

    def _heard_of(self) -> list[Address]:
        """The addresses of the nodes that this one has met, or that its answers name.

        Those of nodes that have answered at another address in this round are left out.
        """
        answers = self._answers.values()
        answered = {a.member_id for a in answers if isinstance(a, UnjoinedNode | ClusterMember)}
        done = {self._here, *(self._callers[each] for each in answered & self._callers.keys())}
        named = (each for node in self._others() for each in node.known)
        addresses = (each for each in (*self._callers.values(), *named) if each not in done)
        return [*self._rivals.values(), *addresses]

    def _members(self) -> dict[Address, ClusterMember]:
        return {at: each for at, each in self._answers.items() if isinstance(each, ClusterMember)}

    def _others(self) -> list[UnjoinedNode]:
        """The other unjoined nodes that have answered in this round, each once."""
        nodes = (each for each in self._answers.values() if isinstance(each, UnjoinedNode))
        return [*{node.boot_id: node for node in nodes if not self._is_me(node)}.values()]

    # ---- The end of a round: every address is asked, and no cluster has admitted this node ----

    def _decide(self) -> Decision:
        decision = (
            self._beside_a_cluster()
            or self._if_backups_differ()
            or self._if_data_is_unused()
            or self._if_it_only_joins()
            or self._if_answers_are_missing()
            or self._if_too_few()
            or self._if_another_creates()
        )
        if isinstance(decision, Wait) and self._files.backup_error:
            reason = f"{decision.reason}. Another node has to restore: {self._files.backup_error}"
            return replace(decision, reason=reason)
        return decision or self._create()

    def _beside_a_cluster(self) -> Decision | None:
        waits = []
        for address, answer in self._answers.items():
            if isinstance(answer, ClusterMember) and not self._has_wanted_data(answer):
                return self._beside_other_data(address)
            if isinstance(answer, ClusterMember | UnidentifiedNode):
                is_in_the_way = isinstance(answer, UnidentifiedNode) and answer.may_have_cluster
                if is_in_the_way and self._me.restores_alone and not self._follows_in_join():
                    return self._beside_other_data(address)
                waits.append(Wait(f"waiting to join: {address} says: {answer.message}"))
        return waits[-1] if waits else None

    def _beside_other_data(self, address: Address) -> Decision:
        if self._me.restores_alone:
            return Refuse(
                f"--restore-from creates a new cluster, but {address} already belongs to one. To join "
                "that cluster, leave out --restore-from. To replace it with the backup, stop all its "
                f"nodes first (on one machine, {cluster_command('restore')} --force does all of "
                f"that). To create a second cluster on purpose, name only this node: --join {self._here}"
            )
        if self._files.backup_error:
            return Wait(
                f"waiting for {address}, which belongs to a cluster: without the backup, this node "
                "can't tell whether that is the restored one. If it is, start this node again with "
                "the file, or without --restore-from. If it is old, stop that node and move its "
                "data away",
                address,
            )
        # The operator may be going from machine to machine.
        return Wait(
            f"waiting for {address}, which belongs to a cluster that is not known to come from "
            f"{self._settings.restore_from}. Nothing is restored while that node has a cluster's data: "
            "if that is old, stop the node and move its data away. To join that cluster instead, "
            "start this node without --restore-from",
            address,
        )

    def _if_backups_differ(self) -> Decision | None:
        reason = next(filter(None, map(self._backup_conflict, self._others())), "")
        if not reason:
            self._differs_since_s = None
            return None
        if self._differs_since_s is None:
            self._differs_since_s = self._elapsed_s
        is_lasting = self._elapsed_s - self._differs_since_s >= BACKUPS_DIFFER_S
        return Refuse(reason) if is_lasting else Wait(reason)

    def _backup_conflict(self, node: UnjoinedNode) -> str:
        """Why this node can't take part in one restore with another; "" if it can."""
        if self._me.restores and node.restores and node.backup is None:
            return (
                f"{node.node_id} restores too, but its version does not say which backup. Upgrade "
                "it, or give --restore-from to only one of the two nodes"
            )
        if self._me.backup and node.backup and node.backup != self._me.backup:
            return (
                f"{node.node_id} has a different backup: the SHA-256 of its file begins with "
                f"{node.backup[:12]}, and that of {self._settings.restore_from} here with "
                f"{self._me.backup[:12]}. Give all nodes the same file, or only one node any "
                "file, and start them again"
            )
        return ""

    def _if_data_is_unused(self) -> Refuse | None:
        """Rule 5. The node exits only once nothing else is in the way: the cluster may be down."""
        nodes = (self._me, *self._others())
        would_be_empty = any(n.may_found for n in nodes) and not any(n.restores for n in nodes)
        if self._files.unused_data_error and would_be_empty and not self._missing():
            return Refuse(self._files.unused_data_error)
        return None

    def _if_it_only_joins(self) -> Wait | None:
        if self._me.may_found:
            return None
        settings = self._settings
        waiting = f"waiting for a cluster at {', '.join(map(str, settings.join))}"
        if settings.learner or settings.witness:
            return Wait(
                f"{waiting}: a {'witness' if settings.witness else 'learner'} does not count for "
                "--bootstrap-expect, and creates no cluster by it. Check that and --join"
            )
        flags = "--primary and --restore-from" if self._me.restores else "--primary"
        return Wait(f"{waiting}. To create a new one, start one node with {flags}")

    def _silent_in_join(self) -> list[Address]:
        join = self._settings.join if self._settings.join_is_given else ()
        return [address for address in join if isinstance(self._answers[address], Silence)]

    def _missing(self) -> list[Address]:
        """The silent addresses without which this node creates no cluster: rule 2."""
        named = self._silent_in_join()
        if self._me.restores_alone:
            named = [address for address in named if self._answers[address] is Silence.HUNG]
        silent = (each for each in self._heard_of() if isinstance(self._answers[each], Silence))
        return [*dict.fromkeys((*named, *silent))]

    def _if_answers_are_missing(self) -> Wait | None:
        if not (missing := self._missing()):
            return None
        waiting = f"waiting for {', '.join(map(str, missing))}"
        if self._me.restores_alone or not self._silent_in_join():
            return Wait(
                f"{waiting}, where a node runs or has run that may have created the cluster. If "
                "that node is gone for good, stop all nodes that wait, and start them again"
            )
        return Wait(
            f"{waiting}: the cluster is created once every node in --join has answered that it "
            "belongs to none"
        )

    def _if_too_few(self) -> Wait | None:
        nodes = (self._me, *self._others())
        names = [node.node_id for node in nodes]
        if twice := next((name for name in names if names.count(name) > 1), ""):
            return Wait(
                f"{names.count(twice)} nodes are called {twice}: give each its own --node-id"
            )
        candidates = sorted(node.node_id for node in nodes if node.may_found)
        expected = self._settings.bootstrap_expect
        if len(candidates) >= expected or self._me.restores_alone:
            return None
        there = f"only {', '.join(candidates)}" if len(candidates) > 1 else "only this one"
        return Wait(
            f"waiting for {expected} nodes with --bootstrap-expect: so far there is {there}"
        )

    def _if_another_creates(self) -> Decision | None:
        others = self._others()
        first = min((node for node in (self._me, *others) if node.may_found), key=_rank)
        if first.restores and first.backup == "" and self._me.restores:
            reason = f"{self._files.backup_error}. No other node has the backup either"
            return Refuse(reason, is_wrong_setting=True)
        if creator := next((node for node in others if node.is_creating and node.restores), None):
            return Wait(f"waiting until {creator.node_id} has restored its backup")
        if first is not self._me:
            return Wait(f"waiting for {first.node_id} to create the cluster")
        if not self._me.restores and (wanting := [n.node_id for n in others if n.restores]):
            return Wait(
                f"waiting for a restore, because {', '.join(wanting)} got --restore-from. Give that "
                "flag to this node too, or to none"
            )
        if unaware := [node.node_id for node in others if self._me.boot_id not in node.heard]:
            return Wait(
                f"waiting until {', '.join(unaware)} can reach this node (see --host and "
                "--advertise-host)"
            )
        return None

    def _create(self) -> Decision:
        if not self._me.backup:
            return Found()
        silent = self._silent_in_join()
        # If all nodes have the same flags, the first in --join restores at once. So the others give
        # it time to answer.
        awaits_first = self._follows_in_join() and self._settings.join[0] in silent
        if awaits_first and self._elapsed_s <= RESTORE_WAIT_S:
            return Wait(
                f"waiting for {self._settings.join[0]}, the first node in --join: after "
                f"{RESTORE_WAIT_S:g} s without an answer, this node restores without it"
            )
        return Restore(self._me.backup, tuple(silent))


def _rank(node: UnjoinedNode) -> tuple[bool, bool, bool, str]:
    """The sort key of the nodes that may create the cluster. The first one does."""
    lacks_backup = node.restores and node.backup == ""
    return not node.restores, lacks_backup, not node.restores_alone, node.node_id


def _ids_at(address: Address, addresses: dict[str, Address]) -> set[str]:
    return {member_id for member_id, its in addresses.items() if its == address}
