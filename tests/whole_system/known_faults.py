"""Faults of the product that the simulator finds, and that are not mended yet.

A failure that matches a row is an expected one: the seed's line names it, and the run does not
count as failed. ``test_known_faults.py`` fails once a row's seed no longer shows its fault. Then
delete the row.
"""

from __future__ import annotations

import re
from typing import NamedTuple


class KnownFault(NamedTuple):
    name: str
    pattern: str  # of "check: text"
    replay: str  # the arguments of a short run that shows it
    ends_run: bool = False  # because all later checks would fail too


# The faults during which a request can wait for a second or more.
_DELAY = (
    r"(during|after): .*(hang|stall|partition|cut|slow-|bad-network|lag|pause-of"
    r"|dropped|jitter|crash-|boot-)"
)

KNOWN_FAULTS = (
    KnownFault(
        "retry storm outlasts its cause",
        r"^recovery: .* most requests of the crowd still fail",
        "--seed 11 --only crowd,stall-of-all-nodes --parts 1,2",
        ends_run=True,
    ),
    KnownFault(
        "one second timeout writes twice in a hang",
        rf"^at most once: .*timeout 1 s.* was sent again and took effect twice .{_DELAY}",
        "--seed 36 --only orders,hang --parts 1,2,3",
    ),
    KnownFault(
        "balanced address hides a hung node",
        rf"^(availability|silence): .* and a balancer .*{_DELAY}",
        "--seed 25 --only jobs,orders,hang --parts 1,2,3,4",
    ),
    KnownFault(
        "paused machine leaves workers deaf",
        r"^silence: .* at node\d waits without an error.*pause-of-an-application",
        "--seed 37 --only jobs,pause-of-an-application --parts 1,2",
    ),
    KnownFault(
        "slow subscriber is cut off",
        r"^close: a slow subscriber .* ([6-9]\d|\d{3}) s behind",
        "--seed 34 --only subscribers,second-start --parts 1,2",
    ),
    KnownFault(
        "planned stop closes changing subscribers",
        r"^close: a changing subscriber through kv-proxy .*during: (planned-stop|rolling-restart|upgrade)",
        "--seed 13 --only subscribers,replies,rolling-restart --parts 1,2,3",
    ),
    KnownFault(
        "check misses a write that lands later",
        r"^at most once: .* with kvstore.redis .* after its client had checked .*; (FAILURE|OUTAGE)",
        "--seed 3361 --only orders,large-value-on-a-slow-link --parts 1,2,3",
    ),
    KnownFault(
        "check through the proxy misses a write that lands later",
        r"^at most once: .* through kv-proxy .* after its client had checked .*; (FAILURE|OUTAGE)",
        "--seed 905 --only orders,hang --parts 1,2,3,4",
    ),
    KnownFault(
        "one slow script throttles a secondary",
        r"^cost: pipelines of scripts .* at the used (secondary|learner)",
        "--seed 35 --only reports,failovers --parts 1,2",
    ),
    KnownFault(
        "own backups fill the disk",
        r"^(recovery|availability|cure): .*(NOSPACE|NoSpace|DISK_FULL|DISK_STUCK|BACKUP_FAILS).*"
        r"backups take up to [3-9]\d%",
        "--seed 438 --only sessions,second-start --parts 1,2,3,4",
        ends_run=True,
    ),
    KnownFault(
        "point in time recovery ends silently",
        r"^status: no problem is named, but .* can't be restored: .*not covered.*disks of \d{2,3} MiB",
        "--seed 2867 --only sessions,second-start --parts 1,2,3,4",
    ),
    KnownFault(
        "ttls on a full disk block the cure",
        r"^cure: deleting a third .* does not end DISK_FULL: .*SAVE_FAILS",
        "--seed 37 --only sessions,flood-of-data --parts 1,2",
        ends_run=True,
    ),
    KnownFault(
        "acl file password locks everybody out",
        r"^login: .* admits no administrator: no login, or default with",
        "--seed 10 --only reports,edit-of-the-users --parts 1,2,3",
        ends_run=True,
    ),
    KnownFault(
        "refused keys flood the log",
        r"^log: .* s: refused user from key",
        "--seed 10 --only reports,misconfigured-client --parts 1,2",
    ),
)


def find_known_fault(check: str, text: str) -> KnownFault | None:
    return next(
        (each for each in KNOWN_FAULTS if re.search(each.pattern, f"{check}: {text}")), None
    )
