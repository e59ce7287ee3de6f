"""The log commands for scripts that a secondary forwards to the primary.

    REPLY name has-written calls reply*          a request's replies, in the entry with its writes

It changes no state, so the primary must log it once at most (``kvstore/scripts/forward_receiver.py``).
A *posted* request (``kvstore/scripts/posted.py``) goes through the state instead:

    JOB name text                                a script request from a client of another node
    CALLED name text                             the calls that its scripts made, if that node asked
    ANSWER name count reply* (EXEC's args)       the primary has run it: its replies, and its writes

CALLED precedes ANSWER in the same transaction. ``kvstore/state/store.py`` executes them all.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvstore.protocol.replies import Argv
from kvstore.state.entry_payload import Write
from kvstore.state.transactions import encode_exec


def encode_script_reply(
    name: bytes, replies: Sequence[bytes], calls: bytes, *, has_written: bool
) -> Argv:
    """Build the REPLY command for a script request."""
    return [b"REPLY", name, b"%d" % has_written, calls, *replies]


def encode_script_result(
    name: bytes, replies: Sequence[bytes], writes: Sequence[Write] = ()
) -> Argv:
    """Build the ANSWER command for a script request."""
    done = encode_exec(writes) if writes else ()
    return [b"ANSWER", name, b"%d" % len(replies), *replies, *done]


def decode_script_result(argv: Argv) -> tuple[Sequence[bytes], Argv]:
    """The replies, and the EXEC with what was written, if anything was."""
    end = 3 + int(argv[2])
    return argv[3:end], argv[end:]
