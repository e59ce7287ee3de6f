"""What a tool knows of each node and member, mostly from the replies to CLUSTER."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from kvstore.aliases import NODE_REPORT_MEMBERS
from kvstore.health.codes import Code
from kvstore.health.long_steps import StepProgress, parse_progress
from kvstore.health.problems import Problem, from_json
from kvstore.settings.address import Address
from kvstore.text import manual_links
from raft.util.aliases import alias_members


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
    own_problems: tuple[Problem, ...] | None = None  # what it observes; from version 0.9.0 on
    dns: str | None = None  # why its host has no address: "unknown name", or DNS "fails"
    # The share of their keys that starting members have loaded, as they have told this node.
    loading_members: Mapping[str, float] = field(default_factory=dict)
    links_up: tuple[str, ...] = ()  # the members that it is connected to
    heard_by: str | None = None  # a node that reaches it, although it does not answer this tool
    restore_waits_for: str | None = None  # the address of a node whose cluster is in the way
    has_uncounted_data: bool = False  # a log or a dump that ``keys`` does not count yet
    progress: StepProgress | None = None  # the long step that the node itself reports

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
            backup_every_seconds=backup.get("every_seconds"),
            backup_age_seconds=backup.get("age_seconds"),
            own_problems=from_json(status["own_problems"]) if "own_problems" in status else None,
        )


def _members_by_name(members: object) -> dict[str, dict[str, object]]:
    """The objects in the field ``members`` of a reply to CLUSTER."""
    found = members if isinstance(members, list) else ()
    return {str(each.get("node_id")): each for each in found if isinstance(each, dict)}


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


def observed_problems(node: NodeReport) -> tuple[Problem, ...]:
    """The problems that a node reports. One before 0.9.0 has only its ``trouble``."""
    if node.own_problems is not None or not node.trouble:
        return node.own_problems or ()
    if manual_links.STRANDED_SECTION in node.trouble:
        why = node.trouble.partition(manual_links.STRANDED_SECTION)[0].rpartition(". See ")[0]
        return (Problem.of(Code.STRANDED, why, node.node_id),)
    code = Code.TWO_CLUSTERS if manual_links.SPLIT_BRAIN_SECTION in node.trouble else Code.OTHER
    return (Problem.of(code, node.trouble, node.node_id),)


alias_members(NodeReport, NODE_REPORT_MEMBERS)
