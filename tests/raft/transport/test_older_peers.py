"""Nodes send peers of an older version nothing that those can't read."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final, get_args

import pytest

from raft.core.messages import (
    FIRST_VERSION,
    MESSAGES_BY_PROTOCOL,
    AppendEntries,
    Message,
    PeerVersion,
    Ping,
    Proposal,
)
from raft.requests.forwarding import ForwardingState
from raft.transport.frames import encode_message
from raft.transport.links import PeerLink
from tests.raft.support.released import RELEASED, older_tree, sampled
from tests.raft.support.trio import ENDLESS, Trio
from tests.raft.support.waits import eventually
from tests.raft.transport.test_frames import CLUSTER, MESSAGES, A, B

# The frame types that each level has introduced. These versions are released, so nothing can be
# added to their rows. A new type of frame needs a row of its own, with a new level.
FRAME_TYPES: Final = {
    1: range(3, 11),
    4: (*range(11, 17), 19),
    6: range(20, 23),
    8: (23,),
    9: (24,),
}

# Reads a frame in each line; says for each what it has read, or nothing.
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
# Names of types, fields and values in the released versions, and what they are called now.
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
    """Messages as a released version prints them, with the names of this version."""
    return re.sub(r"\w+(?=[=(.:])", lambda name: RENAMED.get(name[0], name[0]), text)


def as_released(message: Message, version: str) -> str:
    """A message as a released version prints it. Before 0.10.0 a ping's last flag is padding."""
    if not isinstance(message, Ping) or RELEASED[version].level >= 11:
        return str(message)
    padded = message._replace(padding=b"\x01" * message.hears_leader + message.padding)
    return re.sub(r", hears_leader=\w+", "", str(padded))


def since(message: Message) -> int:
    """The level of the version that introduced this message."""
    return next(level for level, kinds in MESSAGES_BY_PROTOCOL.items() if type(message) in kinds)


def test_every_message_type_is_assigned_the_protocol_version_that_introduced_it() -> None:
    """Otherwise an older peer would get it, and end the connection again and again."""
    kinds = [kind for brought in MESSAGES_BY_PROTOCOL.values() for kind in brought]

    assert sorted(kinds, key=str) == sorted(get_args(Message), key=str)
    assert {type(message) for message in MESSAGES} == {*kinds}, "each has an example"
    for message in MESSAGES:
        frame_type = encode_message(CLUSTER, message)[5]
        assert frame_type in FRAME_TYPES[since(message)], message


@pytest.mark.proof
@pytest.mark.parametrize(
    "version", sampled(RELEASED, in_ci={*RELEASED} - {"0.9.0", "0.10.0", "0.11.0", "0.12.0"})
)
def test_each_old_release_can_decode_the_messages_that_would_be_sent_to_it(
    tmp_path: Path, version: str
) -> None:
    """As the same values; and none of the others."""
    directory = older_tree(tmp_path, version)
    # Entries of a kind that a version does not know are not proposed while it is a member.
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


@pytest.mark.slow
def test_follower_does_not_ask_a_leader_of_an_older_version_which_writes_arrived(
    make_trio: Callable[..., Trio], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A follower asks after each new connection how far the leader has come with its writes."""
    sent: list[Message] = []
    put = PeerLink.put

    def recording(link: PeerLink, message: Message) -> None:
        put(link, message)
        sent.extend(queued for queued in link._queue if queued is message)

    monkeypatch.setattr(PeerLink, "put", recording)
    trio = make_trio(replace(ENDLESS, program=FIRST_VERSION))
    follower = trio.others(trio.leader())[0]
    forwarding = follower.driver.tracker.forwarder
    with follower.driver.core_lock:
        forwarding.resync()

    eventually(lambda: forwarding._state is ForwardingState.RESYNCING, "it wants to ask")

    trio.await_applied(trio.leader().set("k", "v"))
    assert [message for message in sent if isinstance(message, Proposal)] == []
