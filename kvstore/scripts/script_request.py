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

# How long other clients' writes are held back while a batch of scripts runs. If the batch takes
# longer, those writes go ahead, and may force it to run again. They are then held back for twice as
# long as the first run took.
GATE_TIMEOUT_S: Final = 0.05
# A batch that has run this long starts no further script or command. So most batches end before
# other clients' writes are let through.
SCRIPT_BATCH_S: Final = GATE_TIMEOUT_S

# The outcome of a script request is one of three things: a reply for each executed command, None if
# a WATCHed key has changed, or an error. ``OnDone`` gets the outcome, and the index of the
# request's log entry (0 if there is none).
Outcome = Sequence[Reply] | None | KVError | RaftError
OnDone = Callable[[Outcome, int], None]


class StepFailedError(KVError):
    """A script request had no effect because one of its steps failed."""

    def __init__(self, step: int, error: KVError) -> None:
        super().__init__(str(error))
        self.step = step
        self.error = error


class ScriptRequest:
    """The scripts that one client has sent together, and the commands that it sent between them.

    A request consists of atomic *steps*, each a script, a command or a transaction. The worker may
    stop between two steps, for example when it runs out of time. The client's thread then submits
    the remaining steps as a new request.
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
        """``steps`` has the number of commands in each step. By default there is one step.

        ``touches`` is False after CLIENT NO-TOUCH.

        Three arguments are only for a request that another node has forwarded
        (``kvstore/scripts/forwarded.py``). ``name`` identifies the request. ``wants_argv`` says
        that the other node has a MONITOR client, and ``has_blocked_clients`` that it has clients in
        blocking commands.
        """
        self.commands = commands
        # A client that wants exactly-once retries (a *batch session*) has its commands tagged with
        # their attempt and position. This is the first such tag, or None. Only the first command of
        # a step is tagged, and no step after the last one that may write.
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
        # These two are set only if another node has sent the request as a direct message. ``term``
        # is the only Raft term in which the request may take effect. ``codes`` has the code of its
        # scripts by SHA-1, because the cache may evict them before the request runs.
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
        """Whether another node has forwarded the request through the log, not as a message."""
        return bool(self.name) and not self.term

    def step_commands(self, step: int) -> Sequence[Argv]:
        """Return a step's commands with the scripts first, for reporting what is running."""
        begin = sum(self.steps[:step])
        return scripts_first(self.commands[begin : begin + self.steps[step]])

    def keep_commands(self, replies: Sequence[Reply] | None, *, has_written: bool) -> list[Write]:
        """Return the KEEP commands, which store the replies in the log in case the client retries.

        A retry then gets the stored replies, and does not execute the steps again. The list is
        empty if the client has not asked for exactly-once retries (a *batch session*). It is also
        empty if the steps only read and the client has sent no write behind them, because they can
        then safely run again.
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
    """Return the commands of one step, such as a transaction, with the scripts moved to the front.

    A step is timed as a whole, and its time is attributed to the first command of this list. A
    script is the most likely to have taken that time.
    """
    argvs = [argv for _, argv in step]
    if len(argvs) > 1:
        argvs.sort(key=lambda argv: "script" not in registry.lookup(argv).flags)
    return argvs
