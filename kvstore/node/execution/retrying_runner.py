"""The retry policy, and the runner that applies it on a thread that may block.

Rule 1: an error says "not done" only if the write was never proposed to Raft.

Rule 2: while no primary is known, a request is held briefly instead of refused. So a client sees a
short failover as a pause.

Rule 3: the event loop never waits to retry. It hands the request to its client's thread.

Rule 4: the store refuses a request if the ACL has changed, or CLIENT PAUSE has begun, since the
request was authorized. The request is then authorized again and retried, a limited number of times.
"""

import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from queue import SimpleQueue
from typing import Final

from kvstore.errors import (
    KVError,
    NoPrimaryError,
    NotYetKnownError,
    StaleAdmissionError,
    TooLargeError,
    from_raft,
)
from kvstore.node.client_state.client import Client
from kvstore.node.client_state.client_states import OPEN
from kvstore.node.execution import admission, request_stats
from kvstore.node.execution.engine import ThreadAttempt, track_reads
from kvstore.node.execution.reads import ReadAgainError
from kvstore.node.execution.request import Request
from kvstore.node.execution.request_cost import is_short
from kvstore.node.execution.timed_out_clients import refuse_if_abandoned
from kvstore.node.persistence.state_machine import STALE_ATTEMPTS_MAX
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.replies import without_traceback
from kvstore.store.commands import registry
from raft.core.errors import AskAgainError, NoLeaderError, NotLeaderError, RaftError

PRIMARY_WAIT_S: Final = 1.5
STALE_ADMISSION_RETRY_S: Final = 0.02
# The store refuses a request if the ACL has changed since the request was checked, and the request
# is then retried. After this many ACL changes it fails for good, because every retry can add the
# whole request to the log again.
USER_CHANGES_MAX: Final = 16
PAUSE_POLL_S: Final = 5.0  # How often to check that a paused client is still connected.
# The most arguments that a blocking command may have. The event loop processes all of its keys in
# one go. With a million keys, the loop would stall for so long that other nodes took this one for
# dead.
BLOCKING_ARGS_MAX: Final = 10_000


def final_error(request: Request, waited_s: float) -> KVError | None:
    """Return the error for a request whose attempt on the event loop has failed.

    Returns None if the client's thread should retry the request instead.
    """
    failure = request.failure
    error = from_raft(failure) if isinstance(failure, RaftError) else failure
    if error is None or isinstance(error, StaleAdmissionError | ReadAgainError):
        return None
    if request.kind == "read":
        return None if waited_s < PRIMARY_WAIT_S else error
    return error if request.kind == "script" and not error.definite else None


class RequestRunner:
    """Runs one client's requests against the replicated store, waiting and retrying as needed."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._service = client.service
        self._node = client.service.node
        self._machine = client.service.machine
        # The time at which the current pipeline stops waiting for a primary. None until it has to
        # wait.
        self._held_until_s: float | None = None
        # Once a command has timed out, this holds its error. The rest of the pipeline then fails
        # with the same error.
        self._refusal: KVError | None = None
        # True if the event loop has executed the start of a pipeline, and this runner gets the
        # rest.
        self._is_mid_pipeline = False

    def reset_pipeline_timeout(self) -> None:
        """Start a new pipeline: reset the time limit for finding a primary, and ``_refusal``.

        ``_refusal`` is the error of a command that gave up, which the rest of its pipeline gets
        too. On a closing connection, that error is not reset. All remaining commands then fail, so
        that none executes ahead of the refused one.
        """
        if self._is_mid_pipeline:
            self._is_mid_pipeline = False
        elif self._refusal is None or self._client.state is OPEN:
            self._held_until_s = self._refusal = None

    def refuse_rest_of_pipeline(self, error: KVError) -> None:
        """Make the rest of the current pipeline fail with the error that an earlier command of it
        got.
        """
        self._refusal, self._is_mid_pipeline = error, True

    @contextmanager
    def turn(self, request: Request) -> Iterator[None]:
        """Wait until it is this client's turn to use the processor, then run the ``with`` block.

        ``FairQueue`` lets only a few expensive requests run at a time. So the block must not wait
        for the client to send or read, or it would hold up other clients.
        """
        client, queue = self._client, self._service.fair_queue
        if not is_short(request) or request.has_long_read:
            granted: SimpleQueue[None] = SimpleQueue()
            start = partial(granted.put, None)
            if not queue.try_take(client.flow, request.cost_s, start, is_on_thread=True):
                granted.get()
                refuse_if_abandoned(request)
        try:
            yield
        finally:
            queue.end_turn(client.flow)

    def execute(self, request: Request) -> None:
        """Execute a request for the store, and set its results or its error."""
        began_s = self._service.clock.now_s()
        if request.kind != "wait":
            track_reads(request)
        is_async = self._service.settings.replication == "async"
        request.ack_before_apply = is_async and request.can_ack_before_apply()
        error, attempt = request.error or self._prepare(request), partial(self._attempt, request)
        stale_revisions: list[int] = []  # The ACL revision of each attempt that was refused.
        while error is None:
            error = self.run_with_retry(attempt, needs_primary=not request.is_local)
            if isinstance(error, StaleAdmissionError):
                request.has_expired_key = False
                stale_revisions.append(request.acl_revision)
                error = (
                    self._admit_again(request)
                    or self._give_up(error, stale_revisions)
                    or self._prepare(request)
                )
            elif isinstance(error, ReadAgainError):
                error = None
            else:
                break
        # ``has_expired_key`` means that the first command read a key that seemed expired, and had
        # to be retried to confirm the expiry through the log. If that retry has failed, only the
        # first command gets the error. The later commands can still run.
        if error is not None and request.has_expired_key:
            request.set_results([(error, 0)])
        elif error is not None:
            request.error = error
        if request.error is None:
            last_index = self._client.writes.last_index
            if request.client.is_recorded:
                request_stats.record_completion(self._service, [request], began_s, last_index)

    def _prepare(self, request: Request) -> KVError | None:
        """Make the last checks before a request runs, and decide whether it is a stale read.

        Returns the error, if any.
        """
        if request.kind == "wait":
            (argv,) = request.argvs
            request.is_local = self._client.is_readonly and "read" in registry.lookup(argv).flags
            if len(argv) > BLOCKING_ARGS_MAX:
                text = f"a blocking command can have {BLOCKING_ARGS_MAX} arguments at most"
                return TooLargeError(text)
        if request.kind == "read":
            request.is_local = self._client.allows_stale_reads and not self._node.is_leader
            if request.is_local and (reason := self._node.halt_reason):
                return NoPrimaryError(reason)
        return None

    def _attempt(self, request: Request) -> None:
        """Make one attempt at the request, and raise its failure if it has one.

        The failure's traceback will refer to this call's frame. So the failure must not stay
        reachable from a local variable, or the two would form a reference cycle.
        """
        self._run_steps(request)
        if request.failure is not None:
            try:
                raise request.failure
            finally:
                request.failure = None

    def _run_steps(self, request: Request) -> None:
        """Make one attempt at the request, and block until it ends. Its callbacks run on this
        thread.
        """
        client, blocked_clients = self._client, self._service.blocked_clients
        steps: SimpleQueue[Callable[[], None]] = SimpleQueue()
        done: list[object] = []

        def run(step: Callable[..., None], *args: object) -> None:
            steps.put(partial(step, *args))

        kind = request.kind
        attempt = ThreadAttempt([request], lambda *outcome: done.append(outcome), run)
        if kind == "wait" and not (client.is_served_by_any_node or request.is_local):
            self._node.check_leading()
        if kind == "read" and not request.is_local:
            start = partial(run, attempt.start)
            blocked_clients.call_after_pops(request.commands_with_databases(), start)
        else:
            attempt.start()
        if kind == "wait" and (blocked := client.blocked):
            client.socket.watch_disconnect(partial(blocked_clients.unblock, blocked))
        while not done:
            step = steps.get()
            if kind == "wait":
                client.socket.unwatch_disconnect()
            step()

    # ---- Pauses, and permissions that change while a request is in flight ----

    def catch_up_before(self, spec: CommandSpec | None) -> KVError | None:
        """Before a command, wait for the administrative changes that this node has yet to apply.

        If the wait fails, a command on data or channels gets the returned error. Other commands
        wait only briefly and then run anyway, so that an operator can inspect a node that is stuck.
        """
        if spec is None or spec.flags & {"unpaused", "no_effect"}:
            return None
        if spec.flags & admission.DATA_FLAGS or spec.name == "EXEC":
            return self.run_with_retry(
                partial(self._service.proposer.catch_up, forward_to_leader=True)
            )
        self._service.proposer.try_catch_up()
        return None

    def _admit_again(self, request: Request) -> KVError | None:
        """Recheck a request that the store has refused because of CLIENT PAUSE or an ACL change.

        Waits for any pause to end, and checks the permissions again. Returns an error if the
        request may not be retried.
        """
        client = self._client
        if error := self.wait_out_pause(writes=request.kind != "read"):
            return error
        error = admission.recheck_permissions(client, request.commands_with_specs())
        if request.acl_revision == client.acl_revision:
            # This node has not seen the change that caused the refusal, so an immediate retry would
            # probably fail too. Give the node's log and clock time to catch up.
            time.sleep(STALE_ADMISSION_RETRY_S)
        request.acl_revision = client.acl_revision
        return error

    def _give_up(self, error: KVError, stale_revisions: Sequence[int]) -> KVError | None:
        """Return ``error`` if the request has used up its attempts, or None if it may try again.

        After giving up, the rest of the pipeline gets the same error.
        """
        if len(stale_revisions) < STALE_ATTEMPTS_MAX and len({*stale_revisions}) < USER_CHANGES_MAX:
            return None
        self._refusal = error
        return error

    def wait_out_pause(self, *, writes: bool) -> KVError | None:
        """Wait while CLIENT PAUSE applies. Returns an error if the connection ends first."""
        client, pause = self._client, self._service.pause
        if not pause.wait_if_paused(writes=writes, wait_s=0.0):
            return None
        self._service.fair_queue.end_turn(client.flow)
        client.transition("pause")
        client.update_blocked_index()
        is_ending = False
        while not is_ending and pause.wait_if_paused(
            writes=writes, wait_s=PAUSE_POLL_S, gives_up=lambda: client.state is not OPEN
        ):
            is_ending = pause.is_active and (
                client.state is not OPEN or client.socket.is_read_closed()
            )
        client.transition("finish")
        client.update_blocked_index()
        if is_ending and client.state is not OPEN:
            return NoPrimaryError("clients are paused, and this node is closing its connections")
        # Don't run the command if the connection ended during CLIENT PAUSE. An operator may have
        # killed the connection to cancel the command. Or the client may have given up and resent
        # the command on a new connection, so it would run twice.
        has_given_up = client.wire_protocol == "resp" and client.socket.has_peer_closed()
        if is_ending or has_given_up or not client.socket.sleep_while_connected(0):
            client.close_after_reply()
            return NoPrimaryError("the connection has ended during a pause")
        return None

    # ---- Retries ----

    def run_with_retry(
        self, attempt: Callable[[], object], *, needs_primary: bool = True
    ) -> KVError | None:
        """Call ``attempt``, and retry for up to PRIMARY_WAIT_S while there is no primary.

        Returns None on success, and otherwise the error.

        The timeout covers a whole pipeline, so a thousand requests wait only once. Once a request
        has timed out, the rest of the pipeline fails too, even if a primary has appeared. That
        keeps a client's commands in order.

        ``needs_primary=False`` exempts a command from that failure. SELECT needs this: if it
        failed, later writes would go to the wrong database.
        """
        while True:
            has_waited = (self._held_until_s or math.inf) < self._service.clock.now_s()
            if has_waited and needs_primary and not self._node.has_leader:
                # This pipeline has already waited its full time for a primary. Don't call
                # ``attempt``, which could wait that long again.
                self._refusal = NoPrimaryError()
            if needs_primary and self._refusal is not None:
                return self._refusal
            try:
                attempt()
            except (NoLeaderError, NotLeaderError) as error:
                if self._is_final_error(error):
                    refusal = from_raft(error)
                    self._refusal = refusal if self._client.state is not OPEN else None
                    return refusal
                if not self._wait_for_primary(error):
                    self._refusal = from_raft(error)
                    return self._refusal
            except RaftError as error:
                return from_raft(error)
            except KVError as error:
                return without_traceback(error)
            else:
                return None

    def _wait_for_primary(self, error: RaftError) -> bool:
        """Wait for a primary, up to PRIMARY_WAIT_S per pipeline. Return whether to retry."""
        self._client.require_thread()
        if isinstance(error, AskAgainError):
            # AskAgainError means that nothing was executed, and that a retry needs no wait. Usually
            # Raft has held the request until a primary appeared.
            return True
        if self._node.stall_reason:
            # There is a primary, but this node can't keep up with it. The client should use another
            # node.
            return False
        if self._held_until_s is None:
            self._held_until_s = self._service.clock.now_s() + PRIMARY_WAIT_S
        left_s = self._held_until_s - self._service.clock.now_s()
        if left_s <= 0:
            return False
        if self._node.wait_for_leader(left_s) is None:
            # This node may be a new primary that is still waiting for the old primary's lease to
            # end. Some commands can run during that wait, so retry.
            has_leases = self._service.settings.read_mode == "lease"
            return has_leases and self._node.is_leader and not self._node.internal.is_stopping
        time.sleep(min(0.01, left_s))
        return True

    def _is_final_error(self, error: RaftError) -> bool:
        """Whether retrying on this node is useless for this client."""
        client = self._client
        if client.is_served_by_any_node:
            # Give up if the client has disconnected, because it may have resent the command to
            # another node by now.
            return client.socket.has_peer_closed() or self._node.internal.is_stopping
        return isinstance(error, NotLeaderError)

    def cluster_level_error(self, needed: int) -> KVError | None:
        """Return an error unless all members support the feature level ``needed``.

        Before it refuses, this node catches up with the log, which may record an upgrade.
        """
        if self._machine.store.cluster_level.level >= needed:
            return None
        self._client.require_thread()
        # The level may be below ``needed`` only because this node lags. An upgrade raises the level
        # through a log entry, which a node that has just started may not have applied yet.
        if error := self.run_with_retry(self._service.proposer.catch_up):
            return error
        level = self._machine.store.cluster_level.level
        return None if level >= needed else NotYetKnownError.at(level, needed)
