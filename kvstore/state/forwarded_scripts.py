"""Scripts that a secondary has handed over, as the log and the state hold them.

    JOB name text                                   a client at another node wants this
    CALLED name text                                what its scripts have called, if its node wants to know
    ANSWER name count reply* (EXEC's words)         the primary has done it: its replies, and its writes

The second one stands before the third in the same transaction. ``kvstore/scripts/forwarded.py`` makes them,
``kvstore/state/store.py`` carries them out.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from kvstore.protocol.replies import Argv
from kvstore.state.entry_payload import Write
from kvstore.state.transactions import encode_exec


class JobAnswer(NamedTuple):
    """What came of a job."""

    name: bytes
    replies: Sequence[bytes]
    entry_index: int  # that the log has it at
    has_written: bool = False
    calls: bytes = b""  # as ``kvstore/scripts/call_observer.py`` encodes them


def answer_request(name: bytes, replies: Sequence[bytes], writes: Sequence[Write] = ()) -> Argv:
    """The ANSWER command."""
    done = encode_exec(writes) if writes else ()
    return [b"ANSWER", name, b"%d" % len(replies), *replies, *done]


def decode_answer(argv: Argv) -> tuple[Sequence[bytes], Argv]:
    """The replies, and the EXEC with what was written, if anything was."""
    end = 3 + int(argv[2])
    return argv[3:end], argv[end:]
