"""``QuietIndexFile``: remembers across a restart since when the log has had no pub/sub message.

The backlog of messages is lost at a restart, and the log before the saved state is not applied
again. But a subscriber whose position is at or after the *quiet index* needs nothing from that part
of the log, because no entry from there up to the saved state has a message (docs/adr/0057).

The file is optional, and local to the node. It counts only beside the very state for which it was
written, so it needs no sync, and no removal when a snapshot or a backup replaces that state.
"""

from contextlib import suppress
from pathlib import Path

from kvstore.node.persistence.state_schema import StateHeader


class QuietIndexFile:
    """The file ``state.db.quiet`` in a data directory."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / "state.db.quiet"

    def write(self, header: StateHeader, quiet_index: int) -> None:
        """Record the quiet index of a saved state, unless the disk refuses."""
        with suppress(OSError):
            self._path.touch(0o600)
            self._path.write_bytes(b"%d %b" % (quiet_index, _identify(header)))

    def read(self, header: StateHeader) -> int:
        """Return the quiet index of a saved state. If it is unknown, return the next index."""
        with suppress(OSError, ValueError):
            quiet_index, _, state = self._path.read_bytes().partition(b" ")
            if state == _identify(header):
                return int(quiet_index)
        return header.applied_index + 1


def _identify(header: StateHeader) -> bytes:
    return b"%d %d %016x\n" % (header.applied_index, header.applied_term, header.state_hash)
