"""Formats log entries and messages as readable lines of a trace."""

from functools import partial

from kvstore.store.state.entry_payload import Write, decode_payload
from tests.raft.support import raft_servers


def describe_command(data: bytes) -> str:
    """Format a payload's commands, with their session tags. Show any other bytes as plain text."""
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
