"""The cause of slowness that TOP derives from the nodes' measurements."""

import pytest

from kvstore.health.codes import Code
from kvstore.health.problems import Problem
from kvstore.health.slowness import Evidence, Incident, likely_cause


def node(name, sync_ms=0.3, cpu_percent=30, **round_trips_ms):
    fields = {"node_id": name, "is_primary": name == "node1", "round_trips_ms": round_trips_ms}
    return {**fields, "sync_ms": sync_ms, "cpu_percent": cpu_percent}


SCRIPT = Incident(1200, 12.0, "A script (EVAL)")
SLOW_DISK = [node("node1"), node("node2", sync_ms=94.2)]
BUSY = [node("node1", sync_ms=40, cpu_percent=98, node2=50), node("node2", node1=50)]


@pytest.mark.parametrize(
    "evidence",
    [
        Evidence(),
        Evidence([node("node1", sync_ms=None, cpu_percent=None)]),  # a node that has just started
        # Normal latencies for nodes in two cities.
        Evidence([node("node1", sync_ms=12, cpu_percent=70, node2=8), node("node2")]),
        Evidence([node("node1", node3=900), node("node2", node3=700)]),  # node3 has died
        Evidence(slowest_command=Incident(40, 1.0, "KEYS")),
        Evidence(largest_reply=Incident(5 << 20, 1.0, "GET image")),
    ],
)
def test_activity_report_finds_no_bottleneck_in_a_healthy_cluster(evidence):
    assert likely_cause(evidence) is None


CAUSES = {
    "node2's disk takes 94 ms for a sync.": (Evidence(SLOW_DISK), "A slow disk"),
    "A round trip between node1 and node3 takes 80 ms.": (
        Evidence([node("node3", node1=80), node("node1", node2=25, node3=75)]),
        "A slow network",
    ),
    "A script (EVAL) ran for 1.2 s, 12 s ago.": (
        Evidence([node("node1", node2=22), node("node2")], slowest_command=SCRIPT),
        "A slow command or script",
    ),
    "A script (FCALL) has run for 6 s, and is still running.": (
        Evidence(slowest_command=Incident(6000, None, "A script (FCALL)")),
        "A slow command or script",
    ),
    "GET video returned 48 MiB, just now.": (
        Evidence(largest_reply=Incident(48 << 20, 0.2, "GET video")),
        "A large reply",
    ),
    "LRANGE jobs returned 3 MiB, 5 s ago.": (
        Evidence(
            slowest_command=Incident(300, 5.0, "LRANGE jobs"),
            largest_reply=Incident(3 << 20, 5.0, "LRANGE jobs"),
        ),
        "A large reply",
    ),
    "node1 uses 98 % of a core, and can't use much more.": (Evidence(BUSY), "An overloaded node"),
    "KEYS ran for 150 ms, just now.": (
        Evidence(BUSY, slowest_command=Incident(150, 0.0, "KEYS")),
        "A slow command or script",
    ),
}


@pytest.mark.parametrize("text", CAUSES)
def test_activity_report_gives_the_most_likely_cause_of_slowness(text):
    evidence, section = CAUSES[text]

    assert likely_cause(evidence) == {"text": text, "section": section}


def test_activity_report_blames_a_slow_disk_rather_than_one_slow_command():
    evidence = Evidence(SLOW_DISK, slowest_command=Incident(300, 30.0, "KEYS"))

    assert likely_cause(evidence)["section"] == "A slow disk"


@pytest.mark.parametrize("code", [Code.DISK_STUCK, Code.PAUSED, Code.NO_MAJORITY])
def test_activity_report_blames_slowness_on_a_fault_only_if_it_blocks_requests(code):
    other, stoppage = Problem.of(Code.MEMORY_FULL, "full"), Problem.of(code, "it hangs", "node3")

    cause = likely_cause(Evidence(SLOW_DISK, [other, stoppage]))

    assert cause == {"text": "it hangs.", "section": code.section, "code": code}
    assert likely_cause(Evidence(SLOW_DISK, [other]))["section"] == "A slow disk"


def test_activity_report_blames_an_overloaded_node_rather_than_the_network():
    saturated = Problem.of(Code.SATURATED, "requests queue", "node2")
    nodes = [node("node2", sync_ms=30, node3=23), node("node3", node2=23)]

    assert likely_cause(Evidence(nodes, [saturated]))["section"] == "An overloaded node"
