"""What ``kv-cluster`` knows about each node and member.

Most of it comes from each node's reply to CLUSTER without arguments. That reply has the node's
status and the list of members.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from kvstore.health.codes import Code
from kvstore.health.dependencies import Dependencies, parse_dependencies
from kvstore.health.long_steps import StepProgress, parse_progress
from kvstore.health.problems import Problem, from_json
from kvstore.settings.address import Address


@dataclass(frozen=True, slots=True)
class NodeReport:
    """What a tool knows about one node: a row of ``kv-cluster status``, or of its ``--json``.

    A field is None if its value is not known.
    """

    node_id: str
    port: int
    pid: int | None = None
    alive: bool = False  # the node's process runs, or something answers on its port
    role: str | None = None
    term: int | None = None
    commit_index: int | None = None
    applied_index: int | None = None
    lag: int | None = None  # entries that the primary has committed and this node has not applied
    keys: int | None = None
    memory_bytes: int | None = None
    cpu_percent: float | None = None
    uptime_seconds: float | None = None
    voter: bool | None = None  # whether the primary lists it as a voter; None without a primary
    # True for the primary itself, and for a voter that is in contact with the primary.
    follows: bool = False
    learner: bool = False  # the node is a permanent learner, which never becomes a voter
    removed: bool = False  # the node was removed from the cluster
    tolerates: int | None = None  # how many more voters may fail, according to this node
    installing: float | None = None  # while it receives a snapshot, the share that has arrived
    member_id: str | None = None
    cluster_id: str | None = None
    # Why the node does not count as a working member: for example, it does not answer, or belongs
    # to another cluster.
    problem: str | None = None
    trouble: str | None = None  # the problems that the node itself reports, as one text
    host: str = ""  # the host at which the node was asked
    managed: bool = False  # the tool that made this report starts and stops the node's process
    version: str | None = None  # the node's software version
    level: int | None = None  # the cluster level: the feature level that all members support
    knows_primary: bool = True  # whether the node knows a primary; false just after its start
    serving: bool = True  # whether the node serves requests
    # The earliest Unix time to which this node's backups and archived log can restore.
    restorable_since_ms: int | None = None
    # The settings that CONFIG SET has changed for the whole cluster.
    config_set: Mapping[str, str] = field(default_factory=dict)
    locked: bool = False  # the node answers, but refuses the tool's login
    witness: bool = False  # the node is a witness: it votes, but has no data
    # The node accepts connections, but answers too slowly, hangs, or is at its client limit.
    overloaded: bool = False
    primary: str | None = None  # the name of the primary, according to this node
    voters: int | None = None  # the number of voters, according to this node
    # Why the node is not ready, as ``/readyz`` reports it.
    unready_reason: str | None = None
    disk: str | None = None  # "ok", "slow" or "stuck"
    # The members that this node can't reach, each with the reason.
    unreachable: Mapping[str, str] = field(default_factory=dict)
    backup_every_seconds: int | None = None  # None if the node has no scheduled backups
    backup_age_seconds: int | None = None  # the age of the last good backup that the node knows of
    loading: float | None = None  # the share of its saved keys that a starting node has loaded
    # The problems that this node itself observes.
    own_problems: tuple[Problem, ...] = ()
    # Why the node's host name did not resolve, or None if it did. "unknown name" means that DNS has
    # no such name. "fails" means that DNS itself did not work.
    dns: str | None = None
    # For each member that is starting, the share of its keys that it has loaded, as it has told
    # this node.
    loading_members: Mapping[str, float] = field(default_factory=dict)
    links_up: tuple[str, ...] = ()  # the names of the members that this node is connected to
    # If the node in this report did not answer the tool: the name of another node that can still
    # reach it.
    heard_by: str | None = None
    # Set while this node waits to restore a backup: the address of a node that still belongs to the
    # old cluster, and must be stopped first.
    restore_waits_for: str | None = None
    # The node has data that ``keys`` does not count yet: log entries that it has not applied, or a
    # Redis dump that it is still loading.
    has_uncounted_data: bool = False
    # The node's progress in a lengthy task, such as loading a snapshot, as it reports it.
    progress: StepProgress | None = None
    # What the node needs of its machine, and whether it has that. Level 11 may leave it out.
    dependencies: Dependencies = field(default_factory=dict)

    @property
    def address(self) -> Address:
        return Address(self.host, self.port)

    @property
    def is_closed(self) -> bool:
        """Whether the node serves no client, because it lacks a protection of its cluster."""
        return any(each.code == Code.NODE_CLOSED for each in self.own_problems)

    @property
    def is_unreachable_learner(self) -> bool:
        """Whether this is a remote, permanent learner that is down or refuses our login.

        That does not harm the cluster, because a learner has no vote. Only the learner's own
        clients are affected.
        """
        return self.learner and not self.managed and (self.locked or not self.alive)

    def with_status_reply(self, status: Mapping[str, object]) -> NodeReport:
        """Return a copy of this report, filled in from the node's reply to CLUSTER.

        Raises ValueError if the reply is malformed, or comes from a node with another name.
        """

        def number(name: str) -> float:
            value = status.get(name)
            if not isinstance(value, int | float):
                raise ValueError(f"its STATUS has no number {name!r}")
            return value

        def integer_or_none(name: str) -> int | None:
            value = status.get(name)
            return value if isinstance(value, int) else None

        config_set, primary = status.get("config_set"), status.get("primary")
        backup = found if isinstance(found := status.get("backup"), dict) else {}
        members = _members_by_name(status.get("members"))
        links = {name: str(each["link"]) for name, each in members.items() if each.get("link")}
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
            unreachable={name: link for name, link in links.items() if link != "up"},
            links_up=tuple(name for name, link in links.items() if link == "up"),
            loading_members={
                name: share
                for name, each in members.items()
                if isinstance(share := each.get("loading"), float)
            },
            restore_waits_for=str(status.get("restore_waits_for") or "") or None,
            has_uncounted_data=status.get("has_data") is True
            or (not primary and (integer_or_none("last_index") or 0) > number("applied_index")),
            progress=parse_progress(status.get("progress")),
            dependencies=parse_dependencies(status.get("dependencies")),
            backup_every_seconds=backup.get("every_seconds"),
            backup_age_seconds=backup.get("age_seconds"),
            own_problems=from_json(status.get("own_problems")),
        )


def _members_by_name(members: object) -> dict[str, dict[str, object]]:
    """Return the objects in the field ``members`` of a reply to CLUSTER, by node name."""
    found = members if isinstance(members, list) else ()
    return {str(each.get("node_id")): each for each in found if isinstance(each, dict)}


@dataclass(frozen=True, slots=True)
class MemberReport:
    """One member of the cluster, as the primary lists it in its reply to CLUSTER."""

    node_id: str
    member_id: str
    host: str
    port: int
    voter: bool
    snapshot: float | None = None  # while it receives a snapshot, the share that has arrived
    stays_learner: bool = False
    witness: bool = False
    # The state of the primary's link to this member: "up", or the reason why it is down.
    link: str = field(default="", compare=False)

    @property
    def address(self) -> Address:
        return Address(self.host, self.port)
