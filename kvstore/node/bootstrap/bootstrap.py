"""Decides what a node without a cluster does: found one, restore one, join, wait or exit.

To *found* a cluster is to create an empty one, and to *restore* one is to create it from a backup.
``Bootstrap`` is a pure state machine: ``next_action`` says what to do, and ``on_answer`` takes the
result. In each *round* it asks every known address once, and then decides.

Rule 1: a node creates a cluster only under three conditions. No node that it knows of has a
cluster. It ranks first among the nodes that may create one (see ``_rank``). And every node that
answers has heard from it. A node's rank is fixed when it starts. So if two nodes have heard of each
other, one waits for the other.

Rule 2: a node does not create a cluster while a node that it knows of is silent. The silent node
may be down with the cluster's data, and this node may look new only because its disk is not
mounted. A restore with --primary is less strict: it does not wait for an unreachable address in
--join, unless some node is known to have been there. It still waits for a node that answered
earlier and may have created a cluster since.

Rule 3: nodes are identified by their ids, not by their addresses. Several addresses may lead to the
same node, or to this node itself.

Rule 4: a node with --restore-from only ever enters a cluster that was restored from its backup. It
recognizes such a cluster by the cluster id (see ``restored_cluster_id``).

Rule 5: no empty cluster is founded while any node has --restore-from. Nor is one founded if a node
sees the data directory of a stopped node next to its own. That node may just have been started with
the wrong name or directory (``kvstore/node/bootstrap/unused_data_dirs.py``).

Rule 6: a node that may create a cluster, and has no --join, does not join just any cluster that it
finds. It joins one that lists it as a member, because it has then lost its data. It also joins one
that it was creating together with other nodes. Beside any other cluster, it exits.

``kvstore/node/bootstrap/joining.py`` carries out the actions. ADR 54 has the reasons.
"""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Final

from kvstore.node.bootstrap.bootstrap_answers import (
    Admission,
    Answer,
    ClusterMember,
    Silence,
    UnidentifiedNode,
    UnjoinedNode,
)
from kvstore.settings.address import LOOPBACK_HOST, Address
from kvstore.settings.config import Settings
from kvstore.text.manual_links import cluster_command

# How long a node waits for the first node in --join to answer, before it restores its own backup
# anyway. In Kubernetes, the DNS name of a new pod may take 30 s to resolve.
RESTORE_WAIT_S: Final = 45.0
# A node exits if it and another node have different --restore-from files for this long. A brief
# difference is tolerated: if a shared file is replaced, the nodes notice that at different times.
BACKUPS_DIFFER_S: Final = 5.0
CALLERS_MAX: Final = 64
_NONCE_DIGITS: Final = 8  # A restored cluster's id begins with this many random digits.


def restored_cluster_id(random_id: str, backup: str) -> str:
    """Return the id for a cluster that is restored from the backup with this digest.

    The first half is taken from ``random_id``. The second half is a hash of the first half and the
    digest. So a node that has the backup can check whether a cluster was restored from it.
    """
    nonce = random_id[:_NONCE_DIGITS]
    return nonce + hashlib.sha256(f"{nonce} {backup}".encode()).hexdigest()[:_NONCE_DIGITS]


class Disk(Enum):
    """What a node without a cluster finds on disk: nothing, or a half-created cluster."""

    EMPTY = auto()
    # Creating an empty cluster was interrupted after its first log entries were written. No other
    # node knows of that cluster.
    HALF_FOUNDED = auto()
    HALF_RESTORED = auto()


@dataclass(frozen=True, slots=True)
class LocalFiles:
    """What a node without a cluster finds in its data directory and its --restore-from file.

    The node reads these again each time before it asks the other nodes.
    """

    disk: Disk = Disk.EMPTY
    # The digest of the --restore-from file, or "" if there is no readable one. It must not switch
    # between "" and a digest while the node runs. Otherwise the node's rank would change, and the
    # nodes could disagree on which of them creates the cluster.
    backup: str = ""
    backup_error: str = ""  # why the --restore-from file can't be read
    # An error message, set if a stopped node's data lies inside or beside our data directory. The
    # operator probably meant to use that data. So instead of forming an empty cluster, this node
    # exits with the message.
    unused_data_error: str = ""


# ---- Actions -------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Ask:
    """Action: find out which node is at this address, without joining its cluster."""

    address: Address


@dataclass(frozen=True, slots=True)
class RequestJoin:
    """Action: ask this member's cluster to admit this node."""

    address: Address
    member: ClusterMember


@dataclass(frozen=True, slots=True)
class Join:
    """Decision: a cluster has admitted this node, so adopt its cluster id."""

    address: Address
    cluster_id: str
    # True if this node has --restore-from, but never saw another node waiting to restore a backup.
    # The cluster that it joins was then probably restored earlier, and may have newer writes than
    # the backup.
    is_earlier_restore: bool = False


@dataclass(frozen=True, slots=True)
class Found:
    """Decision: create an empty cluster."""


@dataclass(frozen=True, slots=True)
class Restore:
    """Decision: create a cluster from the backup with this digest."""

    backup: str
    # The nodes in --join that did not answer. The restore goes ahead without them.
    without: tuple[Address, ...] = ()


@dataclass(frozen=True, slots=True)
class Wait:
    """Decision: pause, and then ask all addresses again."""

    reason: str
    # The address of a node that blocks our restore, if any. That node still belongs to a cluster,
    # whose data may differ from the backup.
    old_member: Address | None = None


@dataclass(frozen=True, slots=True)
class Refuse:
    """Decision: exit with an error, because starting needs an operator's intervention."""

    reason: str
    is_wrong_setting: bool = False


Decision = Join | Found | Restore | Wait | Refuse
Action = Ask | RequestJoin | Decision


# ---- The state machine ---------------------------------------------------------------------------


class Bootstrap:
    """Collects the other nodes' answers, and decides how this node enters a cluster.

    Not thread-safe.
    """

    def __init__(
        self,
        settings: Settings,
        member_id: str,
        boot_id: str,
        files: LocalFiles,
        neighbors: Sequence[Address] = (),
    ) -> None:
        """``neighbors`` are addresses to ask for an existing cluster, besides those in --join."""
        self._settings = settings
        self._here = Address(settings.advertise_host, settings.advertise_port)
        self._named = (*settings.join, *neighbors)
        self._files = files
        restores = settings.restore_from is not None
        self._me = UnjoinedNode(
            settings.node_id,
            member_id,
            boot_id,
            may_found=settings.may_found,
            restores=restores,
            backup=files.backup,
            restores_alone=restores and settings.primary,
        )
        # The node asks all addresses repeatedly, in *rounds*. This is the time from the first round
        # to the current one.
        self._elapsed_s = 0.0
        # The value of ``_elapsed_s`` when we first heard that another node has a different
        # --restore-from file. None while there is no such conflict.
        self._differs_since_s: float | None = None
        self._answers: dict[Address, Answer] = {}  # the answers in the current round
        # The advertised address of each node that has asked to join us (MEMBER JOIN), by member id.
        # This dict and the next two are kept from round to round.
        self._callers: dict[str, Address] = {}
        # The address of each *rival*: a node that has a cluster, or may create one. The key is the
        # node's member id, or its address if the id is unknown.
        self._rivals: dict[str, Address] = {}
        # The latest reply of each rival that has no cluster yet, by member id.
        self._heard: dict[str, UnjoinedNode] = {}

    # ---- Input ----

    def begin_round(self, elapsed_s: float, files: LocalFiles) -> None:
        """Forget the previous answers, so that all addresses are asked again.

        Call this after ``next_action`` has returned ``Wait``.
        """
        assert bool(files.backup) == bool(self._me.backup)
        self._elapsed_s, self._files, self._answers = elapsed_s, files, {}
        self._me = replace(self._me, backup=files.backup)

    def on_answer(self, address: Address, answer: Answer) -> None:
        """Record the result of an ``Ask`` or a ``RequestJoin``."""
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
        """Record a node that asks to join us (MEMBER JOIN), and describe this node to it."""
        fits = member_id in self._callers or len(self._callers) < CALLERS_MAX
        if fits and address != self._here:
            self._callers[member_id] = address
        # A node creates a cluster only once every other node lists it in the reply field ``heard``.
        # A node without --restore-from would create an empty cluster, so we can veto that by
        # leaving such nodes out.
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
        """``member_id`` has answered at ``address``, so forget other ids seen at that address.

        A node gets a new member id when it loses its data directory, so the old ids are gone.
        """
        for former in _ids_at(address, self._callers) - {member_id}:
            del self._callers[former]
        for former in _ids_at(address, self._rivals) - {member_id}:
            if former in self._callers:
                # The node ``former`` answered at ``address`` earlier, but advertises another
                # address. So ``address`` probably leads to several nodes, like a load balancer, and
                # ``former`` still exists. From now on, ask it at its own address.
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
        """Return the next action. All but ``Ask``, ``RequestJoin`` and ``Wait`` are final."""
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
            if not (self._has_wanted_data(member) and self._is_meant(member)):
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

    def _is_meant(self, member: ClusterMember) -> bool:
        """Return whether the operator meant this node for the cluster of ``member`` (rule 6)."""
        if not self._settings.founds_without_join or member.admission is not Admission.NOT_ASKED:
            return True
        has_partners = self._settings.bootstrap_expect > 1 or self._me.restores
        return any(
            each.lists_us or (has_partners and each.member_id in self._heard)
            for each in self._members().values()
            if each.cluster_id == member.cluster_id
        )

    def _has_wanted_data(self, member: ClusterMember) -> bool:
        """Return whether this node may join the cluster of ``member``.

        A node with --restore-from may join only a cluster that was restored from the same backup.
        If this node can't read its file, it accepts any backup whose digest another node has
        reported.
        """
        me = self._me
        if not me.restores:
            return True
        heard = self._backups()
        # This node has --primary, so it expects to do the restore itself. It leaves that only to a
        # node that has the same backup, or that precedes it in --join. If there is no such node,
        # the cluster of ``member`` is an older one, and its data may differ from the backup.
        if me.restores_alone and me.backup not in heard and not self._follows_in_join():
            return False
        return any(
            member.cluster_id == restored_cluster_id(member.cluster_id, backup)
            for backup in ({me.backup} if me.backup else heard)
        )

    def _backups(self) -> set[str]:
        """Return the hashes of the --restore-from files that other nodes have reported."""
        return {node.backup for node in self._heard.values() if node.backup}

    def _follows_in_join(self) -> bool:
        """Return whether --join lists this node, but not in first place."""
        is_me = [self._is_me(self._answers.get(address)) for address in self._settings.join]
        by_id = self._settings.join_is_given and any(is_me) and not is_me[0]
        return self._settings.follows_in_join or by_id

    def _ask(self) -> Ask | None:
        addresses = (*self._named, *self._heard_of())
        return next((Ask(each) for each in addresses if each not in self._answers), None)

    def _heard_of(self) -> list[Address]:
        """Return the addresses of the other nodes that we know of, directly or from replies.

        If a node has already answered in this round, its advertised address is left out, to avoid
        asking the node twice.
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
        """Return the other nodes that have answered and have no cluster, without duplicates."""
        nodes = (each for each in self._answers.values() if isinstance(each, UnjoinedNode))
        return [*{node.boot_id: node for node in nodes if not self._is_me(node)}.values()]

    # ---- The end of a round: every address is asked, and no cluster has admitted this node ----

    def _decide(self) -> Decision:
        decision = (
            self._beside_an_unnamed_cluster()
            or self._beside_a_cluster()
            or self._if_backups_differ()
            or self._if_data_is_unused()
            or self._if_it_only_joins()
            or self._if_answers_are_missing()
            or self._if_too_few()
            or self._if_another_creates()
        )
        if isinstance(decision, Wait) and self._files.backup_error:
            reason = f"{decision.reason}. Another node has to restore: {self._files.backup_error}"
            decision = replace(decision, reason=reason)
        if isinstance(decision, Wait) and self._is_confined_to_loopback():
            reason = (
                f"{decision.reason}. This node listens only on {self._settings.host}, where other "
                "machines can't reach it: set --host"
            )
            decision = replace(decision, reason=reason)
        return decision or self._create()

    def _is_confined_to_loopback(self) -> bool:
        """Return whether this node listens on loopback, although --join has other addresses."""
        is_local = [LOOPBACK_HOST.fullmatch(each.host) for each in self._settings.join]
        return bool(LOOPBACK_HOST.fullmatch(self._settings.host)) and not all(is_local)

    def _beside_an_unnamed_cluster(self) -> Refuse | None:
        members = {at: each for at, each in self._members().items() if self._has_wanted_data(each)}
        if not members or any(map(self._is_meant, members.values())):
            return None
        address = next(iter(members))
        return Refuse(
            f"this node was told to create a cluster, but {address} already belongs to one. To join "
            f"that cluster, add --join {address}. To create a second one, add --join {self._here}"
        )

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
                f"nodes first (on one machine, {cluster_command('restore', 'FILE')} --force does all of "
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
        # We have a backup to restore, but the node at ``address`` still belongs to another cluster.
        # Wait rather than exit, because the operator may be wiping that cluster's nodes one at a
        # time.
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
        """Return an error message if we and ``node`` may restore different backups; else ""."""
        if self._me.backup and node.backup and node.backup != self._me.backup:
            return (
                f"{node.node_id} has a different backup: the SHA-256 of its file begins with "
                f"{node.backup[:12]}, and that of {self._settings.restore_from} here with "
                f"{self._me.backup[:12]}. Give all nodes the same file, or only one node any "
                "file, and start them again"
            )
        return ""

    def _if_data_is_unused(self) -> Refuse | None:
        """Return ``Refuse`` if an empty cluster would be formed despite a stopped node's data.

        That data lies inside or beside our data directory. Don't refuse while any known node has
        yet to answer, because that node may have a cluster for us to join.
        """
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
        """Return the addresses whose answer we still need before we may create a cluster."""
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
        # If all nodes have --primary and the same backup, each could restore a cluster of its own.
        # The first node in --join restores without waiting for the others. So wait a while for that
        # node, and restore here only if it stays silent.
        awaits_first = self._follows_in_join() and self._settings.join[0] in silent
        if awaits_first and self._elapsed_s <= RESTORE_WAIT_S:
            return Wait(
                f"waiting for {self._settings.join[0]}, the first node in --join: after "
                f"{RESTORE_WAIT_S:g} s without an answer, this node restores without it"
            )
        return Restore(self._me.backup, tuple(silent))


def _rank(node: UnjoinedNode) -> tuple[bool, bool, bool, str]:
    """Return the sort key that decides which node creates the cluster. The smallest key wins.

    The criteria, in order, are: has --restore-from, can read that file, also has --primary, and has
    the lowest name.
    """
    lacks_backup = node.restores and node.backup == ""
    return not node.restores, lacks_backup, not node.restores_alone, node.node_id


def _ids_at(address: Address, addresses: dict[str, Address]) -> set[str]:
    return {member_id for member_id, its in addresses.items() if its == address}
