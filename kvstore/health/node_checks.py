"""One node's health checks: the problems that it observes, and whether it is ready for clients."""

from collections.abc import Iterable, Iterator, Mapping
from datetime import UTC, datetime
from typing import Final, NamedTuple

from kvstore.health.codes import Code
from kvstore.health.long_steps import loading_text
from kvstore.health.problems import Problem, version_problems
from kvstore.text import manual_links
from kvstore.text.units import format_bytes, format_duration
from raft.status import AlarmKind, MemberStatus, NodeStatus

# A node is not ready if a round trip to the primary takes longer than this, because its clients'
# requests would then take many seconds.
ROUND_TRIP_MS_MAX: Final = 1000
# Warn when the data takes this share of the memory that --max-memory leaves for data.
MEMORY_WARNING: Final = 0.8
CLIENTS_WARNING: Final = 0.9  # warn when this share of --max-clients is connected
# Backups are overdue when the last good one is older than two intervals plus this grace period. A
# node that has just started, or just taken over the backups, also gets this long to make one.
BACKUP_GRACE_S: Final = 60
# A member counts as silent if nothing was heard from it for a heartbeat interval plus this long.
LATE_S: Final = 1.0
# A newly elected primary reports a member as silent if the member's first answer takes longer than
# this.
FIRST_ANSWER_S: Final = 0.25
# Tools recognize a CLIENT PAUSE ALL by these words at the start of the problem's text.
ALL_PAUSED: Final = "all requests are paused"
_LAST_DATE_S: Final = 253_402_300_799  # the end of the year 9999
_LATE_PRIMARY: Final = (
    "answers of the primary take over a second: check this node's network and load"
)


class ClientLoad(NamedTuple):
    """A node's client connections."""

    connected: int = 0
    limit: int = 1
    # True if the node has just refused a connection, for example because it could not start a
    # thread.
    has_refused: bool = False
    # The host with the most connections, and their number. It is set only when the node is near its
    # client limit, or has refused clients.
    busiest_host: tuple[str, int] | None = None


class ActivePause(NamedTuple):
    """A CLIENT PAUSE that is in effect now."""

    ends_ms: int  # in Unix time
    only_writes: bool
    origin: str  # who started the pause; "" if that is not known


class BackupAge(NamedTuple):
    """How old the last scheduled backup is, according to the node that makes the backups."""

    every_s: float
    age_s: float  # the age of the last good backup; the node's uptime if there is none
    duty_s: float  # how long this node has been the one that makes the scheduled backups


class NodeFacts(NamedTuple):
    """The inputs of ``node_problems``: a node's measurements and settings at one moment."""

    status: NodeStatus
    # Maps a problem code to its message, or to "" if all is well. These problems take I/O to
    # detect, so other modules check for them.
    alarms: Mapping[Code, str] = {}
    heartbeat_s: float = 2.0
    data_bytes: int = 0  # the size of the unevictable data
    data_bytes_max: int = 0  # 0: no limit
    # True if memory was full within the last two seconds, and the node has no key to evict.
    was_memory_full: bool = False
    clients: ClientLoad = ClientLoad()
    pause: ActivePause | None = None
    backup: BackupAge | None = None
    preferred_primary: str | None = None
    moved_to: str | None = None  # after a migration, the address of the store that has the keys
    # For each member that is starting, the share of its keys that it has loaded, by node name.
    loading_members: Mapping[str, float] = {}


def node_problems(facts: NodeFacts) -> list[Problem]:
    """The problems that a node observes: its own, and those of the other members."""
    status = facts.status
    own = (
        *facts.alarms.items(),
        (Code.KEYS_MOVED, facts.moved_to and f"all keys have moved to {facts.moved_to}"),
        _memory(facts),
        _clients(facts.clients),
        (Code.PAUSED, facts.pause and _pause_text(facts.pause)),
        (Code.BACKUP_OLD, facts.backup and _backup_text(facts.backup)),
        (Code.PREFERRED_PRIMARY, preferred_primary_warning(status, facts.preferred_primary)),
        _readiness(status),
    )
    versions = {m.member.node_id: m.program.version for m in status.members if m.program}
    found = [
        *raft_problems(status),
        *(Problem.of(code, text, status.identity.node_id) for code, text in own if text),
        *_member_problems(facts),
        *version_problems(versions),
    ]
    if any(each.code == Code.NO_MAJORITY for each in found):
        # This node may be the one that is cut off, so it does not report the others as down. The
        # text of NO_MAJORITY already names the nodes that it can't reach.
        found = [each for each in found if each.code not in (Code.NODE_DOWN, Code.LEARNER_AWAY)]
    return found


def trouble_text(problems: Iterable[Problem]) -> str:
    """Join the problems' texts into one string, for the STATUS reply's field ``trouble``.

    Members that are down or catching up are left out, for compatibility with programs that read the
    field.
    """
    left_out = Code.NODE_DOWN, Code.CATCHING_UP
    texts = (each.text for each in problems if each.degrades and each.code not in left_out)
    return "; ".join(dict.fromkeys(texts))


def raft_problems(status: NodeStatus) -> Iterator[Problem]:
    """Yield Raft's alarms as problems."""
    reached = sum(each.member.voter and not _is_gone(each) for each in status.members)
    for kind, text, node_id in status.alarms:
        code = Code[kind.name]
        if kind is AlarmKind.NOT_SERVING and status.is_stranded:
            code, text = Code.STRANDED, f"{text}. See {manual_links.STRANDED}"
        elif kind is AlarmKind.NOT_SERVING and 0 < 2 * reached <= status.voters:
            code = Code.NO_MAJORITY
        yield Problem.of(code, text, node_id or status.identity.node_id)


def _memory(facts: NodeFacts) -> tuple[Code, str]:
    share = facts.data_bytes / facts.data_bytes_max if facts.data_bytes_max else 0.0
    if share < MEMORY_WARNING:
        return Code.MEMORY_LOW, ""
    if share > 1 or facts.was_memory_full:
        return Code.MEMORY_FULL, "--max-memory is reached: writes are refused, except deletes"
    limit = format_bytes(facts.data_bytes_max)
    return Code.MEMORY_LOW, f"the data takes {share:.0%} of --max-memory ({limit} are for data)"


def _clients(load: ClientLoad) -> tuple[Code, str]:
    text = f"{load.connected:,} are connected, and --max-clients is {load.limit:,}"
    if load.busiest_host:
        text += f"; {load.busiest_host[0]} has {load.busiest_host[1]:,} connections"
    if load.connected >= load.limit:
        return Code.CLIENTS_FULL, f"it is full of clients: {text}"
    is_near = load.connected >= CLIENTS_WARNING * load.limit
    if load.has_refused:
        return Code.CLIENTS_FULL, f"it has just refused clients: {text}"
    return Code.CLIENTS_HIGH, f"it is nearly full of clients: {text}" * is_near


def _pause_text(pause: ActivePause) -> str:
    end = datetime.fromtimestamp(min(pause.ends_ms // 1000, _LAST_DATE_S), UTC)
    what = "writes are paused" if pause.only_writes else ALL_PAUSED
    return f"{what} until {end:%Y-%m-%d %H:%M:%S} UTC, by {pause.origin or 'CLIENT PAUSE'}"


def _backup_text(backup: BackupAge) -> str:
    is_old = min(backup.age_s - 2 * backup.every_s, backup.duty_s) > BACKUP_GRACE_S
    return f"there has been no good backup for {format_duration(backup.age_s)}" if is_old else ""


def preferred_primary_warning(status: NodeStatus, name: str | None) -> str:
    """Return a warning if ``--preferred-primary`` names a node that can never lead; else ""."""
    if name is None or not status.members:
        return ""
    found = next((each.member for each in status.members if each.member.node_id == name), None)
    if found is None:
        return explain_ignored_preference(name, is_member=False)
    return explain_ignored_preference(
        name, is_witness=found.witness, is_learner=found.stays_learner
    )


def explain_ignored_preference(
    name: str, *, is_member: bool = True, is_witness: bool = False, is_learner: bool = False
) -> str:
    """Say why the node ``name`` can't be the ``--preferred-primary``; "" if it can."""
    if is_member and not (is_witness or is_learner):
        return ""
    what = "the witness" if is_witness else "a learner" if is_learner else "no member"
    return f"--preferred-primary has no effect: {name} is {what}"


def _readiness(status: NodeStatus) -> tuple[Code, str]:
    """Return the problem code and a text that say why this node is not ready.

    The text is "" if the node is ready. Two reasons are left to Raft's alarms, and also give "":
    the node does not serve, or its disk is stuck.
    """
    reason = unready_reason(status) if status.is_serving and not status.is_disk_stuck else ""
    return Code.NODE_SLOW if reason == _LATE_PRIMARY else Code.CATCHING_UP, reason


def _member_problems(facts: NodeFacts) -> Iterator[Problem]:
    status, heartbeat_s = facts.status, facts.heartbeat_s
    for name in status.left_behind:
        yield Problem.of(Code.CANT_CATCH_UP, f"{name} can't keep up with the log", name)
    for each in status.members:
        name = each.member.node_id
        # ``is_unheard`` means that the member has not answered this primary yet. The primary then
        # knows nothing of the member's log, and takes it to be behind. A new primary contacts all
        # members at once, so a live member answers within moments. An unheard member therefore
        # counts as silent after only FIRST_ANSWER_S.
        is_unheard = each.is_behind and not each.match_index
        is_silent = (each.silent_s or 0) > (FIRST_ANSWER_S if is_unheard else heartbeat_s + LATE_S)
        is_missed = _is_gone(each) or (each.link and is_silent and each.snapshot is None)
        if is_missed and name in facts.loading_members:
            text = f"{name} {loading_text(facts.loading_members[name])}"
            yield Problem.of(Code.CATCHING_UP, text, name)
        elif is_missed:
            code = Code.LEARNER_AWAY if each.member.stays_learner else Code.NODE_DOWN
            why = each.link if _is_gone(each) else "connected, but silent"
            yield Problem.of(code, f"{name} does not answer {status.identity.node_id}: {why}", name)
        elif each.snapshot is not None:
            yield Problem.of(
                Code.CATCHING_UP, f"{name} is copying the data: {each.snapshot:.0%}", name
            )
        elif each.is_behind and not is_unheard:
            yield Problem.of(Code.CATCHING_UP, f"{name} is {each.lag:,} entries behind", name)
        if each.is_slow:
            text = f"{name} is slow: its machine is overloaded, or its network is bad"
            yield Problem.of(Code.NODE_SLOW, text, name)
    for pair in status.cut_links:
        yield Problem.of(Code.LINK_CUT, f"{' and '.join(pair)} can't reach each other", *pair)


def _is_gone(member: MemberStatus) -> bool:
    return member.link not in ("", "up")


def unready_reason(status: NodeStatus) -> str:
    """Return why this node is not ready, for ``/readyz``, ``kv_up`` and STATUS; "" if it is.

    Once this node is ready, Kubernetes may stop another one, for example in a rolling update. The
    cluster then needs this node for its majority. So serving requests is not enough: the node must
    also have caught up, and be a voter unless it is a permanent learner.

    A problem that all nodes share, such as a pause or a full memory, does not make a node unready,
    because no other node would serve better.
    """
    if not status.is_serving:
        return status.trouble or "no primary is known"
    if status.is_disk_stuck:
        return status.trouble or "the disk takes no writes"
    if not status.has_caught_up:
        return "this node is catching up with the primary"
    if any(map(_is_primary_behind_bad_link, status.members)):
        return _LATE_PRIMARY
    me = status.identity.member_id
    stays_learner = any(m.member.member_id == me and m.member.stays_learner for m in status.members)
    return "" if status.is_voter or stays_learner else "this node is not a voter yet"


def _is_primary_behind_bad_link(member: MemberStatus) -> bool:
    """Whether ``member`` is the primary, and its answers reach this node late.

    This is False if the primary is itself slow or busy, because then the link is not to blame.
    """
    is_late = (member.round_trip_ms or 0) > ROUND_TRIP_MS_MAX
    return member.is_leader and is_late and not (member.is_slow or member.is_busy)
