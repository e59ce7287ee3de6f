"""The product's faults that seeds find, and that are not mended yet.

A seed that meets one fails like any other. ``test_known_faults.py`` has an expected failure for each.
When you mend a fault, delete its row, and add the faults of its run to one of CI's seeds in ``test_seeds.py``.
"""

from __future__ import annotations

import re
from typing import NamedTuple


class KnownFault(NamedTuple):
    arguments: str  # of a run that shows it
    symptom: str  # a pattern for the failed check
    is_in_ci: bool = True

    def is_in(self, output: str) -> bool:
        return re.search(self.symptom, output) is not None


KNOWN_FAULTS = {
    "a disk that is briefly full costs backups": KnownFault(
        "--seed 418 --parts 1,2 --only orders,briefly-filled-disk",
        r'check "backups", .* backups are left after briefly-filled-disk',
    ),
    "the job of a dead worker behind the proxy is lost": KnownFault(
        "--seed 1440 --parts 2 --only jobs,death-of-a-worker",
        r'check "durability", .* not returned: behind a remote proxy',
    ),
    "a deploy locks out its successor": KnownFault(
        "--seed 66 --only orders,deploy",
        r'check "lockout", .* TimeoutError',
    ),
    "after a short stall or a cut, a failover outlasts a client's second": KnownFault(
        "--seed 62 --only orders,network-blip,partition,hang,partition,network-blip,hang",
        r'check "resend", .* took effect twice \(during: (hang|partition|power-cut)',
    ),
    "after a restore, the old backups leave no room for new ones": KnownFault(
        "--seed 1808 --only sessions,restore-under-clients",
        r'check "recovery", .* BACKUP_FAILS: .* too little free space',
        is_in_ci=False,  # it takes a minute
    ),
}
