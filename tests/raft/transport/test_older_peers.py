"""Tests that nodes send a peer of an older version only messages that it can decode."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path
from typing import Final, get_args

import pytest

from raft.core.messages import (
    MESSAGES_BY_PROTOCOL,
    AppendEntries,
    Message,
    PeerVersion,
    Ping,
)
from raft.transport.frames import encode_message
from tests.raft.support.released import RELEASED, older_tree, sampled
from tests.raft.transport.test_frames import CLUSTER, MESSAGES, A, B

# The frame types that each protocol version introduced. Released rows must not change, so a new
# frame type needs a new version.
FRAME_TYPES: Final = {
    1: range(3, 11),
    4: (*range(11, 17), 19),
    6: range(20, 23),
    8: (23,),
    9: (24,),
}

# This program decodes one frame from each input line with an old release, and prints the result.
READER: Final = f"""
import importlib, os, sys
places = "raft/transport/frames.py", "raft/frames.py", "raft_frames.py"
frames = importlib.import_module(next(filter(os.path.exists, places))[:-3].replace("/", "."))

for line in sys.stdin:
    decoder = frames.FrameDecoder({CLUSTER!r}, sender={A!r}, to={B!r})
    decoder.feed(bytes.fromhex(line))
    try:
        print(*decoder.take() if hasattr(decoder, "take") else decoder.messages())
    except frames.FrameError:
        print()
"""
# Maps the names of types, fields and values in released versions to their current names.
RENAMED: Final = {
    "PART": "CHUNK",
    "Room": "DiskSpace",
    "RoomReport": "DiskSpaceReport",
    "room": "disk_space",
    "SHORT": "LOW",
    "needs_stamp": "needs_timestamp",
    "basis": "admitted_index",
    "acl_index": "admitted_index",
    "Refusal": "RejectReason",
    "refusal": "reject_reason",
    "taken": "last_accepted",
    "is_sure": "is_synchronized",
    "PayloadPiece": "LegacyChunk",
    "PayloadReply": "LegacyChunkReply",
    "Notice": "AppMessage",
}


def with_current_names(text: str) -> str:
    """Replace the old names in a release's printed messages with the current names."""
    return re.sub(r"\w+(?=[=(.:])", lambda name: RENAMED.get(name[0], name[0]), text)


def as_released(message: Message, version: str) -> str:
    """Return the message as this release prints it.

    Releases before 0.10.0 read a ping's ``hears_leader`` flag as part of the padding.
    """
    if not isinstance(message, Ping) or RELEASED[version].level >= 11:
        return str(message)
    padded = message._replace(padding=b"\x01" * message.hears_leader + message.padding)
    return re.sub(r", hears_leader=\w+", "", str(padded))


def since(message: Message) -> int:
    """Return the protocol version that introduced this message's type."""
    return next(level for level, kinds in MESSAGES_BY_PROTOCOL.items() if type(message) in kinds)


def test_every_message_type_is_assigned_the_protocol_version_that_introduced_it() -> None:
    """An unlisted type could be sent to an older peer, which would close the connection."""
    kinds = [kind for brought in MESSAGES_BY_PROTOCOL.values() for kind in brought]

    assert sorted(kinds, key=str) == sorted(get_args(Message), key=str)
    assert {type(message) for message in MESSAGES} == {*kinds}, "each has an example"
    for message in MESSAGES:
        frame_type = encode_message(CLUSTER, message)[5]
        assert frame_type in FRAME_TYPES[since(message)], message


@pytest.mark.proof
@pytest.mark.parametrize(
    "version",
    sampled(RELEASED, in_ci={*RELEASED} - {"0.9.0", "0.10.0", "0.11.0", "0.12.0", "0.13.0"}),
)
def test_each_old_release_can_decode_the_messages_that_would_be_sent_to_it(
    tmp_path: Path, version: str
) -> None:
    """A release must decode the messages of its protocol to the same values, and no later ones."""
    directory = older_tree(tmp_path, version)
    # Skip appends with MARK entries, which the oldest releases can't decode.
    messages = [m for m in MESSAGES if "MARK" not in str(m) or not isinstance(m, AppendEntries)]
    frames = "\n".join(encode_message(CLUSTER, message).hex() for message in messages)

    read = subprocess.run(
        [sys.executable, "-c", READER],
        input=frames,
        cwd=directory,
        capture_output=True,
        text=True,
        check=True,
    )

    program = PeerVersion(1, version, protocol=RELEASED[version].protocol)
    lines = with_current_names(read.stdout).splitlines()
    assert lines == [as_released(m, version) if program.supports(m) else "" for m in messages]
