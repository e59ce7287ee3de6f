"""``BlockedClient``: one blocking command, from its arrival to its result."""

from collections.abc import Callable

from kvstore.errors import KVError
from kvstore.node.feeds.blocking.blocked_states import CANCELLED, NEW, TRANSITIONS
from kvstore.node.feeds.blocking.pop_acks import Delivery
from kvstore.node.feeds.tracking.tracking_table import ClientCache
from kvstore.protocol.batch_tag import IS_BLOCKING, BatchTag
from kvstore.protocol.replies import Argv
from kvstore.store.commands.blocking_conditions import WaitTargets
from kvstore.store.commands.registry import lookup, wait_ms
from kvstore.store.state.store import Result


class BlockedClient:
    """A blocking command in progress. Its fields belong to ``raft-loop``."""

    def __init__(
        self,
        argv: Argv,
        database: int,
        check: Callable[[], KVError | None],
        on_read: Callable[[], None],
        on_done: Callable[[Result | None, int], None],
        cache: ClientCache | None,
        batch_tag: BatchTag | None = None,
        *,
        user: bytes = b"",
        began_s: float,
        is_silent: Callable[[], bool] = lambda: False,
        may_half_close: bool = False,
    ) -> None:
        """Create the record of a blocking command.

        ``check`` returns an error if the client may no longer run the command. ``on_read`` is
        called just before an XREAD is executed for the client. ``is_silent`` reports whether the
        client's host has stopped answering TCP keepalive probes. ``cache`` is the client's CLIENT
        TRACKING state, if any. ``may_half_close`` says whether the client may still read its reply
        after it has sent EOF.

        ``on_done`` is called once, with the result and the index of the log entry that produced it.
        The result is None if the client has disconnected.
        """
        self.argv = argv
        self.database = database
        self.batch_tag = batch_tag and batch_tag._replace(flags=batch_tag.flags | IS_BLOCKING)
        self.user = user
        self.check = check
        self.is_silent = is_silent
        self.may_half_close = may_half_close
        self.is_at_eof = False  # whether the client has sent EOF before it had to wait
        # How often an ACL change or CLIENT PAUSE has made the store refuse this client's pop. The
        # pop is retried up to a limit.
        self.stale_pops_count = 0
        # Whether the destination of the client's BLMOVE was not a list when its keys were checked.
        self.has_wrong_destination = False
        # Whether the client's XREAD has met a stream that expired after the last log entry.
        self.needs_timestamp = False
        self.on_read = on_read
        self.on_done = on_done
        # The client's tracking state is needed only with CLIENT TRACKING NOLOOP, to keep it from
        # getting an invalidation for its own pop. Otherwise this is None.
        self.cache = cache if cache is not None and cache.mode.no_loop else None
        duration_ms = wait_ms(argv)
        self.deadline_s = began_s + duration_ms / 1000 if duration_ms else None
        self.is_reading = "read" in lookup(argv).flags
        self.state = NEW
        # Maps each key that the client waits on to (what it waits for, the command to run once that
        # is there). Empty until the client has joined the wait queues.
        self.wait_entries: WaitTargets = {}
        # Tracks the client's pop, so that the element can be put back if the reply is lost. It is
        # set when the pop is proposed to Raft, and cleared if the client gets no element from it.
        self.delivery: Delivery | None = None
        # The reply to send after a timeout or CLIENT UNBLOCK, unless the client gets an element at
        # the last moment. None after a disconnect.
        self.last_result: Result | None = None
        self.result: Result | None = None  # what the command has ended with

    def transition(self, event: str) -> None:
        """Move to the state that TRANSITIONS gives for this event."""
        following = TRANSITIONS[event].get(self.state)
        assert following is not None, f"{event} in state {self.state.name}"
        self.state = following

    @property
    def is_served_after_eof(self) -> bool:
        """Whether an EOF leaves the command running. As in Redis, it ends only one that waits."""
        return self.may_half_close and not self.wait_entries

    @property
    def is_gone(self) -> bool:
        """Whether the command was cancelled because the client has disconnected."""
        return self.state in CANCELLED and self.last_result is None
