"""``SubscriberProposals``: proposes this node's changes to the table of subscriptions.

Rule 1: a client's change is first proposed along with the batch of writes in which it has waited
(``propose_unsent``). Any other command waits until no proposal is in flight. So thousands of clients
that subscribe or leave at once need few log entries.

Rule 2: a command is repeated until it is committed or withdrawn. That is safe, because the table
ignores duplicates (``kvstore/store/state/subscriptions.py``).

Rule 3: a subscriber has at most one change in the queue, which bounds the queue's size. A change
is one command, or two if it both adds and removes subscriptions.

On the primary, this module also drops the subscribers of processes that are gone. Any thread.
"""

import math
import threading
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import islice, starmap
from typing import Final

from kvstore.node.feeds.pubsub import weigh_compilation
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.protocol.subscriber_command import Action, SubscriberCommand
from kvstore.protocol.timeouts import FAILOVER_TIMEOUT_S
from kvstore.store.state.entry_payload import NO_ENVELOPE, Write
from raft.core.errors import AskAgainError, NoSpaceError, RaftError
from raft.core.limits import SHARED_ENTRY_BYTES_MAX
from raft.node import RaftNode
from raft.requests.pending import PendingRequest

PROPOSED_CHANGES_MAX: Final = 1000
# After its connection has ended, a resumable subscriber stays in the table for this long, so that
# it can continue at another node. PUBLISH counts it meanwhile. A failover prolongs this.
LINGER_S: Final = 5.0

Propose = Callable[[Sequence[Write], Callable[[PendingRequest], None]], None]


class SubscriberProposals:
    """A queue of SUBSCRIBER commands, which are proposed in batches."""

    def __init__(
        self,
        node: RaftNode,
        machine: StoreMachine,
        propose: Propose,
        defer_if_closed: Callable[[Callable[[], None]], bool],
    ) -> None:
        """``defer_if_closed(call)`` queues ``call`` and returns True while scripts block writes."""
        self._node, self._machine = node, machine
        self._propose, self._defer_if_closed = propose, defer_if_closed
        self.owner = f"{node.identity.member_id} {node.boot_id}".encode()
        self.last_error: RaftError | None = None  # the outcome of the last proposal
        # Called with the commands that a full disk has refused. They stay in the queue.
        self.on_full_disk: Callable[[Sequence[SubscriberCommand]], None] = lambda _: None
        # Guards the five fields below. Nothing else is locked while it is held.
        self._lock = threading.Lock()
        # The commands that are not known to be committed, by subscriber id and attempt.
        self._queue: dict[tuple[bytes, int], Sequence[SubscriberCommand]] = {}
        # Those of them that are not in flight.
        self._unsent: dict[tuple[bytes, int], Sequence[SubscriberCommand]] = {}
        self._is_scheduled = False
        self._in_flight_count = 0  # The number of proposals.
        self._lingering: deque[tuple[float, bytes, int]] = deque()  # (since, id, attempt)
        # Only ``cron`` uses the next three fields.
        self._term = node.term
        self._failover_s = -math.inf  # when this node last lacked a primary, or saw a new term
        self._gone_since_s: dict[bytes, float] = {}  # by owner, as the primary knows it

    @property
    def is_empty(self) -> bool:
        return not self._queue

    def submit(self, *commands: SubscriberCommand) -> None:
        """Queue one subscriber's commands, in place of any earlier ones of the same attempt."""
        with self._lock:
            key = commands[0].id, commands[0].attempt
            self._queue[key] = self._unsent[key] = commands
        self._schedule()

    def drop(self, id_: bytes, attempt: int, *, lingers: bool = False) -> None:
        """Withdraw a subscriber's command, and remove the subscriber from the table.

        If a command in flight adds the subscriber later, this must be called again.
        """
        with self._lock:
            self._queue.pop((id_, attempt), None)
            self._unsent.pop((id_, attempt), None)
            row = self._machine.store.subscriptions.rows.get(id_)
            if row is None or row.attempt != attempt:
                return
            if lingers:
                self._lingering.append((self._node.clock.now_s(), id_, attempt))
                return
        self.submit(SubscriberCommand(Action.DROP, id_, attempt))

    def _schedule(self) -> None:
        with self._lock:
            if self._is_scheduled or self._in_flight_count or not self._unsent:
                return
            self._is_scheduled = True
        self._node.call_soon(self._propose_scheduled)

    def _propose_scheduled(self) -> None:
        if self._is_scheduled:
            self.propose_unsent()

    def propose_unsent(self) -> None:
        """Propose the first commands that are not in flight, ahead of any later write."""
        self._is_scheduled = False
        if not self._unsent or self._defer_if_closed(self.propose_unsent):
            return
        with self._lock:
            # Proposing may take the store lock, which is held for long while a snapshot loads.
            if not self._unsent or self._machine.is_loading:
                return
            commands = _take_batch(self._unsent.values())
            for command in commands:
                self._unsent.pop((command.id, command.attempt), None)
            self._in_flight_count += 1
        writes: list[Write] = [(NO_ENVELOPE, each.encode()) for each in commands]
        try:
            self._propose(writes, lambda pending: self._on_outcome(commands, pending.error))
        except RaftError as error:
            self._on_outcome(commands, error)

    def _on_outcome(self, commands: Sequence[SubscriberCommand], error: RaftError | None) -> None:
        with self._lock:
            self._in_flight_count, self.last_error = self._in_flight_count - 1, error
            for command in commands:
                queued = self._queue.get(key := (command.id, command.attempt))
                if not (queued and queued[-1] is command):
                    continue
                if error is None:
                    del self._queue[key]
                else:
                    self._unsent[key] = queued
        if isinstance(error, NoSpaceError):
            self.on_full_disk(commands)
        # After most errors, the next ``cron`` tries again.
        if error is None or isinstance(error, AskAgainError):
            self._schedule()

    # ---- Thread server-cron ----

    @property
    def needs_cron(self) -> bool:
        return bool(self._queue or self._lingering)

    def cron(self) -> None:
        """Drop the subscribers whose time is up, and repeat a proposal that has failed."""
        now_s = self._node.clock.now_s()
        if not self._node.has_leader or self._term != self._node.term:
            self._term, self._failover_s = self._node.term, now_s
        # No subscriber can resume until the new primary serves, which may wait for a lease to end.
        is_settled = self._failover_s + FAILOVER_TIMEOUT_S <= now_s
        while is_settled and self._lingering and self._lingering[0][0] + LINGER_S <= now_s:
            _, id_, attempt = self._lingering.popleft()
            self.drop(id_, attempt)
        self._drop_subscribers_of_gone_owners(now_s)
        self._schedule()

    def _drop_subscribers_of_gone_owners(self, now_s: float) -> None:
        """On the primary, drop the subscribers that have had their time to find another node.

        An owner that is only cut off closes their connections when it applies that.
        """
        table = self._machine.store.subscriptions
        before, self._gone_since_s = self._gone_since_s, {}
        for owner, ids in table.ids_by_owner.copy().items() if self._node.is_leader else ():
            is_running = self._node.peers.is_process_running(*owner.decode().split(" "))
            if is_running:
                continue
            since_s = self._gone_since_s[owner] = before.get(owner, now_s)
            is_overdue = now_s - since_s >= FAILOVER_TIMEOUT_S
            has_exited = is_running is False
            for id_ in ids.copy() if (is_overdue or has_exited) and self.is_empty else ():
                row = table.rows.get(id_)
                if row and row.owner == owner and (is_overdue or not row.is_resumable):
                    self.drop(id_, row.attempt)


def _take_batch(queued: Iterable[Sequence[SubscriberCommand]]) -> list[SubscriberCommand]:
    """Return the first changes, up to the one whose names fill a log entry or a step of work."""
    batch: list[SubscriberCommand] = []
    size_bytes = 0
    for commands in islice(queued, PROPOSED_CHANGES_MAX):
        batch += commands
        size_bytes += sum(sum(starmap(weigh_compilation, c.subscriptions)) for c in commands)
        if size_bytes >= SHARED_ENTRY_BYTES_MAX:
            break
    return batch
