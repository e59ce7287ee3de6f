"""``Problem``, the merging of several nodes' problems into one list, and its one-line summary."""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, Final

from kvstore.health.codes import OUTAGES, Code, Severity
from kvstore.text.progress_reports import pluralize
from kvstore.version import OLDEST_PEER

_CURES: Final[Mapping[str, str]] = {code: code.cure for code in Code}
# Matches OpenSSL's message for a certificate that has expired or is not valid yet. No client
# accepts such a certificate, so the problem is critical.
_INVALID: Final = re.compile(r"(certificate|refused): certificate (has expired|is not yet valid)")
# Part of Raft's reason for refusing a peer that is too old. That reason also says how to upgrade.
_OUTDATED_PEER: Final = "which can't serve beside version"
_RANKS: Final[Mapping[str, int]] = {code: rank for rank, code in enumerate(Code)}
# Maps a symptom to its possible causes. If a node has both the symptom and a cause, ``merge``
# reports only the cause. For example, DISK_STUCK hides the same node's NOT_SERVING.
_EXPLAINED_BY: Final[Mapping[str, Sequence[Code]]] = {
    Code.NOT_JOINED: (Code.NODE_EMPTY,),
    Code.NODE_DOWN: (Code.LINK_CUT,),
    Code.LUA_MISSING: (Code.SCRIPTS_REFUSED,),
    Code.NOT_SERVING: (Code.LOST_ENTRIES, Code.CANT_CATCH_UP, Code.DISK_STUCK),
    Code.CATCHING_UP: (
        *(Code.NODE_DOWN, Code.LOST_ENTRIES, Code.CANT_CATCH_UP),
        *(Code.DISK_STUCK, Code.HALTED, Code.NOT_SERVING, Code.NODE_SLOW, Code.STATE_DIFFERS),
    ),
}


@dataclass(frozen=True, slots=True)
class Problem:
    """One thing that is wrong. Its fields are those of the JSON object in STATUS."""

    code: str  # a ``Code``, or an unknown code that a newer node has sent
    severity: str
    nodes: tuple[str, ...]  # the names of the affected nodes; empty for the cluster as a whole
    text: str  # one sentence, without its full stop
    cure: str
    section: str  # the heading in TROUBLESHOOTING that says more
    since: int | None = None  # when the problem began, in Unix time; None if that is not known

    @classmethod
    def of(cls, code: Code, text: str, *nodes: str) -> Problem:
        """Create a problem that affects ``nodes``. Its advice comes from ``code``.

        So does its severity, except that an expired or not yet valid certificate is critical.
        """
        keeps_clients_out = code is Code.CERTIFICATE and _INVALID.search(text)
        severity = Severity.CRITICAL if keeps_clients_out else code.severity
        problem = cls(code.value, severity.value, nodes, text, code.cure, code.section)
        return _with_fitting_advice(problem)

    @property
    def key(self) -> tuple[str, tuple[str, ...]]:
        """What identifies this problem even if its text changes: its ``code`` and its nodes."""
        return self.code, tuple(sorted(self.nodes))

    @property
    def degrades(self) -> bool:
        """Whether this problem makes a serving cluster "Degraded" rather than "Healthy"."""
        return self.severity != Severity.INFO

    @property
    def is_due_to_outdated_peer(self) -> bool:
        """Whether the cause is that a node has refused a peer whose version is too old."""
        return _OUTDATED_PEER in self.text

    @property
    def summary(self) -> str:
        """The problem in a few words."""
        if not self.nodes or self.code not in _RANKS:
            return self.text
        return Code(self.code).summary.format(nodes=listed(self.nodes))


def _with_fitting_advice(problem: Problem) -> Problem:
    """Replace the advice about the network if a link is down only because a peer is too old."""
    if not problem.is_due_to_outdated_peer:
        return problem
    return replace(problem, cure=Code.OTHER.cure, section=Code.OTHER.section)


def listed(names: Sequence[str]) -> str:
    """Names for a sentence: "a, b and c"."""
    *others, last = names
    return f"{', '.join(others)} and {last}" if others else last


def to_json(problems: Iterable[Problem]) -> list[dict[str, Any]]:
    return [*map(asdict, problems)]


def from_json(objects: object) -> tuple[Problem, ...]:
    """Parse the list of problems in a node's reply; () if there is no list. Raises ValueError.

    The node may be older than this program, and its advice (``cure``) out of date. So this program
    uses its own advice for each problem code that it knows.
    """
    try:
        problems = [
            Problem(
                str(each["code"]),
                str(each["severity"]),
                tuple(map(str, each["nodes"])),
                str(each["text"]),
                _CURES.get(str(each["code"]), str(each["cure"])),
                str(each["section"]),
                since=None if each["since"] is None else int(each["since"]),
            )
            for each in (objects if isinstance(objects, list) else ())
        ]
    except (KeyError, TypeError) as error:
        raise ValueError(f"its list of problems is malformed: {error}") from None
    return tuple(map(_with_fitting_advice, problems))


def merge(reports: Iterable[tuple[str, Iterable[Problem]]]) -> tuple[Problem, ...]:
    """Merge the problems that several nodes or tools report into one list, the worst first.

    Each report is a pair: who reports, and the problems that it sees. A problem that is reported
    twice is listed once, with the first report's text and the earliest start time. If several nodes
    each say the same about themselves, they share one entry, such as "node1, node2 report: ...".
    """
    seen: dict[object, tuple[str, Problem]] = {}
    for observer, problems in reports:
        for problem in problems:
            first_observer, first = seen.get(problem.key, (observer, problem))
            seen[problem.key] = first_observer, replace(first, since=_oldest((first, problem)))
    codes = {(each.code, node) for _, each in seen.values() for node in each.nodes}
    merged: list[Problem] = []
    alike: dict[tuple[str, str], list[Problem]] = {}
    for observer, each in seen.values():
        if any((c, node) in codes for c in _EXPLAINED_BY.get(each.code, ()) for node in each.nodes):
            continue
        if each.nodes == (observer,):
            alike.setdefault((each.code, each.text), []).append(each)
        else:
            merged.append(each)
    for group in alike.values():
        nodes = tuple(sorted(each.nodes[0] for each in group))
        text = f"{', '.join(nodes)} report{'s' * (len(nodes) == 1)}: {group[0].text}"
        merged.append(replace(group[0], nodes=nodes, text=text, since=_oldest(group)))
    return tuple(sorted(merged, key=_seriousness))


def beside_a_majority(problem: Problem) -> Problem:
    """Downgrade the problem NO_MAJORITY to NOT_SERVING. Return any other problem unchanged.

    Use this when the cluster may still have a majority, and the reporting node is merely cut off
    from it. NO_MAJORITY would wrongly tell the operator to start disaster recovery.
    """
    if problem.code != Code.NO_MAJORITY:
        return problem
    return replace(Problem.of(Code.NOT_SERVING, problem.text, *problem.nodes), since=problem.since)


def _oldest(problems: Iterable[Problem]) -> int | None:
    return min((each.since for each in problems if each.since is not None), default=None)


def _seriousness(problem: Problem) -> tuple[object, ...]:
    is_critical = problem.severity == Severity.CRITICAL
    rank = _RANKS.get(problem.code, len(_RANKS))
    return not problem.degrades, not is_critical, rank, problem.nodes


def headline(problems: Sequence[Problem], state: str, *, serves: bool) -> str:
    """Return a one-line summary: "Healthy", "Degraded" or "Not healthy", and the worst problem.

    ``problems`` must be sorted with the worst first. ``state`` is a phrase that names the primary,
    such as "node1 is primary; 3 nodes tolerate 1 failure".
    """
    flaws = [each for each in problems if each.degrades]
    if not serves:
        causes = [each for each in flaws if each.code in OUTAGES] or flaws
        return f"Not healthy: {causes[0].summary if causes else 'no primary is known'}."
    if flaws:
        same = {node for each in flaws if each.code == flaws[0].code for node in each.nodes}
        return f"Degraded: {replace(flaws[0], nodes=tuple(sorted(same))).summary}. {state}."
    return f"Healthy: {state}."


def tolerance_text(well: int, voters: int, failures_tolerated: int) -> str:
    """Return a phrase such as "2 of 3 nodes tolerate 0 failures".

    ``well`` is the number of healthy voters, 2 in this example.
    """
    nodes = pluralize(voters, "node")
    if well < voters:
        nodes = f"{well} of {nodes}"
    verb = "tolerates" if well == 1 else "tolerate"
    return f"{nodes} {verb} {pluralize(failures_tolerated, 'failure')}"


def _parse_version(text: str) -> list[int]:
    return [*map(int, re.findall(r"\d{1,9}", text))]


def is_unsupported_version(version: str) -> bool:
    """Whether a node of this version is too old to serve beside this release."""
    return _parse_version(version) < _parse_version(OLDEST_PEER.version)


def version_problems(versions: Mapping[str, str]) -> Iterator[Problem]:
    """Yield a problem if the nodes, given by name, run different versions."""
    found = sorted({*versions.values()}, key=_parse_version)
    if len(found) > 1:
        names = sorted(versions)
        each = (f"{one} on {', '.join(n for n in names if versions[n] == one)}" for one in found)
        older = (name for name in names if versions[name] != found[-1])
        yield Problem.of(Code.OLD_VERSION, f"Different versions run: {'; '.join(each)}", *older)
