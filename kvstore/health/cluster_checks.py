"""A cluster's health as a tool such as ``kv-cluster status`` sees it, after asking every node.

The list of members and voters comes from the primary with the highest term. Each voter reports
which other nodes it can reach. The tool itself judges which nodes answer and whether the cluster
serves, because it has asked them all. All other problems are taken from the nodes' own reports.

Rule 1: a node is reported as down only if neither the tool nor any other node can reach it.

Rule 2: only nodes that have answered the tool count toward the number of tolerated failures.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from kvstore.health.codes import NOBODY_HEARS_CURE, OLD_MEMBER_CURE, Code, Severity
from kvstore.health.dependencies import dependency_problems
from kvstore.health.long_steps import Step, StepProgress, loading_text, progress_text
from kvstore.health.problems import (
    Problem,
    beside_a_majority,
    headline,
    is_unsupported_version,
    listed,
    merge,
    tolerance_text,
    version_problems,
)
from kvstore.health.reports import MemberReport, NodeReport
from kvstore.protocol.error_kinds import ErrorKind, error_kind
from kvstore.text import manual_links
from kvstore.version import OLDEST_PEER, VERSION

_NO_MAJORITY: Final = "no majority of the voters follows a primary"
_NO_PRIMARY: Final = "no primary is elected"
_NOT_JOINED: Final = "no node that answers has joined a cluster yet"
# The problems that keep a voter from taking part in a commit.
_UNABLE: Final = (Code.CANT_CATCH_UP, Code.LOST_ENTRIES, Code.HALTED, Code.DISK_STUCK)
_DISK_SPACE: Final = (Code.DISK_FULL, Code.DISK_STUCK)


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """The cluster's status at one moment, as seen by a tool that has asked every node."""

    healthy: bool  # a majority of the voters follows a primary that serves
    primary: str | None  # the primary's node id; None if no primary was found
    failures_tolerated: int  # this many more voters may fail now
    cluster_id: str | None
    nodes: tuple[NodeReport, ...]
    members: tuple[MemberReport, ...]  # the members that the primary lists; empty without a primary
    # The text of each warning or critical problem that concerns particular nodes. ``with_flaws``
    # fills this in.
    flaws: tuple[str, ...] = ()
    # If another cluster has answered at this cluster's ports, a sentence that says which one; else
    # "".
    stranger: str = ""
    problems: tuple[Problem, ...] = ()  # all problems, the worst first; ``with_flaws`` sets it

    @property
    def degraded(self) -> bool:
        """Whether the cluster serves, although a node is missing, lags, or reports a problem."""
        return self.healthy and bool(self.flaws)

    @property
    def is_known(self) -> bool:
        """Whether the status could be read. False if every node that answers refuses our login."""
        # Ignore the witness. It has no data, so it does not know passwords that were set by ACL
        # SETUSER, and may refuse a login that the other nodes accept.
        tells = any(node.role and not node.witness for node in self.nodes)
        return tells or not any(node.locked and not node.witness for node in self.nodes)

    @property
    def is_unreachable(self) -> bool:
        """Whether no node answers, and none is a local process that ``kv-cluster`` manages.

        The cluster's state is then unknown: its nodes may be running, but be unreachable from here.
        """
        return not any(node.alive or node.managed or node.overloaded for node in self.nodes)

    @property
    def unknown_reason(self) -> str:
        """Explain why the cluster may be working although too few nodes have answered us.

        For example, the primary may serve while this machine can't reach the other voters. Returns
        "" if nothing suggests that the cluster works.
        """
        heard = [node.node_id for node in self.nodes if node.heard_by and not node.learner]
        if self.primary:
            serves = heard and not self.healthy and self.node(self.primary).serving
            return (
                f"{self.primary} serves, but this tool can't reach {listed(heard)}"
                if serves
                else ""
            )
        overloaded = [node.node_id for node in self.nodes if node.overloaded]
        for node in self.nodes:
            if node.serving and node.primary in overloaded:
                return (
                    f"{node.node_id} follows {node.primary}, which is too busy to answer, or hangs"
                )
            if node.serving and node.primary in heard:
                return f"{node.node_id} follows {node.primary}, which this tool can't reach"
        if overloaded and not any(node.role for node in self.nodes):
            return "the nodes that run are too busy to answer, or hang"
        return ""

    @property
    def has_lost_majority(self) -> bool:
        """Whether no node follows a primary, and at least half of the voters are gone."""
        if any(node.serving and node.primary not in (None, node.node_id) for node in self.nodes):
            return False
        voters = self.voters or max((node.voters or 0 for node in self.nodes), default=0)
        present = sum(
            bool(node.cluster_id and node.role != "LEARNER")
            if node.role
            else _is_known_to_run(node) and not node.learner
            for node in self.nodes
        )
        return 2 * present <= (voters or len(self.nodes))

    @property
    def outage_reason(self) -> str:
        """For an unhealthy cluster, return a sentence on why it is down, or seems to be."""
        return outage(self).text

    @property
    def cut_links(self) -> dict[tuple[str, str], str]:
        """Return {(a, b): reason} for each voter a that can't reach a voter b.

        Only voters that have answered the status query are included.
        """
        voters = [node for node in self.nodes if node.voter and not node.problem]
        return {
            (node.node_id, other.node_id): node.unreachable[other.node_id]
            for node in voters
            for other in voters
            if other.node_id in node.unreachable
        }

    @property
    def awaits_bootstrap(self) -> bool:
        """Whether nodes answer, but none of them has joined a cluster."""
        answering = [node for node in self.nodes if node.role]
        return bool(answering) and not any(node.cluster_id for node in answering)

    @property
    def empty_nodes(self) -> list[str]:
        """The names of the members that have an empty data directory and can't rejoin.

        The list is empty unless the cluster has lost its majority, because otherwise a primary can
        add them again.
        """
        missed = {name for node in self.nodes if node.cluster_id for name in node.unreachable}
        unjoined = (
            node.node_id
            for node in self.nodes
            if node.role
            and not (node.cluster_id or node.restore_waits_for or node.has_uncounted_data)
        )
        return [name for name in unjoined if name in missed] if self.has_lost_majority else []

    @property
    def unsupported_nodes(self) -> list[str]:
        """The names of the nodes that answer, and are too old to serve beside this release."""
        return [n.node_id for n in self.nodes if n.version and is_unsupported_version(n.version)]

    @property
    def stranded_reason(self) -> str:
        """A sentence that says why the cluster is stranded, and what to do; "" if it is not.

        Stranded means that a majority runs, but can't elect a primary. That majority includes the
        witness, which votes but has no data. The only node that has the latest writes is missing.
        """
        reports = (
            (node, each)
            for node in self.nodes
            if node.cluster_id and not self.primary
            for each in node.own_problems
            if each.code == Code.STRANDED
        )
        observer, problem = next(reports, (None, None))
        if observer is None or problem is None:
            return ""
        why = problem.text.removesuffix(f". See {manual_links.STRANDED}")
        running = [
            n for n in self.nodes if n.role and not n.witness and n.node_id in observer.unreachable
        ]
        if cut_off := next((node.node_id for node in running if node.cluster_id), None):
            return f"{why}. But {cut_off} runs: check the network between it and the other nodes"
        return f"{why} with its old data directory. It runs with an empty one" if running else why

    @property
    def committed(self) -> int:
        """The highest commit index that any node of this cluster has reported."""
        return max((node.commit_index or 0 for node in self.nodes if not node.problem), default=0)

    @property
    def voters(self) -> int:
        return sum(member.voter for member in self.members)

    @property
    def data_voters(self) -> list[str]:
        """The names of the voters other than the witness, which votes but has no data."""
        return [member.node_id for member in self.members if member.voter and not member.witness]

    @property
    def live_data_nodes(self) -> list[NodeReport]:
        """The nodes that are alive, except for the witness."""
        return [node for node in self.nodes if node.alive and not node.witness]

    @property
    def following(self) -> frozenset[str]:
        """The names of the voters that follow the primary, the primary included."""
        return frozenset(node.node_id for node in self.nodes if node.follows)

    @property
    def tolerance_text(self) -> str:
        """How many failures the cluster tolerates now, in words."""
        return tolerance_text(len(self.following), self.voters, self.failures_tolerated)

    def node(self, node_id: str) -> NodeReport:
        return next(node for node in self.nodes if node.node_id == node_id)

    def member(self, node_id: str) -> MemberReport | None:
        return next((member for member in self.members if member.node_id == node_id), None)

    def unready_reasons(self, committed: int, node_ids: Sequence[str] | None = None) -> list[str]:
        """Return one sentence for each reason why these nodes are not ready; [] if all are.

        A node is ready when all of this holds:

        - It is a voter that follows the primary, or a permanent learner.
        - It has applied the log up to the index ``committed``.
        - It reports itself as ready.
        - None of its links to other voters is cut.

        ``node_ids=None`` checks all nodes except unreachable learners. It also checks that the
        primary has reached every voter.
        """
        found = [each.text for each in _unready_nodes(self, committed, node_ids)]
        if self.primary is None:
            return [*found, _NOT_JOINED if self.awaits_bootstrap else _NO_PRIMARY]
        return found or (
            [] if self.healthy else [f"{self.primary} is primary, but can't serve now"]
        )

    def has_lagging_node(self, committed: int) -> bool:
        """Whether a node that answers has not applied the entry ``committed``."""
        return any(
            node.lag is not None and (node.applied_index or 0) < committed for node in self.nodes
        )

    def with_flaws(self, committed: int) -> ClusterStatus:
        """Return a copy of this status with the fields ``problems`` and ``flaws`` filled in.

        A node is reported as lagging if it has not applied the log up to the index ``committed``.
        """
        problems = merge(_reports(self, committed))
        if self.unsupported_nodes:
            problems = tuple(each for each in problems if not _follows_from_old_version(each))
        flaws = tuple(each.text for each in problems if each.degrades and each.nodes)
        return replace(self, problems=problems, flaws=flaws)


# ---- The verdict ---------------------------------------------------------------------------------


def outage(status: ClusterStatus) -> Problem:
    """Return the main problem of an unhealthy cluster: why it is down, or seems so from here."""
    if status.is_unreachable:
        return Problem.of(Code.NODE_DOWN, "no node answers at the addresses in --endpoints")
    if not status.is_known:
        if any(_absence_code(node) is Code.CERTIFICATE for node in status.nodes):
            expired = Problem.of(
                Code.CERTIFICATE, "the nodes answer, but a certificate has expired"
            )
            return replace(expired, severity=Severity.CRITICAL.value)
        return Problem.of(Code.LOGIN_REFUSED, "the nodes answer, but refuse access")
    if problem := _bootstrap_problem(status):
        return problem
    if status.stranded_reason:
        return Problem.of(Code.STRANDED, status.stranded_reason)
    if status.unknown_reason:
        is_heard = any(node.heard_by for node in status.nodes)
        return Problem.of(Code.NOT_REACHED if is_heard else Code.NOT_SERVING, status.unknown_reason)
    text = _NO_MAJORITY
    if status.primary and not status.node(status.primary).serving:
        text = f"{status.primary} is primary, but can't serve now"
    # NO_MAJORITY tells the operator to start disaster recovery. While a majority may still be
    # alive, report NOT_SERVING instead.
    if not status.has_lost_majority:
        return Problem.of(Code.NOT_SERVING, text)
    if empty := status.empty_nodes:
        what = (
            "run with empty data directories"
            if len(empty) > 1
            else "runs with an empty data directory"
        )
        text += f": {listed(empty)} {what}"
    elif any(node.dns or error_kind(node.problem) is ErrorKind.TIMED_OUT for node in status.nodes):
        text += ", unless it is this machine that is cut off"
    return Problem.of(Code.NO_MAJORITY, text)


def _bootstrap_problem(status: ClusterStatus) -> Problem | None:
    """Return the problem if the nodes have not yet created or restored their cluster; else None."""
    if status.awaits_bootstrap:
        own = (each for node in status.nodes for each in node.own_problems)
        if loading := next((each for each in own if each.code == Code.CATCHING_UP), None):
            return Problem.of(Code.CATCHING_UP, f"{loading.nodes[0]} is loading Redis' data")
        if holders := [node.node_id for node in status.nodes if node.has_uncounted_data]:
            text = f"there is data on {listed(holders)}, but no node that answers serves it yet"
            return Problem.of(Code.NOT_JOINED, text)
        return Problem.of(Code.NOT_JOINED, _NOT_JOINED)
    if waiting := [node for node in status.nodes if node.restore_waits_for]:
        old = listed(sorted({str(node.restore_waits_for) for node in waiting}))
        names = listed([node.node_id for node in waiting])
        text = f"{names} can't restore the backup while {old} has the old cluster"
        return replace(Problem.of(Code.NOT_JOINED, text), cure=OLD_MEMBER_CURE)
    return None


def cluster_headline(status: ClusterStatus) -> str:
    """Return the cluster's health in one line.

    The line begins with "Healthy", "Degraded", "Not healthy" or "Not known".
    """
    if not status.healthy:
        is_unknown = status.is_unreachable or not status.is_known or status.unknown_reason
        return f"{'Not known' if is_unknown else 'Not healthy'}: {status.outage_reason}."
    state = f"{status.primary} is primary; {status.tolerance_text}"
    line = headline(status.problems, state, serves=True)
    return line.replace(":", ", but another cluster:", 1) if status.stranger else line


def able_voters(status: ClusterStatus) -> frozenset[str]:
    """The names of the voters that follow the primary, and can take part in a commit now."""
    return status.following - {
        name
        for node in status.nodes
        for each in node.own_problems
        for name in each.nodes
        # CATCHING_UP disqualifies a voter only if another node reports it, which means that the
        # voter lacks entries. A voter that reports it about itself may just be slow to apply
        # entries, and can still acknowledge them.
        if each.code in _UNABLE or (each.code == Code.CATCHING_UP and name != node.node_id)
    }


def long_step(status: ClusterStatus, node: NodeReport) -> StepProgress | None:
    """Return the lengthy task, such as loading data, that keeps ``node`` from being ready.

    Returns None if there is no such task.
    """
    if node.loading is not None:
        return StepProgress(Step.LOADING, node.loading)
    # PREPARING does not count: a node keeps serving while it copies its data for a backup or for
    # another node.
    if node.progress and node.progress.step != Step.PREPARING:
        return node.progress
    if node.installing is None or not (node.alive or node.overloaded or node.heard_by):
        return None
    if node.installing:
        return StepProgress(Step.RECEIVING, node.installing)
    sender = next((each.progress for each in status.nodes if each.node_id == status.primary), None)
    return StepProgress(Step.AWAITING_COPY, sender.share if sender else None)


# ---- The problems --------------------------------------------------------------------------------


def _reports(status: ClusterStatus, committed: int) -> Iterator[tuple[str, Iterable[Problem]]]:
    """Yield (reporter, problems) pairs for ``merge``.

    The reporter is a node's name. In the first pair it is "", for the problems that this module has
    found itself.
    """
    found = [
        replace(each, cure=NOBODY_HEARS_CURE) if each.code == Code.NODE_DOWN else each
        for each in _unready_nodes(status, committed, None)
    ]
    found += [
        Problem.of(Code.LEARNER_AWAY, f"{n.node_id} is a learner, and {n.problem}", n.node_id)
        for n in status.nodes
        if n.is_unreachable_learner
    ]
    found += [
        Problem.of(Code.NODE_EMPTY, f"{name} is a member, but its data directory is empty", name)
        for name in status.empty_nodes
    ]
    found += version_problems({n.node_id: n.version for n in status.nodes if n.version})
    if unsupported := status.unsupported_nodes:
        text = (
            f"{describe_unsupported(unsupported)}. Take a backup with the old release. Stop all "
            "nodes, and start them with this release"
        )
        found.append(Problem.of(Code.OTHER, text, *unsupported))
    is_lost = False
    if not status.healthy:
        cause = outage(status)
        found.append(cause)
        is_lost = cause.code == Code.NO_MAJORITY
    yield "", found
    keys = {each.key for each in found}
    for node in status.nodes:
        yield (
            node.node_id,
            (
                each if is_lost else beside_a_majority(each)
                for each in node.own_problems
                if each.key in keys or not _is_judged_by_tool(each, node)
            ),
        )
    # A node that has just started may not have heard yet what the others have.
    members = [node for node in status.nodes if not node.problem]
    for node in members:
        others = (each.dependencies for each in members)
        yield node.node_id, dependency_problems(node.node_id, node.dependencies, others)


def describe_unsupported(node_ids: Sequence[str]) -> str:
    """Return a clause that says why these nodes rule out a rolling upgrade."""
    return (
        f"a version before {OLDEST_PEER.version} runs on {listed(node_ids)}, and can't serve "
        f"beside {VERSION}"
    )


def _follows_from_old_version(problem: Problem) -> bool:
    """Whether ``problem`` adds nothing to the report that some nodes are too old to be peers."""
    is_refused_link = problem.code == Code.LINK_CUT and problem.is_due_to_outdated_peer
    return is_refused_link or problem.code == Code.OLD_VERSION


def _is_judged_by_tool(problem: Problem, observer: NodeReport) -> bool:
    """Whether the tool can judge ``problem`` better than ``observer``, the node that reported it.

    The tool, such as ``kv-cluster status``, has asked all nodes. If this returns True, the node's
    report is dropped unless the tool has found the same problem. The report then only adds the time
    at which the problem began.
    """
    is_membership = problem.code in (Code.NODE_DOWN, Code.LEARNER_AWAY, Code.OLD_VERSION)
    is_from_non_member = observer.problem is not None and problem.nodes != (observer.node_id,)
    return is_membership or is_from_non_member or problem.code == Code.STRANDED


def _unready_nodes(
    status: ClusterStatus, committed: int, node_ids: Sequence[str] | None
) -> list[Problem]:
    """Return the problems that keep these nodes, or all nodes if None, from being ready."""
    if node_ids is None:
        rows = [node for node in status.nodes if not node.is_unreachable_learner]
    else:
        rows = [node for node in status.nodes if node.node_id in node_ids]
    reasons = [(node, _absence_code(node), node.problem) for node in rows if node.problem]
    if status.primary is not None:
        reasons += [(n, *_unready_reason(status, n, committed)) for n in rows if not n.problem]
    else:
        steps = ((n, long_step(status, n)) for n in rows if not n.problem)
        reasons += [(n, Code.CATCHING_UP, progress_text(step)) for n, step in steps if step]
    found = [
        Problem.of(code, f"{n.node_id} {text}", n.node_id) for n, code, text in reasons if text
    ]
    if status.primary is None:
        return found
    found += [
        Problem.of(Code.LINK_CUT, f"{first} can't reach {second}: {why}", first, second)
        for (first, second), why in status.cut_links.items()
        if node_ids is None or first in node_ids or second in node_ids
    ]
    # The cluster tolerates fewer failures than it should, and no problem found so far explains why.
    # Usually the primary has not reached every voter yet, which is reported as CATCHING_UP. A full
    # disk has the same effect. Waiting does not cure a full disk, so that case is not reported as
    # CATCHING_UP.
    is_full = any(p.code in _DISK_SPACE for n in rows for p in n.own_problems)
    is_short = status.failures_tolerated < (status.voters - 1) // 2
    if is_short and not found and node_ids is None and not is_full:
        names = sorted(status.following - able_voters(status)) or [status.primary]
        text = f"{status.primary} has not reached every voter yet"
        found.append(Problem.of(Code.CATCHING_UP, text, *names))
    return found


def _absence_code(node: NodeReport) -> Code:
    """Return the problem code for a node that can't be queried, or is not in this cluster."""
    if node.locked:
        has_expired = error_kind(node.problem) is ErrorKind.CERTIFICATE_EXPIRED
        return Code.CERTIFICATE if has_expired else Code.LOGIN_REFUSED
    if node.loading is not None:
        return Code.CATCHING_UP
    if node.role:
        return Code.REMOVED if node.removed else Code.TWO_CLUSTERS
    return Code.NOT_REACHED if node.heard_by else Code.NODE_DOWN


def _is_known_to_run(node: NodeReport) -> bool:
    """Whether a node that has not reported its status has shown a sign of life."""
    return node.overloaded or node.locked or node.loading is not None or bool(node.heard_by)


def _unready_reason(status: ClusterStatus, node: NodeReport, committed: int) -> tuple[Code, str]:
    """Return the code and the text that say why an answering node is not ready.

    The text is "" if the node is ready.
    """
    if progress := long_step(status, node):
        return Code.CATCHING_UP, progress_text(progress)
    if not (node.voter or node.learner):
        return Code.CATCHING_UP, "is not a voter yet"
    if (node.applied_index or 0) < committed and not node.locked:
        return Code.CATCHING_UP, f"has applied {node.applied_index} of {committed} entries"
    if node.disk == "stuck":
        return Code.DISK_STUCK, "can't write to its disk"
    if node.voter and not node.follows:
        return Code.CATCHING_UP, f"does not follow {status.primary} yet"
    # A closed node reports its problem itself. It must not hold up the restart that removes a
    # password from one node after the other.
    if node.is_closed or not (node.unready_reason and status.healthy):
        return Code.CATCHING_UP, ""
    is_reported = node.unready_reason in (node.trouble or "")
    return Code.CATCHING_UP, "is not ready" + f": {node.unready_reason}" * (not is_reported)


# ---- Putting the answers together ----------------------------------------------------------------


def find_primary(nodes: Iterable[NodeReport], cluster_id: str | None) -> NodeReport | None:
    """Return the primary with the highest term. An older one may not know it was deposed."""
    claims = [node for node in nodes if node.role == "PRIMARY"]
    if cluster_id:
        claims = [node for node in claims if node.cluster_id == cluster_id]
    return max(claims, key=lambda node: node.term or 0, default=None)


def summarize(
    nodes: Sequence[NodeReport], primary: NodeReport | None, members: Sequence[MemberReport]
) -> ClusterStatus:
    """Combine the nodes' reports and the primary's list of members into a ``ClusterStatus``."""
    rows, following = [], 0
    voters = sum(member.voter for member in members)
    by_id = {member.member_id: member for member in members}
    by_name = {member.node_id: member for member in members}
    for node in (_with_hearsay(each, nodes) for each in nodes):
        member = by_id.get(node.member_id) if node.member_id else by_name.get(node.node_id)
        if member:
            learner = node.learner or member.stays_learner
            node = replace(
                node, installing=member.snapshot, learner=learner, witness=member.witness
            )
        if primary and node.cluster_id in (None, primary.cluster_id):
            node = replace(node, voter=_is_voter(node, members))
        if primary and node.cluster_id:
            node = _with_membership_problem(node, primary, members)
        if primary and node.applied_index is not None and not node.problem:
            behind = (primary.commit_index or 0) - node.applied_index
            # A node that has just restarted already has the current term, but may not have heard
            # from the primary yet. So the term alone does not show that it follows.
            hears = node.term == primary.term and node.role != "CANDIDATE" and node.knows_primary
            follows = bool(node.voter) and hears and node.disk != "stuck"
            node = replace(node, lag=max(0, behind), follows=follows)
        elif member and member.witness and node.locked and member.link == "up":
            # The witness has refused our login. That can happen in a healthy cluster, because a
            # witness knows only the user ``default``, and we may log in as another user. The
            # primary reports a working link to the witness, so treat the witness as healthy.
            node = replace(node, problem=None, follows=member.voter)
        following += node.follows
        rows.append(node)
    majority = voters // 2 + 1
    tolerated = following - majority
    # Each node reports how many failures the cluster tolerates. Take the lowest number, because a
    # node may know of a fault that we can't see, such as a cut link. Ignore nodes whose count of
    # voters is out of date.
    views = [primary] if primary else []
    views += [node for node in rows if node.follows and node.voters == voters]
    tolerated = min([tolerated, *(node.tolerates for node in views if node.tolerates is not None)])
    return ClusterStatus(
        healthy=following >= majority and primary is not None and primary.serving,
        primary=primary.node_id if primary else None,
        failures_tolerated=max(0, tolerated),
        cluster_id=primary.cluster_id if primary else None,
        nodes=tuple(rows),
        members=tuple(members),
    )


def _with_hearsay(node: NodeReport, nodes: Sequence[NodeReport]) -> NodeReport:
    """If ``node`` has not answered, add to its report what the other nodes know about it."""
    has_no_process = node.managed and not node.alive
    if node.role or node.locked or node.loading is not None or has_no_process:
        return node
    for other in nodes:
        if (share := other.loading_members.get(node.node_id)) is not None:
            return replace(node, loading=share, problem=loading_text(share), overloaded=False)
    hearer = next((other.node_id for other in nodes if _hears(other, node, nodes)), None)
    return (
        replace(node, heard_by=hearer, problem=f"{node.problem}, but {hearer} hears it")
        if hearer
        else node
    )


def _hears(observer: NodeReport, node: NodeReport, nodes: Sequence[NodeReport]) -> bool:
    """Whether ``observer`` is a serving member that has a working link to ``node``."""
    if not (observer.cluster_id and observer.serving) or node.node_id not in observer.links_up:
        return False
    # An open link between two secondaries does not prove that ``node`` is alive. Idle secondaries
    # send each other nothing, so the link stays up even if ``node`` is frozen. A primary sends
    # heartbeats and would notice. So if a primary has answered us, rely on the primary instead of
    # this link. Also ignore the link if ``node`` hung when we connected to it.
    are_secondaries = node.node_id != observer.primary and observer.role != "PRIMARY"
    if are_secondaries and (node.overloaded or any(each.role == "PRIMARY" for each in nodes)):
        return False
    missed = (each for each in observer.own_problems if each.code == Code.NODE_DOWN)
    return all(node.node_id not in each.nodes for each in missed)


def _is_voter(node: NodeReport, members: Sequence[MemberReport]) -> bool:
    """Whether ``members`` lists the node as a voter, no matter whether it is up or down."""
    if node.member_id:
        return any(member.voter for member in members if member.member_id == node.member_id)
    return any(member.voter for member in members if member.node_id == node.node_id)


def _with_membership_problem(
    node: NodeReport, primary: NodeReport, members: Sequence[MemberReport]
) -> NodeReport:
    """Return ``node``, with ``problem`` set if the node was removed or is in another cluster."""
    if node.cluster_id != primary.cluster_id:
        return replace(node, problem=f"belongs to another cluster, {node.cluster_id}")
    if members and all(member.member_id != node.member_id for member in members):
        return replace(node, removed=True, problem="was removed from the cluster")
    return node
