"""Members' data directories as a cluster has left them, for point-in-time restores.

Its history: three entries that every cluster begins with, and then ``SET k n`` as entry n, each
second.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Final

from kvstore.state.entry_payload import encode_payload
from kvstore.version import PROGRAM
from raft.core.entries import Entry, EntryKind, HardState
from raft.core.membership import Identity, Member, Membership
from raft.storage.wal import ReplicationLog
from tests.support.states import NOW

AHEAD_MS: Final = 5000  # Unix time, of cluster time
MEMBERS: Final = tuple(Member(name, name, "h", 1, 2, voter=True) for name in "abc")


def second(number: int) -> int:
    """The timestamp of the write ``SET k number``."""
    return NOW + 1000 * number + AHEAD_MS


def entries(first: int, last: int) -> list[Entry]:
    """Three entries that every cluster begins with, and then a SET each second."""
    beginning = [
        Entry(1, 1, EntryKind.MEMBERSHIP, Membership(MEMBERS).encode()),
        command(2, f"LEVEL {PROGRAM.level} test", 0),
        command(3, f"CLOCK {AHEAD_MS}", 0),
    ]
    written = [command(index, f"SET k {index}", index) for index in range(4, last + 1)]
    return (beginning + written)[first - 1 :]


def command(index: int, line: str, number: int) -> Entry:
    payload = encode_payload(NOW + 1000 * number, line.encode().split())
    return Entry(index, 1, EntryKind.COMMAND, payload)


def write_member(directory: Path, name: str, *parts: Sequence[Entry], cluster: str = "c") -> None:
    """The data directory of a member. Between two parts its log was reset."""
    path = directory / name
    with closing(
        ReplicationLog(path, fsync=False, segment_bytes_max=400, keep_dropped=True)
    ) as log:
        log.save_identity(Identity(cluster, name, name))
        log.append(HardState(parts[-1][-1].term, None), [])
        for number, part in enumerate(parts):
            if number:
                log.drop_before(log.last_index)
                log.reset(part[0].index - 1, 1)
            for entry in part:
                log.append(None, [entry])
