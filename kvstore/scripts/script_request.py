"""``ScriptRequest``: one client's unit of work for the script scheduler."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import accumulate, pairwise
from typing import Final

from kvstore.access.users import NO_PERMISSIONS_USER, User
from kvstore.commands import registry
from kvstore.errors import KVError
from kvstore.protocol.batch_tag import PRECEDES_WRITE
from kvstore.protocol.replies import Argv, EncodedReply, Reply
from kvstore.state.batch_sessions import BATCH_REPLIES_BYTES_MAX, is_always_kept
from kvstore.state.entry_payload import Envelope, Write
from kvstore.state.transactions import Watched
from raft.core.errors import RaftError

# How long other writes wait for a script batch. If the batch takes longer and those writes cause a
# conflict, the timeout for the rerun is twice the time that the failed run took.
GATE_TIMEOUT_S: Final = 0.05
# A batch that has run this long ends after the current step, so the gate seldom times out.
SCRIPT_BATCH_S: Final = GATE_TIMEOUT_S

# A request's outcome is a reply per executed command, None if a watched key changed, or an error.
# The callback also gets the index of the request's log entry, or 0 if there is none.
Outcome = Sequence[Reply] | None | KVError | RaftError
OnDone = Callable[[Outcome, int], None]


class StepFailedError(KVError):
    """A script request had no effect because one of its steps failed."""

    def __init__(self, step: int, error: KVError) -> None:
        super().__init__(str(error))
        self.step = step
        self.error = error


class ScriptRequest:
    """One client's scripts, and the commands that it sent between them.

    It consists of atomic *steps*, each a command or a transaction. If a batch ends between two
    steps, the client's thread resubmits the rest.
    """

    def __init__(
        self,
        commands: Sequence[Write],
        user: User | None,
        protocol: int,
        watched: Watched,
        on_done: OnDone,
        address: str,
        client_name: bytes,
        *,
        began_s: float,
        steps: Sequence[int] = (),
        name: bytes = b"",
        wants_argv: bool = False,
        touches: bool = True,
        has_blocked_clients: bool = False,
    ) -> None:
        """``steps`` is the number of commands in each step. Usually there is one step.

        ``name`` is set only for a request that another node has forwarded
        (``kvstore/scripts/forwarded.py``). ``wants_argv`` then says that the client's node has a
        MONITOR client, and ``has_blocked_clients`` that it has blocked clients. ``touches`` is
        False after CLIENT NO-TOUCH.
        """
        self.commands = commands
        # The first batch session tag among the commands, or None. In a batch session, the first
        # command of each step is tagged, up to the last step that may write.
        self.first_tag = next((each.batch_tag for each, _ in commands if each.batch_tag), None)
        self.steps = steps or (len(commands),)
        # The client's user may have been deleted since admission. It then has no permissions.
        self.user = user or NO_PERMISSIONS_USER
        self.protocol = protocol
        self.watched = watched
        self.on_done = on_done
        self.address = address  # the client's address
        self.client_name = client_name
        self.name = name
        # These two are set only for a request that was forwarded by message. ``term`` is the only
        # term in which it may take effect. ``codes`` has its scripts by SHA-1, in case the cache
        # evicts them.
        self.term = 0
        self.codes: dict[bytes, bytes] = {}
        self.wants_argv = wants_argv
        self.touches = touches
        self.has_blocked_clients = has_blocked_clients
        self.began_s = began_s
        self.gate_timeout_s = GATE_TIMEOUT_S
        self.is_slow = False  # set once the request was preempted for running too long

    @property
    def is_logged(self) -> bool:
        """Whether the request was forwarded through the log
        (``kvstore/scripts/forward_by_log.py``).
        """
        return bool(self.name) and not self.term

    def step_commands(self, step: int) -> Sequence[Argv]:
        """Return a step's commands, with its scripts first, to show which script is running."""
        begin = sum(self.steps[:step])
        return scripts_first(self.commands[begin : begin + self.steps[step]])

    def keep_commands(self, replies: Sequence[Reply] | None, *, has_written: bool) -> list[Write]:
        """Return the KEEP commands that store the executed steps' replies in the client's batch
        session.

        A retry then gets the stored replies, and does not execute the steps again. The list is
        empty without a batch session, or if the steps only read and no write follows them in the
        client's batch.
        """
        if self.first_tag is None or not replies:
            return []
        encoded = [reply.data for reply in replies if isinstance(reply, EncodedReply)]
        commands: list[Write] = []
        left_bytes, precedes_write = BATCH_REPLIES_BYTES_MAX, False
        for begin, end in pairwise(accumulate(self.steps, initial=0)):
            if begin < len(encoded) and (tag := self.commands[begin][0].batch_tag):
                kept = encoded[begin:end]
                size_bytes = sum(map(len, kept))
                if size_bytes > left_bytes and not is_always_kept(kept):
                    kept, size_bytes = [], 0
                left_bytes -= size_bytes
                commands.append((Envelope(batch_tag=tag), [b"KEEP", *kept]))
                precedes_write = bool(tag.flags & PRECEDES_WRITE)
        return commands if has_written or precedes_write else []

    def fail(self, step: int, error: KVError) -> None:
        """Fail the request because of this step. Nothing took effect."""
        self.on_done(error if len(self.steps) == 1 else StepFailedError(step, error), 0)


def scripts_first(step: Sequence[Write]) -> list[Argv]:
    """Return a step's commands, with its scripts first.

    A step is timed as a whole, and its time is attributed to the first command of this list.
    """
    argvs = [argv for _, argv in step]
    if len(argvs) > 1:
        argvs.sort(key=lambda argv: "script" not in registry.lookup(argv).flags)
    return argvs
