"""FOLLOW: streams key changes to a client. ``kvstore/node/feeds/change_feed.py`` sends them."""

from collections.abc import Sequence
from functools import partial
from typing import Final

from kvstore.errors import BadRequestError, TooLargeError
from kvstore.node.client_state.client import Client
from kvstore.node.feeds.change_feed import Watcher
from kvstore.node.server_commands.registration import handles
from kvstore.protocol.arguments import parse_canonical_int
from kvstore.protocol.replies import Argv, Reply
from kvstore.store.commands.follow_messages import MessageFormat
from kvstore.store.state.system_keys import CHANGES_KEPT

_SINCE: Final = b"SINCE"
# The most patterns per watcher. Each changed key may have to be matched against all of them.
PATTERNS_MAX: Final = 1000


@handles("FOLLOW")
def follow(client: Client, argv: Argv) -> Reply:
    """Start FOLLOW. Returns None, because replies are written directly to the client's stream."""
    if client.watcher is not None:
        raise BadRequestError("this connection follows keys already: open another, or say RESET")
    form = (
        MessageFormat.LINES if client.wire_protocol == "lines" else MessageFormat(client.protocol)
    )
    start_watching(client, *create_watcher(client, *_parse_follow(argv), form))
    return None


def create_watcher(
    client: Client, patterns: Sequence[bytes], since: int | None, form: MessageFormat
) -> tuple[Watcher, int]:
    """Create the watcher for a FOLLOW request. Return it, and the revision to start after.

    A revision is a value of the store's write counter. ``since`` is the client's SINCE argument, or
    None to start now. For SINCE 0 the returned revision is 0, and ``start_watching`` first sends
    all existing keys.

    ``client.output_buffer`` must be set. Raises KVError or a RaftError.
    """
    if len(patterns) > PATTERNS_MAX:
        raise TooLargeError(f"a client may follow {PATTERNS_MAX} patterns at most")
    service = client.service
    if not service.store.system_value(CHANGES_KEPT):
        service.proposer.update_system_key(CHANGES_KEPT, lambda text: None if text else b"yes")
    # Wait until this node has applied all acknowledged writes, so that the stream starts after
    # them.
    service.node.read_barrier(forward_to_leader=True)
    if migrated_error := service.store.migrated_error:
        raise migrated_error
    assert client.output_buffer is not None
    watcher = Watcher(
        client.output_buffer,
        form,
        client.database,
        patterns,
        may_read=client.may_read,
        disconnect=partial(client.socket.disconnect, "its feed of changes has ended"),
    )
    return watcher, service.feeds.changes.start_revision(since)


def start_watching(client: Client, watcher: Watcher, since: int) -> None:
    """Start the watcher's stream. May block while sending the current keys. Raises KVError or OSError."""
    changes = client.service.feeds.changes
    if since == 0:
        since = changes.start_revision(None)
        for message in changes.initial_snapshot(watcher, since):
            watcher.output_buffer.send(message)
    changes.add_watcher(watcher, since)
    client.service.commit_waiters.renew()
    client.watcher = watcher


def _parse_follow(argv: Argv) -> tuple[Sequence[bytes], int | None]:
    """Return the patterns and the SINCE revision, if any. Raises BadRequestError."""
    positions = [at for at, arg in enumerate(argv) if at > 1 and arg.upper() == _SINCE]
    if not positions:
        return argv[1:], None
    if positions != [len(argv) - 2]:
        raise BadRequestError(
            "SINCE needs a revision after it, and may appear only once, at the end"
        )
    return argv[1:-2], parse_since(argv[-1])


def parse_since(arg: bytes) -> int:
    """Parse the argument of FOLLOW's SINCE, a non-negative integer. Raises BadRequestError."""
    since = parse_canonical_int(arg)
    if since is None or since < 0:
        raise BadRequestError("SINCE needs the revision up to which you know everything, or 0")
    return since
