"""``ScriptRequest``: one client's unit of work for the script scheduler."""

from collections.abc import Callable, Sequence
from itertools import accumulate, pairwise
from typing import Final

from kvstore.errors import BadRequestError, KVError
from kvstore.node.access.users import NO_PERMISSIONS_USER, User
from kvstore.protocol.batch_tag import PRECEDES_WRITE
from kvstore.protocol.replies import Argv, EncodedReply, Reply
from kvstore.store.commands import registry
from kvstore.store.state.batch_sessions import BATCH_REPLIES_BYTES_MAX, is_always_kept
from kvstore.store.state.entry_payload import Envelope, Write
from kvstore.store.state.transactions import Watched
from raft.core.errors import RaftError

# How long running scripts may block other clients' writes. After that, a write can conflict with
# the scripts, which then run again with a longer timeout.
GATE_TIMEOUT_S: Final = 0.05
# A batch of scripts starts no further script or command after this long. The value equals the time
# for which other clients' writes are blocked, so that most batches end before such a write can
# conflict with them.
SCRIPT_BATCH_S: Final = GATE_TIMEOUT_S

# The outcome of a script request is one of three things: a reply for each executed command, None if
# a WATCHed key has changed, or an error. ``OnDone`` gets the outcome, and the index of the
# request's log entry (0 if there is none).
Outcome = Sequence[Reply] | None | KVError | RaftError
OnDone = Callable[[Outcome, int], None]


class NoScriptError(BadRequestError):
    """The script with this SHA-1 is unknown. After EVALSHA, clients then send its code."""

    resp_code = "NOSCRIPT"


class StepFailedError(KVError):
    """One script, command or transaction in a request has failed, so nothing took effect.

    ``step`` is its index in the request.
    """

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
        watched: Watched | None,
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
        runs_alone: bool = False,
        on_written: Callable[[int], None] | None = None,
    ) -> None:
        """Create a request to run ``commands`` in the script worker.

        - ``steps`` splits ``commands`` into atomic groups, by giving each group's length. The
          default is one group.
        - ``touches`` says whether to update the keys' LRU/LFU data. It is False after CLIENT
          NO-TOUCH.
        - ``runs_alone`` gives the request a batch, and so a log entry, of its own.
        - ``on_written`` gets the index of the log entry with the request's writes, if it has any.
          It is called at the client's node, before ``on_done``.

        The following are only for a request from another node (``kvstore/node/scripts/forwarded.py``):

        - ``name`` identifies the request.
        - ``wants_argv`` says that the other node has a MONITOR client.
        - ``has_blocked_clients`` says that the other node has clients in BLPOP or the like.
        """
        self.commands = commands
        # If the client wants exactly-once retries, its commands carry a ``BatchTag`` by which a
        # retry is recognized. This is the request's first tag, or None. In a transaction only the
        # first command has a tag, and reads at the end of a pipeline have none.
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
        # The next two fields are set only if a secondary sent the request directly, not through the
        # log.
        #
        # The request must be committed in Raft term ``term``, or not at all. ``codes`` maps SHA-1
        # to source code, in case the cache evicts a script before the request runs.
        self.term = 0
        self.codes: dict[bytes, bytes] = {}
        self.wants_argv = wants_argv
        self.touches = touches
        self.has_blocked_clients = has_blocked_clients
        self.runs_alone = runs_alone
        self.on_written = on_written
        self.began_s = began_s
        self.gate_timeout_s = GATE_TIMEOUT_S
        self.is_slow = False  # set once the request was preempted for running too long

    @property
    def is_logged(self) -> bool:
        """Whether the request came from another node by way of the Raft log."""
        return bool(self.name) and not self.term

    def step_commands(self, step: int) -> Sequence[Argv]:
        """Return the commands of the script or transaction at index ``step``, for display.

        Script calls such as EVAL come first in the result.
        """
        begin = sum(self.steps[:step])
        return scripts_first(self.commands[begin : begin + self.steps[step]])

    def keep_commands(self, replies: Sequence[Reply] | None, *, has_written: bool) -> list[Write]:
        """Return the internal commands (KEEP) that put this request's replies into the Raft log.

        If the client retries, it gets the logged replies and nothing runs again.

        The list is empty unless the client has asked for exactly-once retries. The replies are then
        logged in two cases:

        - The request has written.
        - The request only read, but the client has pipelined a write after it. A second run could
          see that write.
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
        """Fail the whole request, because the script or command at index ``step`` got ``error``.

        No part of the request has taken effect.
        """
        self.on_done(error if len(self.steps) == 1 else StepFailedError(step, error), 0)


def scripts_first(step: Sequence[Write]) -> list[Argv]:
    """Return the commands of a transaction, with the scripts moved to the front.

    A transaction is timed as a whole, and its time is attributed to the first command of this list.
    A script is the most likely to have taken that time.
    """
    argvs = [argv for _, argv in step]
    if len(argvs) > 1:
        argvs.sort(key=lambda argv: "script" not in registry.lookup(argv).flags)
    return argvs
