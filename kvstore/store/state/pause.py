"""The replicated state of CLIENT PAUSE.

The pause is stored with the cluster's metadata, so it lasts through restarts, snapshot installs and
failovers. The store refuses a client's write if the entry's timestamp is before the end of the
pause. ``kvstore/node/service/client_pause.py`` makes the clients wait.
"""

from typing import Final, NamedTuple

PAUSE_KEY: Final = b"client pause"  # the name of the system key


class Pause(NamedTuple):
    """The cluster's latest CLIENT PAUSE. It may be over already, so check ``ends_ms``."""

    ends_ms: int = 0  # in cluster time
    only_writes: bool = True
    # Describes the client whose CLIENT PAUSE set ``ends_ms``, for operators. A pause that was
    # stored at level 9 has none.
    origin: str = ""

    @classmethod
    def decode(cls, text: bytes | None) -> Pause:
        if not text:
            return cls()
        ends_ms, mode, *origin = text.split(b" ", 2)
        return cls(int(ends_ms), mode == b"WRITE", b"".join(origin).decode(errors="replace"))

    def encode(self) -> bytes:
        fields = str(self.ends_ms), "WRITE" if self.only_writes else "ALL", self.origin
        return " ".join(filter(None, fields)).encode(errors="replace")

    def extended(
        self, now_ms: int, duration_ms: int, *, only_writes: bool, origin: str = ""
    ) -> Pause:
        """Combine this pause with a new one. As in Redis, the later end and the stricter mode win."""
        added = Pause(now_ms + duration_ms, only_writes, origin)
        if self.ends_ms <= now_ms:
            return added
        return max(self, added)._replace(only_writes=self.only_writes and only_writes)
