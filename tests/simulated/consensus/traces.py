"""Entries and messages as lines of a trace, with the store's commands in words."""

from __future__ import annotations

from functools import partial

from kvstore.state.entry_payload import Write, decode_payload
from tests.raft.support import raft_servers


def describe_command(data: bytes) -> str:
    """The arguments of a payload, with its serial if it has one. Other bytes stay as they are."""
    try:
        _, writes = decode_payload(data)
    except ValueError:
        return raft_servers.as_text(data)
    return "+".join(map(_describe_write, writes))


def _describe_write(write: Write) -> str:
    envelope, argv = write
    text = "_".join(arg.decode(errors="replace") for arg in argv)
    return (
        f"{text}@{envelope.session_tag[0]}#{envelope.session_tag[1]}"
        if envelope.session_tag
        else text
    )


describe = partial(raft_servers.describe, describe_command=describe_command)
describe_entry = partial(raft_servers.describe_entry, describe_command=describe_command)
