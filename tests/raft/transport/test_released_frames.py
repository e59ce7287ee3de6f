"""Tests that the releases beside which a node serves read its frames, and write the same bytes."""

import subprocess
import sys
from typing import Final, get_args

import pytest

from raft.core.messages import Keepalive, Message, Ping, Proposal
from raft.core.version import PEER_PROTOCOL_MIN
from raft.transport.frames import encode_message
from tests.raft.support.released import LAST_RELEASE, RELEASED, cached_tree, sampled
from tests.raft.transport.test_frames import CLUSTER, MESSAGES, A, B

PEERS: Final = [version for version, each in RELEASED.items() if each.protocol >= PEER_PROTOCOL_MIN]
# This program decodes one frame from each input line with a release, and encodes it again.
ECHO: Final = f"""
import sys
from raft.transport.frames import FrameDecoder, encode_message

for line in sys.stdin:
    decoder = FrameDecoder({CLUSTER!r}, sender={A!r}, to={B!r})
    decoder.feed(bytes.fromhex(line))
    (message,) = decoder.messages()
    print(encode_message({CLUSTER!r}, message).hex(), repr(message))
"""


def test_every_message_type_has_an_example() -> None:
    assert {type(message) for message in MESSAGES} == {*get_args(Message)}


@pytest.mark.proof
@pytest.mark.parametrize("version", sampled(PEERS, in_ci=(PEERS[0], LAST_RELEASE)))
def test_release_decodes_every_message_to_the_same_values(version: str) -> None:
    frames = [encode_message(CLUSTER, message).hex() for message in MESSAGES]

    lines = subprocess.check_output(
        [sys.executable, "-c", ECHO], input="\n".join(frames), cwd=cached_tree(version), text=True
    ).splitlines()

    assert [line.split()[0] for line in lines] == frames
    for message, line in zip(MESSAGES, lines, strict=True):
        if isinstance(message, Keepalive) and RELEASED[version].level < 12:
            # These releases have another name and more fields for it.
            assert f"LegacyChunkReply(sender={A!r}, to={B!r}, term=4, digest={bytes(16)!r}" in line
        elif isinstance(message, Proposal) and "admitted_index" in line:
            # A leader of such a release would reject a lower index.
            assert f"{repr(message).removesuffix(')')}, admitted_index={sys.maxsize})" in line
        elif isinstance(message, Ping) and "hears_leader" not in line:
            padded = message._replace(padding=b"\x01" * message.hears_leader + message.padding)
            assert repr(padded).partition(", hears_leader")[0] in line
        else:
            assert repr(message).removesuffix(")") in line
