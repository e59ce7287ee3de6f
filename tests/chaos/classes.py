"""The fault classes: the rounds of each, and the cluster in which they run.

``python -m tests.chaos --list`` prints them.
"""

from __future__ import annotations

from typing import Final

from tests.chaos import sickness
from tests.chaos.disks import FULL, behind, disk_full, disk_slow, disk_stall, snapshot, wipe
from tests.chaos.faults import (
    clients,
    delay,
    kill,
    loss,
    one_way,
    partition,
    pause,
    refuse,
    reset,
)
from tests.chaos.members import members, transfer_unheard
from tests.chaos.stage import FaultClass
from tests.chaos.witness import bridged, each_dies, stranded, witness_behind, witness_wiped
from tests.support.program import ROOT

# A server that is patched: its disk can hang.
FAILPOINT_SERVER: Final = ROOT / "tests/crash_points/failpoint_server.py"
TROUBLED_SERVER: Final = ROOT / "tests/chaos/faulty_disk_server.py"  # or be slow, or full
SMALL_LOG: Final = ("--max-log", "1MiB")
# A node lowers this by itself if the system allows it fewer open files.
MANY_CLIENTS: Final = ("--max-clients", "11000")

# Errors that nodes may log, because the faults cause them.
STALL_ERRORS: Final = ("the disk hangs",)
# The disks of both secondaries may hang for ten seconds.
STALL_PAUSE_S_MAX: Final = 25.0

# What nodes log when they replace a primary early.
SILENT_LEADER: Final = "a majority gets no answer from the leader"
SLOW_LEADER: Final = "a majority finds this node slow"
CUT_LINK: Final = "it reaches a voter that this node can't"

SINGLE: Final = (
    FaultClass("kill", (kill,)),
    FaultClass("pause", (pause,)),
    FaultClass("partition", (partition,)),
    FaultClass("refuse", (refuse,)),
    FaultClass("one-way", (one_way,)),
    FaultClass("delay", (delay,)),
    FaultClass("loss", (loss,)),
    FaultClass("snapshot", (snapshot, behind), server_args=SMALL_LOG),
    FaultClass(
        "disk-stall",
        (disk_stall,),
        server_script=FAILPOINT_SERVER,
        expected=STALL_ERRORS,
        pause_s_max=STALL_PAUSE_S_MAX,
    ),
    FaultClass("wipe", (wipe,)),
    FaultClass("members", (members,)),
    FaultClass("transfer", (transfer_unheard,)),
    FaultClass("clients", (clients, reset), server_args=MANY_CLIENTS),
)
# All these rounds in one cluster, which has what each of them needs.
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
# With the short timers, the election timeout comes before an early failover. These classes have the
# default timers. Transfers are a minute apart, so a class demands only one kind of them.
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
# All these rounds with three plain nodes.
SICK: Final = FaultClass(
    "sick",
    tuple(one for fault in EARLY for one in fault.rounds),
    timers=(),
    server_script=TROUBLED_SERVER,
    expected=(*STALL_ERRORS, FULL),
    logged=(SILENT_LEADER,),
)
# Left out of "mixed" are the classes that need another mode of the nodes.
CLASSES: Final = (
    *SINGLE,
    # No process is suspended: a lease is not safe if that happens between reading the clock and
    # sending the reply.
    FaultClass(
        "lease",
        (kill, partition, one_way, transfer_unheard),
        server_args=("--read-mode", "lease"),
    ),
    FaultClass(
        "witness",
        (
            *(kill, partition, disk_stall, disk_slow, disk_full, wipe, behind),
            *(each_dies, bridged, stranded, witness_behind, witness_wiped),
        ),
        witness=True,
        server_args=SMALL_LOG,
        server_script=TROUBLED_SERVER,
        expected=(*STALL_ERRORS, FULL, "lacks writes that the witness no longer has"),
        pause_s_max=STALL_PAUSE_S_MAX,
    ),
    *EARLY,
    SICK,
    MIXED,
)
