"""What clients want scripts to do."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Final

from kvstore.access.users import NOBODY, User
from kvstore.errors import KVError
from kvstore.protocol.replies import Argv, Reply
from kvstore.state.entry_payload import Write
from kvstore.state.transactions import Watched
from raft.core.errors import RaftError

# How long the writes of others wait for a turn. If it takes longer and is spoilt by them, the next
# attempt gets twice the time that this one took.
PATIENCE_S: Final = 0.05
# When a turn has taken so long, it ends after the step that it is at. So others seldom have to be impatient.
TURN_S: Final = 0.05

# What a job came to, a reply for each command that was done, and the index of its entry in the log (0: none).
Outcome = Sequence[Reply] | None | KVError | RaftError
OnDone = Callable[[Outcome, int], None]


class StepFailedError(KVError):
    """Nothing of a job was done, and one of its steps is to blame."""

    def __init__(self, step: int, error: KVError) -> None:
        super().__init__(str(error))
        self.step = step
        self.error = error


class Job:
    """The commands of one client that are done together: scripts, and what it has sent between them.

    They are *steps*. Each one is a command, or a transaction, and is done whole. If a turn ends between two steps,
    the client asks for the rest.
    """

    def __init__(
        self,
        run: Sequence[Write],
        user: User | None,
        protocol: int,
        watched: Watched,
        on_done: OnDone,
        address: str,
        client_name: bytes,
        *,
        steps: Sequence[int] = (),
        name: bytes = b"",
        wants_words: bool = False,
        touches: bool = True,
        has_blocked_clients: bool = False,
    ) -> None:
        """``steps`` says how many commands each step has; mostly there is only one.

        ``name`` is that of a job from another node: see ``kvstore/scripts/forwarded.py``. ``wants_words``: there
        somebody wants to see what its scripts call. Unless it ``touches``, keys that they use count as unused.
        ``has_blocked_clients`` says that clients are blocked at that other node.
        """
        self.run = run
        self.steps = steps or (len(run),)
        # A client that was checked may have lost its user since. Then it may do nothing.
        self.user = user or NOBODY
        self.protocol = protocol
        self.watched = watched
        self.on_done = on_done
        self.address = address  # of its client
        self.client_name = client_name
        self.name = name
        self.wants_words = wants_words
        self.touches = touches
        self.has_blocked_clients = has_blocked_clients
        self.began_s = time.monotonic()
        self.patience_s = PATIENCE_S
        self.is_slow = False  # it has taken more than SHORT_S

    def of_step(self, step: int) -> Sequence[Argv]:
        """The commands of one step."""
        begin = sum(self.steps[:step])
        return [argv for _, argv in self.run[begin : begin + self.steps[step]]]

    def fail(self, step: int, error: KVError) -> None:
        """Tell that nothing was done because of this step."""
        self.on_done(error if len(self.steps) == 1 else StepFailedError(step, error), 0)
