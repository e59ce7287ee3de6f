"""Names the likely cause of slowness in one sentence, from what the nodes have measured.

Rule 1: each threshold is well above the latency of working hardware, so that nothing is blamed in a
healthy cluster.

Rule 2: a problem that stops requests is named before anything that only delays them. Among delays,
the longest is named. A slow disk or network delays every write, whereas a slow command or large
reply happens once. So disk and network delays count LASTING_FACTOR times.

Rule 3: an overloaded node measures its syncs and round trips as slow even if they are not. So its
measurements are not used to blame its disk or the network.

Rule 4: round trips to a node that does not answer are ignored, because they say nothing about the
speed of the network.
"""

from collections.abc import Collection, Iterator, Sequence
from operator import itemgetter
from typing import Final, NamedTuple

from kvstore.health.codes import OUTAGES, Code
from kvstore.health.problems import Problem
from kvstore.health.top_report import Cause, NodeSummary
from kvstore.text import manual_links
from kvstore.text.units import format_bytes, format_duration, format_latency

SLOW_SYNC_MS: Final = 20  # a spinning disk takes about 10 ms for a sync
SLOW_ROUND_TRIP_MS: Final = 20
SLOW_COMMAND_MS: Final = 100
# TOP blames slowness on a large reply from this size on. It blames a smaller reply only if the
# command also ran for at least SLOW_COMMAND_MS.
LARGE_REPLY_BYTES: Final = 16 << 20
REPLY_BYTES_PER_MS: Final = 125_000  # the speed of a gigabit link, to estimate a reply's delay
OVERLOADED_PERCENT: Final = 85
LASTING_FACTOR: Final = 10
_STOPPAGES: Final = OUTAGES | {Code.PAUSED, Code.DISK_STUCK}


class Incident(NamedTuple):
    """One slow command, or one large reply."""

    amount: float  # a slow command's duration in milliseconds, or a large reply's size in bytes
    age_s: float | None  # how long ago it happened; None if the command is still running
    command: str  # as much of the command as the user may see, such as "LRANGE jobs"


class Evidence(NamedTuple):
    """The measurements from which ``likely_cause`` chooses the cause of slowness."""

    nodes: Sequence[NodeSummary] = ()
    problems: Sequence[Problem] = ()  # the cluster's problems, the worst first
    slowest_command: Incident | None = None
    largest_reply: Incident | None = None


def likely_cause(evidence: Evidence) -> Cause | None:
    """Return the most likely cause of slowness; None if nothing is slow."""
    for each in evidence.problems:
        if each.code in _STOPPAGES:
            return Cause(text=f"{each.text}.", section=each.section, code=each.code)
    overloaded = [n for n in evidence.nodes if (n["cpu_percent"] or 0) >= OVERLOADED_PERCENT]
    saturated = [each for each in evidence.problems if each.code == Code.SATURATED]
    excused = {node["node_id"] for node in overloaded}.union(*(each.nodes for each in saturated))
    delays = [*_lasting_delays(evidence.nodes, excused), *_single_delays(evidence)]
    if delays:
        _, text, section = max(delays, key=itemgetter(0))
        return Cause(text=text, section=section)
    if saturated:
        first = saturated[0]
        return Cause(text=f"{first.text}.", section=first.section, code=first.code)
    if overloaded:
        node = max(overloaded, key=itemgetter("is_primary", "cpu_percent"))
        text = f"{node['node_id']} uses {node['cpu_percent']} % of a core, and can't use much more."
        return Cause(text=text, section=manual_links.OVERLOAD_SECTION)
    return None


# A possible cause of slowness: (weight, description, section of the manual with advice). The cause
# with the highest weight is reported. The weight is the delay in ms, times LASTING_FACTOR if every
# write suffers it.
_Delay = tuple[float, str, str]


def _lasting_delays(nodes: Sequence[NodeSummary], excused: Collection[str]) -> Iterator[_Delay]:
    answering = {node["node_id"] for node in nodes}
    for node in nodes:
        name, sync_ms = node["node_id"], node["sync_ms"] or 0.0
        if name in excused:
            continue
        if sync_ms >= SLOW_SYNC_MS:
            text = f"{name}'s disk takes {format_latency(sync_ms)} for a sync."
            yield LASTING_FACTOR * sync_ms, text, manual_links.SLOW_DISK_SECTION
        for peer, trip_ms in node["round_trips_ms"].items():
            if trip_ms >= SLOW_ROUND_TRIP_MS and peer in answering and peer not in excused:
                pair = " and ".join(sorted((name, peer)))
                text = f"A round trip between {pair} takes {format_latency(trip_ms)}."
                yield LASTING_FACTOR * trip_ms, text, manual_links.SLOW_NETWORK_SECTION


def _single_delays(evidence: Evidence) -> Iterator[_Delay]:
    slow, reply = evidence.slowest_command, evidence.largest_reply
    slow_ms = slow.amount if slow and slow.amount >= SLOW_COMMAND_MS else 0.0
    if reply is not None:
        reply_ms = reply.amount / REPLY_BYTES_PER_MS if reply.amount >= LARGE_REPLY_BYTES else 0.0
        # One command was both the slowest and the one with the largest reply. Report only the large
        # reply, and count both delays toward it.
        if slow is not None and slow.command == reply.command:
            reply_ms, slow_ms = reply_ms + slow_ms, 0.0
        if reply_ms:
            text = f"{reply.command} returned {format_bytes(reply.amount)}, {_when(reply)}."
            yield reply_ms, text, manual_links.LARGE_REPLY_SECTION
    if slow is not None and slow_ms:
        verb = "has run" if slow.age_s is None else "ran"
        text = f"{slow.command} {verb} for {format_latency(slow_ms)}, {_when(slow)}."
        yield slow_ms, text, manual_links.SLOW_COMMAND_SECTION


def _when(incident: Incident) -> str:
    if incident.age_s is None:
        return "and is still running"
    return "just now" if incident.age_s < 1 else f"{format_duration(incident.age_s)} ago"
