"""The fault classes of a chaos run. Each names its faults and the cluster to inject them into.

``python -m tests.cluster.chaos --list`` prints them.
"""

from typing import Final

from tests.cluster.chaos import sickness
from tests.cluster.chaos.faults import clients, disk_stall, kill, partition, pause, refuse, reset
from tests.cluster.chaos.stage import FaultClass
from tests.support.program import ROOT

# Patched servers. The first one's disk can hang; the second one's can also be slow or full.
FAILPOINT_SERVER: Final = ROOT / "tests/cluster/crash_points/failpoint_server.py"
TROUBLED_SERVER: Final = ROOT / "tests/cluster/chaos/faulty_disk_server.py"
SMALL_LOG: Final = ("--max-log", "1MiB")
MANY_CLIENTS: Final = ("--max-clients", "11000")

# Errors that nodes may log, because the faults cause them.
FULL: Final = "the disk is full"
STALL_ERRORS: Final = ("the disk hangs",)
# Clients may wait this long, because the disks of all secondaries may hang for ten seconds.
STALL_PAUSE_S_MAX: Final = 25.0

# The reasons that nodes log when they replace a primary before the election timeout.
SILENT_LEADER: Final = "a majority gets no answer from the leader"
SLOW_LEADER: Final = "a majority finds this node slow"
CUT_LINK: Final = "it reaches a voter that this node can't"

SINGLE: Final = (
    FaultClass("kill", (kill,)),
    FaultClass("pause", (pause,)),
    FaultClass("partition", (partition,)),
    FaultClass("refuse", (refuse,)),
    FaultClass(
        "disk-stall",
        (disk_stall,),
        server_script=FAILPOINT_SERVER,
        expected=STALL_ERRORS,
        pause_s_max=STALL_PAUSE_S_MAX,
    ),
    FaultClass("clients", (clients, reset), server_args=MANY_CLIENTS),
)
# The faults of all classes in SINGLE, injected into one cluster of five nodes.
MIXED: Final = FaultClass(
    "mixed",
    tuple(dict.fromkeys(one for fault in SINGLE for one in fault.rounds)),
    nodes=5,
    is_mixed=True,
    pause_s_max=STALL_PAUSE_S_MAX,
    server_args=SMALL_LOG + MANY_CLIENTS,
    server_script=FAILPOINT_SERVER,
    expected=tuple({text for fault in SINGLE for text in fault.expected}),
)
# These classes test early failover. They use the default timers, because with short timers the
# election timeout would fire first. Leadership transfers are at least a minute apart, so each class
# expects at most one reason for a transfer.
EARLY: Final = (
    FaultClass(
        "sick-five",
        (sickness.flaps, sickness.lossy, sickness.large_packets_vanish),
        nodes=5,
        timers=(),
        logged=(SILENT_LEADER,),
    ),
    FaultClass(
        "sick-witness",
        (sickness.power_off, sickness.hung_disk, sickness.full_disk),
        witness=True,
        timers=(),
        server_script=TROUBLED_SERVER,
        expected=(*STALL_ERRORS, FULL),
        logged=(SILENT_LEADER,),
    ),
    FaultClass(
        "sick-learner",
        (sickness.frozen, sickness.starved, sickness.distant),
        learner=True,
        timers=(),
        logged=(SILENT_LEADER, SLOW_LEADER),
    ),
    FaultClass(
        "sick-tls",
        (sickness.port_blocked, sickness.stutters, sickness.crawling_disk),
        tls=True,
        timers=(),
        server_script=TROUBLED_SERVER,
        logged=(SILENT_LEADER,),
    ),
    FaultClass(
        "sick-lease",
        (sickness.cut_link, sickness.mute),
        timers=(),
        server_args=("--read-mode", "lease"),
        logged=(SILENT_LEADER, CUT_LINK),
    ),
)
# The faults of all classes in EARLY, injected into a default cluster of three nodes.
SICK: Final = FaultClass(
    "sick",
    tuple(one for fault in EARLY for one in fault.rounds),
    timers=(),
    server_script=TROUBLED_SERVER,
    expected=(*STALL_ERRORS, FULL),
    logged=(SILENT_LEADER,),
)
CLASSES: Final = (*SINGLE, *EARLY, SICK, MIXED)
