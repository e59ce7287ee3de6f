"""``RequestRunner``: what a client's thread does around a request, and may have to block for.

It waits for the request's turn and for the end of a CLIENT PAUSE. Then it submits the request to
the event loop (``batch.py``), which makes all attempts, and sleeps until that is done.

The store refuses a request if the ACL has changed, or CLIENT PAUSE has begun, since the request was
admitted. The runner then admits and submits it again, a limited number of times.
"""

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
)
from kvstore.node.client_state.client import Client
from kvstore.node.client_state.client_states import OPEN
from kvstore.node.execution import admission, request_stats
from kvstore.node.execution.engine import clock_entry_for, track_reads
from kvstore.node.execution.request import PopAck, Request
from kvstore.node.execution.request_cost import is_short, measure_size
from kvstore.node.execution.retries import RETRY_S, RetryPolicy
from kvstore.node.execution.timed_out_clients import refuse_if_abandoned
from kvstore.node.persistence.state_machine import STALE_ATTEMPTS_MAX
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.replies import Argv, without_traceback
from kvstore.store.commands import registry
from raft.core.errors import AskAgainError, RaftError
from raft.core.limits import STEP_ITEM_BYTES_MAX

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


class _Waiter:
    """The thread that has submitted a request. It runs the slow steps that the loop hands to it."""

    def __init__(self, client: Client) -> None:
        self._client, self._is_watching = client, False
        self.steps: SimpleQueue[Callable[[], None] | None] = SimpleQueue()

    def send_results(self, request: Request) -> None:
        if self._is_watching:
            self._client.socket.unwatch_disconnect()
        self.steps.put(None)

    def watch_disconnect(self) -> None:
        self._is_watching = True
        self._client.unblock_on_disconnect()

    def run_until_done(self) -> None:
        while (step := self.steps.get()) is not None:
            step()


class RequestRunner:
    """Runs one client's requests from a thread that may block."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._service = client.service
        self._node = client.service.node
        self._machine = client.service.machine
        self._policy = RetryPolicy(client)  # It lasts for one pipeline.
        # True if the event loop has executed the start of a pipeline, and this runner gets the
        # rest.
        self._is_mid_pipeline = False

    def reset_pipeline_timeout(self) -> None:
        """Start a new pipeline, with a new time limit for finding a primary.

        On a closing connection, a refusal stays. All remaining commands then fail, so that none
        executes ahead of the refused one.
        """
        if self._is_mid_pipeline:
            self._is_mid_pipeline = False
        elif self._policy.refusal is None or self._client.state is OPEN:
            self._policy.reset()

    def refuse_rest_of_pipeline(self, error: KVError) -> None:
        """Make the rest of the current pipeline fail with the error that an earlier command of it
        got.
        """
        self._policy.refusal, self._is_mid_pipeline = error, True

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
                self._service.batch.cancel_reservation(client)
                granted.get()
                refuse_if_abandoned(request)
        try:
            yield
        finally:
            queue.end_turn(client.flow)

    def execute(self, request: Request) -> None:
        """Have the event loop execute a request, and return once it has its results or its error."""
        client, began_s = self._client, self._service.clock.now_s()
        if request.kind != "wait":
            track_reads(request)
        stale_revisions: list[int] = []  # The ACL revision of each attempt that was refused.
        request.runs_alone |= self._must_run_alone(request)
        request.error = request.error or self._prepare(request)
        while request.error is None and self._submit(request):
            # Only an entry of its own names the client's user, and so ignores changes to others.
            request.runs_alone, request.needs_new_admission, request.has_expired_key = (
                True,
                False,
                False,
            )
            stale_revisions.append(request.acl_revision)
            request.error = (
                self._admit_again(request)
                or self._give_up(StaleAdmissionError(), stale_revisions)
                or self._prepare(request)
            )
        if request.error is None and client.is_recorded and request.kind != "subscribe":
            last_index = client.writes.last_index
            request_stats.record_completion(self._service, [request], began_s, last_index)

    def _submit(self, request: Request) -> bool:
        """Wait while the event loop executes a request. Return whether its admission was stale."""
        waiter = request.reply_target = _Waiter(self._client)
        request.run_on_thread, request.retry_policy = waiter.steps.put, self._policy
        self._service.batch.submit(request)
        waiter.run_until_done()
        return request.needs_new_admission

    def _must_run_alone(self, request: Request) -> bool:
        """Whether a request can't share an attempt with those of other clients."""
        client = self._client
        if request.kind not in ("write", "script"):
            return True
        return (
            measure_size(request) > STEP_ITEM_BYTES_MAX
            # NOLOOP recognizes the client's own writes by their log entries.
            or (client.cache is not None and client.cache.mode.no_loop)
            or type(request) is PopAck
            or not client.is_served_by_any_node  # The attempt must check this node's role.
            or bool(clock_entry_for(request))
        )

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
        is_exempt = request.is_local or request.kind == "subscribe"
        return None if is_exempt else self._policy.find_refusal()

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
        self._policy.refusal = error
        return error

    def wait_out_pause(self, *, writes: bool) -> KVError | None:
        """Wait while CLIENT PAUSE applies. Returns an error if the connection ends first."""
        client, pause = self._client, self._service.pause
        if not pause.wait_if_paused(writes=writes, wait_s=0.0):
            return None
        self._service.fair_queue.end_turn(client.flow)
        self._service.batch.cancel_reservation(client)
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

    # ---- Handlers that block ----

    def wait_for_earlier_requests(self, argv: Argv) -> None:
        """Wait until a local command can't overtake a request of another connection."""
        passed: SimpleQueue[None] = SimpleQueue()
        self._service.batch.call_in_order(argv, partial(passed.put, None))
        passed.get()

    def run_with_retry(
        self, attempt: Callable[[], object], *, needs_primary: bool = True
    ) -> KVError | None:
        """Call ``attempt``, and again for as long as ``RetryPolicy`` allows.

        Returns None on success, and otherwise the error.

        ``needs_primary=False`` exempts a command from the refusal of an earlier one in its
        pipeline. SELECT needs this: if it failed, later writes would go to the wrong database.
        """
        policy, clock = self._policy, self._service.clock
        while not (needs_primary and policy.find_refusal()):
            began_s = clock.now_s()
            try:
                attempt()
            except RaftError as error:
                if refusal := policy.judge(error, began_s):
                    return refusal
                self._client.require_thread()
                if not (isinstance(error, AskAgainError) or self._wait_for_primary()):
                    return policy.give_up(error)
            except KVError as error:
                return without_traceback(error)
            else:
                return None
        return policy.refusal

    def _wait_for_primary(self) -> bool:
        """Wait for a primary, within the pipeline's time limit. Return whether to retry."""
        left_s = self._policy.held_until_s - self._service.clock.now_s()
        if self._node.wait_for_leader(left_s) is None:
            # This node may be a new primary that is still waiting for the old primary's lease to
            # end. Some commands can run during that wait, so retry.
            has_leases = self._service.settings.read_mode == "lease"
            return has_leases and self._node.is_leader and not self._node.internal.is_stopping
        time.sleep(RETRY_S)
        return True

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
