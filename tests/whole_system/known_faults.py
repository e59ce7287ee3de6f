"""The product's faults that seeds find, and that are not mended yet.

A seed that meets one fails like any other. ``test_known_faults.py`` has an expected failure for each.
When you mend a fault, delete its row, and add its events to one of CI's seeds in ``test_seeds.py``.
"""

from __future__ import annotations

import re
from typing import NamedTuple


class KnownFault(NamedTuple):
    workload: str
    events: str  # the simulator's faults that provoke it
    run: str  # the other arguments of a run that shows it
    symptom: str  # a pattern for the failed check

    def is_in(self, output: str) -> bool:
        return re.search(self.symptom, output) is not None


KNOWN_FAULTS = {
    "a disk that is briefly full costs backups": KnownFault(
        "orders",
        "briefly-filled-disk",
        "--seed 418 --parts 1,2",
        r'check "backups", .* backups are left after briefly-filled-disk',
    ),
    "the job of a dead worker behind the proxy is lost": KnownFault(
        "jobs",
        "death-of-a-worker",
        "--seed 1440 --parts 2",
        r'check "durability", .* not returned: behind a remote proxy',
    ),
    "a deploy locks out its successor": KnownFault(
        "orders",
        "deploy",
        "--seed 66",
        r'check "lockout", .* gets TimeoutError',
    ),
    "after a short stall or a cut, a failover outlasts a client's second": KnownFault(
        "orders",
        "network-blip,partition,hang,partition,network-blip,hang",
        "--seed 62",
        r'check "resend", .* took effect twice \(during: (hang|partition|power-cut)',
    ),
    "after a restore, the old backups leave no room for new ones": KnownFault(
        "sessions",
        "restore-under-clients",
        "--seed 1808",
        r'check "recovery", .* BACKUP_FAILS: .* too little free space',
    ),
}
