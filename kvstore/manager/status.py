"""The status of a cluster, collected from its nodes' client ports.

``CLUSTER`` tells how a node is, which other members there are, and which of them it reaches. The
primary of the highest term decides who belongs to the cluster and who votes. Every voter's view
counts for the links. ``kvstore/manager/status_table.py`` shows the result to people.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Final

from kvstore import manual_links
from kvstore.aliases import NODE_REPORT_MEMBERS, STATUS_MEMBERS
from kvstore.manager.node_client import LoginError, OverloadedError, query_node
from kvstore.progress_reports import pluralize
from kvstore.settings.address import Address
from raft.util.aliases import alias_members

PATIENT_TIMEOUT_S: Final = 3.0  # for an overloaded node, if no primary has answered
_NO_PRIMARY: Final = "no primary is elected"
NOT_JOINED: Final = "no node that answers has joined a cluster yet"


@dataclass(frozen=True, slots=True)
class NodeReport:
    """One node's row of the status, and one object of ``--json``. None: not known."""

    node_id: str
    port: int
    pid: int | None = None
    alive: bool = False  # its process runs, or something answers on its port
    role: str | None = None
    term: int | None = None
    commit_index: int | None = None
    applied_index: int | None = None
    lag: int | None = None  # entries that the primary has committed and this node has not applied
    keys: int | None = None
    memory_bytes: int | None = None
    cpu_percent: float | None = None
    uptime_seconds: float | None = None
    voter: bool | None = None  # None: there is no primary to ask
    follows: bool = False  # it is the primary, or a voter in contact with it
    learner: bool = False  # it is meant to stay a learner
    removed: bool = False  # it was a member once
    tolerates: int | None = None  # how many more voters may fail, according to this node
    installing: float | None = None  # the share of a snapshot that it has received
    member_id: str | None = None
    cluster_id: str | None = None
    problem: str | None = None  # why the node does not count
    trouble: str | None = None  # the node's own alarm
    host: str = ""  # with the port: the address at which it was asked
    managed: bool = False  # this manager starts and stops its process
    version: str | None = None  # of its software
    level: int | None = None  # the cluster level
    knows_primary: bool = True  # false briefly after its start
    serving: bool = True  # as the node reports; version 0.1.0 does not
    restorable_since_ms: int | None = None  # a restore can go back to there, in Unix time
    config_set: Mapping[str, str] = field(default_factory=dict)  # settings of all nodes
    locked: bool = False  # it answers, but does not let us in
    witness: bool = False  # it votes, and has no data
    overloaded: bool = False  # it accepts connections, but is too slow, hangs or is full of clients
    primary: str | None = None  # the one that it names
    voters: int | None = None  # according to this node
    unready_reason: str | None = None  # as in /readyz; versions before 0.7.0 do not report it
    disk: str | None = None  # "ok", "slow" or "stuck"
    unreachable: Mapping[str, str] = field(default_factory=dict)  # why it can't reach these members
    backup_every_seconds: int | None = None  # None: it makes no scheduled backups
    backup_age_seconds: int | None = None  # of the last good backup that it knows of
    loading: float | None = None  # the share of its saved keys that a starting node has loaded

    @property
    def address(self) -> Address:
        return Address(self.host, self.port)

    @property
    def is_unreachable_learner(self) -> bool:
        """Whether this is a remote learner that can't be asked. Only local applications need it."""
        return self.learner and not self.managed and (self.locked or not self.alive)

    def with_status_reply(self, status: Mapping[str, object]) -> NodeReport:
        """This row with a node's answer to CLUSTER. ValueError if another node answered."""

        def number(name: str) -> float:
            value = status.get(name)
            if not isinstance(value, int | float):
                raise ValueError(f"its STATUS has no number {name!r}")
            return value

        def integer_or_none(name: str) -> int | None:  # older versions do not send all of them
            value = status.get(name)
            return value if isinstance(value, int) else None

        config_set, primary = status.get("config_set"), status.get("primary")
        backup = found if isinstance(found := status.get("backup"), dict) else {}
        node_id = str(status.get("node_id"))
        if self.node_id not in ("", node_id):
            raise ValueError(f"it is {node_id}")
        return replace(
            self,
            node_id=node_id,
            alive=True,
            role=str(status.get("role")),
            term=int(number("term")),
            commit_index=int(number("commit_index")),
            applied_index=int(number("applied_index")),
            keys=None if status.get("role") == "WITNESS" else int(number("keys")),
            witness=status.get("role") == "WITNESS",
            uptime_seconds=number("uptime_seconds"),
            member_id=str(status.get("member_id")),
            # Empty until the node has bootstrapped or joined a cluster.
            cluster_id=str(status.get("cluster_id") or "") or None,
            tolerates=int(number("failures_tolerated")),
            problem=None,
            trouble=str(status.get("trouble") or "") or None,
            version=str(status.get("version") or "") or None,
            level=integer_or_none("level"),
            knows_primary=status.get("primary", True) is not None,
            serving=status.get("serving") is not False,
            restorable_since_ms=integer_or_none("restorable_since_ms"),
            config_set=config_set if isinstance(config_set, dict) else {},
            overloaded=False,
            primary=str(primary.get("node_id")) if isinstance(primary, dict) else None,
            voters=integer_or_none("voters"),
            unready_reason=str(status.get("unready_reason") or "") or None,
            disk=str(status.get("disk") or "") or None,
            unreachable=_down_links(status.get("members")),
            backup_every_seconds=backup.get("every_seconds"),
            backup_age_seconds=backup.get("age_seconds"),
        )


def _down_links(members: object) -> dict[str, str]:
    """What is wrong with a node's links, by the member at the other end."""
    return {
        str(member.get("node_id")): str(member["link"])
        for member in (members if isinstance(members, list) else ())
        if isinstance(member, dict) and member.get("link") not in (None, "", "up")
    }


@dataclass(frozen=True, slots=True)
class MemberReport:
    """One member in the primary's answer to CLUSTER, on whatever host it runs."""

    node_id: str
    member_id: str
    host: str
    port: int
    voter: bool
    snapshot: float | None = None  # the share of a snapshot that it has received, while it gets one
    stays_learner: bool = False
    witness: bool = False
    link: str = field(default="", compare=False)  # from the primary to it: "up", or why not

    @property
    def address(self) -> Address:
        return Address(self.host, self.port)


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """A snapshot of the cluster's status, as seen from here."""

    healthy: bool  # a majority of the voters follows a primary that serves
    primary: str | None  # its node id
    failures_tolerated: int  # this many more voters may fail now
    cluster_id: str | None
    nodes: tuple[NodeReport, ...]
    members: tuple[MemberReport, ...]  # empty if there is no primary to name them
    flaws: tuple[str, ...] = ()  # what is wrong, a sentence each; empty before ``with_flaws``
    stranger: str = ""  # where this cluster is, if it is not the one that was asked for

    @property
    def degraded(self) -> bool:
        """The cluster serves, but a node is missing, lags, or complains."""
        return self.healthy and bool(self.flaws)

    @property
    def is_known(self) -> bool:
        """Whether the status is known: false if nodes answer, but all refuse access."""
        # The witness lacks a password that was set by ACL SETUSER.
        tells = any(node.role and not node.witness for node in self.nodes)
        return tells or not any(node.locked and not node.witness for node in self.nodes)

    @property
    def is_unreachable(self) -> bool:
        """Whether no node answers, and others may run of which nothing is known here."""
        return not any(node.alive or node.managed or node.overloaded for node in self.nodes)

    @property
    def unknown_reason(self) -> str:
        """Why the cluster may serve although no primary has answered; "" if nothing suggests that."""
        if self.primary:
            return ""
        overloaded = [node.node_id for node in self.nodes if node.overloaded]
        for node in self.nodes:
            if node.serving and node.primary in overloaded:
                return (
                    f"{node.node_id} follows {node.primary}, which is too busy to answer, or hangs"
                )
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
            else (node.overloaded or node.locked or node.loading is not None) and not node.learner
            for node in self.nodes
        )
        return 2 * present <= (voters or len(self.nodes))

    @property
    def outage_reason(self) -> str:
        """Why a cluster that is not ``healthy`` is not known to serve."""
        if self.primary and not self.node(self.primary).serving:
            return f"{self.primary} is primary, but can't serve now"
        if self.awaits_bootstrap:
            return NOT_JOINED
        why = self.stranded_reason or self.unknown_reason
        return why or "no majority of the voters follows a primary"

    @property
    def cut_links(self) -> dict[tuple[str, str], str]:
        """Why the first voter can't reach the second, for pairs of voters that both answer."""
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
    def stranded_reason(self) -> str:
        """Why the witness and the other nodes that run are not enough, and what to start; else ""."""
        alarms = (node.trouble or "" for node in self.nodes if node.cluster_id and not self.primary)
        alarm = next((text for text in alarms if manual_links.STRANDED_SECTION in text), "")
        why = alarm.partition(manual_links.STRANDED_SECTION)[0].rpartition(". See ")[0]
        wanted = why.rpartition(": start ")[2].split()
        is_empty = any(n.node_id in wanted and n.role and not n.cluster_id for n in self.nodes)
        return f"{why} with its old data directory. It runs with an empty one" if is_empty else why

    @property
    def committed(self) -> int:
        """The highest entry that is known to be committed in this cluster."""
        return max((node.commit_index or 0 for node in self.nodes if not node.problem), default=0)

    @property
    def voters(self) -> int:
        return sum(member.voter for member in self.members)

    @property
    def data_voters(self) -> list[str]:
        """The names of the voters that have the data."""
        return [member.node_id for member in self.members if member.voter and not member.witness]

    @property
    def live_data_nodes(self) -> list[NodeReport]:
        """The nodes that are alive, but for the witness."""
        return [node for node in self.nodes if node.alive and not node.witness]

    @property
    def following(self) -> frozenset[str]:
        """The names of the voters that follow the primary, the primary included."""
        return frozenset(node.node_id for node in self.nodes if node.follows)

    @property
    def tolerance_text(self) -> str:
        """How many failures the cluster tolerates now, in words."""
        well = len(self.following)
        nodes = pluralize(self.voters, "node")
        if well < self.voters:
            nodes = f"{well} of {nodes}"
        verb = "tolerates" if well == 1 else "tolerate"
        return f"{nodes} {verb} {pluralize(self.failures_tolerated, 'failure')}"

    def node(self, node_id: str) -> NodeReport:
        return next(node for node in self.nodes if node.node_id == node_id)

    def member(self, node_id: str) -> MemberReport | None:
        return next((member for member in self.members if member.node_id == node_id), None)

    def unready_reasons(self, committed: int, node_ids: Sequence[str] | None = None) -> list[str]:
        """Why these nodes are not ready yet, a sentence each; empty if they are.

        A node is ready when it follows the primary as a voter, or is a learner that is meant to
        stay one, has applied the entry ``committed``, calls itself ready, and has no cut link.
        ``node_ids=None`` checks all nodes but learners that are away, and that the primary reaches
        every voter.
        """
        if node_ids is None:
            rows = [node for node in self.nodes if not node.is_unreachable_learner]
        else:
            rows = [node for node in self.nodes if node.node_id in node_ids]
        found = [f"{node.node_id} {node.problem}" for node in rows if node.problem]
        if self.primary is None:
            return [*found, NOT_JOINED if self.awaits_bootstrap else _NO_PRIMARY]
        reasons = ((n, self._unready_reason(n, committed)) for n in rows if not n.problem)
        found += [f"{node.node_id} {reason}" for node, reason in reasons if reason]
        found += [
            f"{first} can't reach {second}: {why}"
            for (first, second), why in self.cut_links.items()
            if node_ids is None or first in node_ids or second in node_ids
        ]
        if not found and node_ids is None and self.failures_tolerated < (self.voters - 1) // 2:
            found.append(f"{self.primary} has not reached every voter yet")
        if not found and not self.healthy:
            found.append(f"{self.primary} is primary, but can't serve now")
        return found

    def _unready_reason(self, node: NodeReport, committed: int) -> str:
        if node.installing is not None:
            return f"is copying the data: {node.installing:.0%}"
        if not (node.voter or node.learner):
            return "is not a voter yet"
        if (node.applied_index or 0) < committed and not node.locked:
            return f"has applied {node.applied_index} of {committed} entries"
        if node.disk == "stuck":
            return "can't write to its disk"
        if node.voter and not node.follows:
            return f"does not follow {self.primary} yet"
        if not (node.unready_reason and self.healthy):
            return ""
        is_trouble = node.unready_reason in (node.trouble or "")  # which ``with_flaws`` reports
        return "is not ready" if is_trouble else f"is not ready: {node.unready_reason}"

    def has_lagging_node(self, committed: int) -> bool:
        """Whether a node that answers has not applied the entry ``committed``."""
        return any(
            node.lag is not None and (node.applied_index or 0) < committed for node in self.nodes
        )

    def with_flaws(self, committed: int) -> ClusterStatus:
        """The status with its flaws. A node that has not applied ``committed`` lags."""
        flaws = [
            text
            for text in self.unready_reasons(committed)
            if text not in (_NO_PRIMARY, NOT_JOINED)
        ]
        if not self.stranded_reason:  # which the verdict says, once
            flaws += [f"{n.node_id} reports: {n.trouble}" for n in self.nodes if n.trouble]
        return replace(self, flaws=tuple(flaws))


# ---- Asking the nodes ----------------------------------------------------------------------------


def collect_status(seen: Sequence[NodeReport], cluster_id: str | None = None) -> ClusterStatus:
    """The status of the cluster to which these nodes belong, with its members on other hosts."""
    rows, has_waited = list(seen), False
    while True:
        primary = find_primary(rows, cluster_id)
        informed = primary or max(
            (node for node in rows if node.role),
            key=lambda node: (node.term or 0, node.commit_index or 0),
            default=None,
        )
        members = _members_known_to(informed.address) if informed else ()
        named = {node.node_id for node in rows}
        others = [(m.address, m.node_id) for m in members if m.node_id not in named]
        if others:
            rows += query_nodes(others)
        elif primary or has_waited or not any(node.overloaded for node in rows):
            return summarize(rows, primary, members if primary else ())
        else:
            rows, has_waited = retry_overloaded(rows), True


def retry_overloaded(rows: Sequence[NodeReport]) -> list[NodeReport]:
    """The rows, after the overloaded nodes were asked again with more patience."""

    def retry(node: NodeReport) -> NodeReport:
        if node.overloaded:
            with suppress(OSError, ValueError):
                return node.with_status_reply(
                    query_node(node.address, "CLUSTER", PATIENT_TIMEOUT_S)
                )
        return node

    with ThreadPoolExecutor(len(rows) or 1, thread_name_prefix="ask") as pool:
        return list(pool.map(retry, rows))


def query_nodes(targets: Collection[tuple[Address, str]]) -> list[NodeReport]:
    """The rows of the nodes at these addresses, asked all at once. An empty name fits any node."""
    with ThreadPoolExecutor(len(targets), thread_name_prefix="ask") as pool:
        return list(pool.map(lambda target: _query_node(*target), targets))


def _query_node(address: Address, node_id: str) -> NodeReport:
    seen = NodeReport(node_id, address[1], host=address[0])
    where = f" at {address}" if node_id else ""
    try:
        return seen.with_status_reply(query_node(address, "CLUSTER"))
    except OSError as error:
        problem = f"does not answer{where}: {error.strerror or error}"
        return replace(seen, problem=problem, overloaded=isinstance(error, OverloadedError))
    except LoginError as error:
        problem = f"refuses access{where}: {error}"
        return replace(seen, alive=True, locked=True, problem=problem)
    except ValueError as error:
        return replace(seen, problem=f"does not report its status{where}: {error}")


def _members_known_to(address: Address) -> tuple[MemberReport, ...]:
    """The members that the node at this address names; none if it does not answer."""
    with suppress(OSError, ValueError):
        members = query_node(address, "CLUSTER", PATIENT_TIMEOUT_S).get("members")
        if isinstance(members, list):
            return tuple(
                MemberReport(
                    *(m["node_id"], m["member_id"], m["host"], m["port"], m["voter"]),
                    snapshot=m.get("snapshot"),
                    stays_learner=bool(m.get("stays_learner")),
                    witness=bool(m.get("witness")),
                    link=str(m.get("link")),
                )
                for m in members
            )
    return ()


# ---- Putting the answers together ----------------------------------------------------------------


def find_primary(nodes: Iterable[NodeReport], cluster_id: str | None) -> NodeReport | None:
    """The primary of the highest term: an older one may not know yet that it was deposed."""
    claims = [node for node in nodes if node.role == "PRIMARY"]
    if cluster_id:
        claims = [node for node in claims if node.cluster_id == cluster_id]
    return max(claims, key=lambda node: node.term or 0, default=None)


def summarize(
    nodes: Sequence[NodeReport], primary: NodeReport | None, members: Sequence[MemberReport]
) -> ClusterStatus:
    """The rows, completed by what ``primary`` knows of them."""
    rows, following = [], 0
    voters = sum(member.voter for member in members)
    by_id = {member.member_id: member for member in members}
    by_name = {member.node_id: member for member in members}
    for node in nodes:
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
            # One that has just started is still in the term, but has not heard the primary yet.
            hears = node.term == primary.term and node.role != "CANDIDATE" and node.knows_primary
            follows = bool(node.voter) and hears and node.disk != "stuck"
            node = replace(node, lag=max(0, behind), follows=follows)
        elif member and member.witness and node.locked and member.link == "up":
            # It knows no users but the default one, so rely on the primary's report.
            node = replace(node, problem=None, follows=member.voter)
        following += node.follows
        rows.append(node)
    majority = voters // 2 + 1
    tolerated = following - majority
    # The primary knows which nodes have lost their data, and each voter which links it lacks. One that
    # has yet to hear of a change of members counts the wrong ones.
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


def _is_voter(node: NodeReport, members: Sequence[MemberReport]) -> bool:
    """Whether the node has a vote, which it keeps while it is down."""
    if node.member_id:
        return any(member.voter for member in members if member.member_id == node.member_id)
    return any(member.voter for member in members if member.node_id == node.node_id)


def _with_membership_problem(
    node: NodeReport, primary: NodeReport, members: Sequence[MemberReport]
) -> NodeReport:
    """The row, with the problem if the node does not belong to the primary's cluster."""
    if node.cluster_id != primary.cluster_id:
        return replace(node, problem=f"belongs to another cluster, {node.cluster_id}")
    if members and all(member.member_id != node.member_id for member in members):
        return replace(node, removed=True, problem="was removed from the cluster")
    return node


alias_members(ClusterStatus, STATUS_MEMBERS)
alias_members(NodeReport, NODE_REPORT_MEMBERS)
NodeRow, MemberRow = NodeReport, MemberReport  # as pickles of 0.5.0 and 0.6.0 name them
