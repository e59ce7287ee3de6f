"""Writes the data directories of a stopped cluster, for tests of point-in-time restores.

The log has three initial entries. After them, entry n is ``SET k n``, one second after the last.
"""

from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Final

from kvstore.store.state.entry_payload import encode_payload
from kvstore.version import PROGRAM
from raft.core.entries import Entry, EntryKind, HardState
from raft.core.membership import Identity, Member, Membership
from raft.storage.wal import ReplicationLog
from tests.support.states import NOW

AHEAD_MS: Final = 5000  # how far Unix time is ahead of cluster time
MEMBERS: Final = tuple(Member(name, name, "h", 1, 2, voter=True) for name in "abc")


def second(number: int) -> int:
    """Return the Unix time, in milliseconds, of the write ``SET k number``."""
    return NOW + 1000 * number + AHEAD_MS


def entries(first: int, last: int) -> list[Entry]:
    """Return the log entries from index ``first`` to ``last``, inclusive."""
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
    """Write a member's data directory. The log is reset between two ``parts`` of entries."""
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
