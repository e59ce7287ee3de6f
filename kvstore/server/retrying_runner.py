"""Runs requests on a thread that may block, retrying while there is no primary.

Rule 1: a write gets a definite error only if it was not proposed (promise G4).
Rule 2: while no primary is known, a request is held briefly instead of refused. So a failover is a
pause, not an error.

The operations are in ``store_operations.py``. Here the thread sleeps between their two halves, and
retries.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from contextlib import suppress
from itertools import islice
from queue import SimpleQueue
from typing import Final

from kvstore.commands import registry
from kvstore.errors import (
    KVError,
    NoPrimaryError,
    NotYetKnownError,
    StaleAdmissionError,
    TooLargeError,
    from_raft,
)
from kvstore.protocol.would_block import WouldBlockError
from kvstore.scripts.script_request import Outcome
from kvstore.server import admission, request_stats, store_operations
from kvstore.server.request import PopAck, Request, Transaction
from kvstore.server.store_operations import ReadRetryReason
from kvstore.service.client import Client
from kvstore.state.internal_entries import due_clock_entry
from kvstore.state.store import Result
from kvstore.version import USERS_LEVEL
from raft.core.errors import AskAgainError, NoLeaderError, NotLeaderError, RaftError
from raft.requests.pending import PendingRequest

PRIMARY_WAIT_S: Final = 1.5
STALE_ADMISSION_RETRY_S: Final = 0.02
PAUSE_POLL_S: Final = 5.0  # how often to check that a paused client is still connected
# The most arguments of a blocking command. The event loop handles each of its keys and must not
# stall: with a million keys, a primary was presumed dead.
BLOCKING_ARGS_MAX: Final = 10_000


class RequestRunner:
    """Runs one client's requests against the replicated store, waiting and retrying as needed."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._service = client.service
        self._node = client.service.node
        self._machine = client.service.machine
        self._held_until_s: float | None = None  # the deadline for a primary to appear
        # The error of a command in this pipeline that timed out. Later commands get it too.
        self._refusal: KVError | None = None
        self._is_mid_pipeline = False  # the next commands continue a pipeline that a batch began

    def reset_pipeline_timeout(self) -> None:
        """Reset the timeout for a new pipeline.

        A closing client's last commands count as one pipeline, however they arrive.
        """
        if self._is_mid_pipeline:
            self._is_mid_pipeline = False
        elif self._refusal is None or not self._client.is_draining:
            self._held_until_s = self._refusal = None

    def refuse_rest_of_pipeline(self, error: KVError) -> None:
        """Give the next commands the error that a batch gave to the first of their pipeline."""
        self._refusal, self._is_mid_pipeline = error, True

    def execute(self, request: Request, *, ack_before_apply: bool = False) -> None:
        """Execute a non-blocking request, and set its results or its error."""
        began_s = time.monotonic()
        while True:
            if request.kind == "read":
                error = self.execute_read(request)
            elif request.kind == "script":
                error = self._run_script(request)
            else:
                error = self._write(request, ack_before_apply=ack_before_apply)
            if not isinstance(error, StaleAdmissionError) or (error := self._admit_again(request)):
                break
        request.error = error or request.error
        if request.error is None:
            request_stats.record_completion(
                self._service, [request], began_s, self._client.last_write_index
            )

    # ---- Pauses, and permissions that change while a request is in flight ----

    def _admit_again(self, request: Request) -> KVError | None:
        """Repeat the checks that have turned out to be stale. Returns the error, if any."""
        client = self._client
        if error := self.wait_out_pause(writes=request.kind != "read"):
            return error
        error = admission.recheck_permissions(client, request.commands_with_specs())
        if request.acl_revision == client.acl_revision:
            time.sleep(
                STALE_ADMISSION_RETRY_S
            )  # this node, or its clock, may be behind the primary
        request.acl_revision = client.acl_revision
        return error

    def wait_out_pause(self, *, writes: bool) -> KVError | None:
        """Wait while a pause holds this kind of request. Returns an error if the connection ends first."""
        client, pause = self._client, self._service.pause
        if not pause.wait_if_paused(writes=writes, wait_s=0.0):
            return None
        client.blocked_by = "PAUSE"
        client.update_blocked_index()
        is_ending = False
        while not is_ending and pause.wait_if_paused(
            writes=writes, wait_s=PAUSE_POLL_S, gives_up=lambda: client.is_draining
        ):
            is_ending = pause.is_active and (client.is_draining or client.socket.is_read_closed())
        client.blocked_by = ""
        client.update_blocked_index()
        if is_ending and client.is_draining:
            return NoPrimaryError("clients are paused, and this node is closing its connections")
        # An operator may have killed the connection meanwhile to cancel this command.
        # And a Redis client that has closed it may have sent the command again.
        has_given_up = client.language == "resp" and client.socket.has_peer_closed()
        if is_ending or has_given_up or not client.socket.sleep_while_connected(0):
            client.close_after_reply = True
            return NoPrimaryError("the connection has ended during a pause")
        return None

    # ---- Retries ----

    def run_with_retry(
        self, attempt: Callable[[], object], *, needs_primary: bool = True
    ) -> KVError | None:
        """Call ``attempt``, retrying for up to PRIMARY_WAIT_S on leadership errors. Returns its error.

        The timeout covers a whole pipeline, so a thousand requests wait only once. After one is
        refused, so are the rest, even if a primary has appeared: a client's commands execute in
        order.

        Commands that may not need a primary are still attempted: skipping a SELECT would send later
        writes to the wrong database.
        """
        while True:
            has_waited = (self._held_until_s or math.inf) < time.monotonic()
            if has_waited and needs_primary and not self._node.has_leader:
                self._refusal = NoPrimaryError()  # the attempt itself might wait as long again
            if needs_primary and self._refusal is not None:
                return self._refusal
            try:
                attempt()
            except (NoLeaderError, NotLeaderError) as error:
                if self._is_final_error(error):
                    refusal = from_raft(error)
                    self._refusal = refusal if self._client.is_draining else None
                    return refusal
                if not self._wait_for_primary(error):
                    self._refusal = from_raft(error)
                    return self._refusal
            except RaftError as error:
                return from_raft(error)
            except KVError as error:
                return error
            else:
                return None

    def _wait_for_primary(self, error: RaftError) -> bool:
        """Wait until another attempt makes sense. Returns False if the pipeline's time is up."""
        if self._client.is_on_loop:
            raise WouldBlockError
        if isinstance(error, AskAgainError):
            return True  # the attempt waited, and there is a primary now
        if self._node.stall_reason:
            return False  # other nodes serve
        if self._held_until_s is None:
            self._held_until_s = time.monotonic() + PRIMARY_WAIT_S
        left_s = self._held_until_s - time.monotonic()
        if left_s <= 0 or self._node.wait_for_leader(left_s) is None:
            return False
        time.sleep(min(0.01, left_s))
        return True

    def _is_final_error(self, error: RaftError) -> bool:
        """Whether retrying on this node is useless for this client."""
        client = self._client
        if client.is_served_by_any_node:
            # The client may have retried on another node by now.
            return client.socket.has_peer_closed() or self._node.driver.stopping
        return isinstance(error, NotLeaderError) and not client.may_be_served_by_any_node

    def cluster_level_error(self, needed: int) -> KVError | None:
        """Return an error if the cluster level is below ``needed``, even after catching up."""
        if self._machine.store.cluster_level.level >= needed:
            return None
        if self._client.is_on_loop:
            raise WouldBlockError
        # A node that has just started may not have applied the level yet.
        if error := self.run_with_retry(self._service.proposer.catch_up):
            return error
        level = self._machine.store.cluster_level.level
        return None if level >= needed else NotYetKnownError.at(level, needed)

    # ---- Writes ----

    def _write(self, request: Request, *, ack_before_apply: bool) -> KVError | None:
        if isinstance(request, Transaction) and (error := self.cluster_level_error(USERS_LEVEL)):
            return error
        done: list[PendingRequest] = []

        def propose() -> None:
            # Built again for each attempt: the timestamp may be known only once there is a primary.
            gate = self._service.scripts.gate
            if gate.is_closed:
                gate.wait_until_open()
            if not self._client.is_served_by_any_node:
                self._node.check_leading()
            if clock := self.clock_entry_for(request):
                with suppress(RaftError):  # the write itself will meet the same error
                    self._node.propose_later(clock, lambda _: None)
            done.append(
                self._service.proposer.propose(
                    request.log_commands(),
                    ack_before_apply=ack_before_apply,
                    # An element that was popped before a pause must reach its client.
                    acl_revision=None if type(request) is PopAck else request.acl_revision,
                )
            )

        if error := self.run_with_retry(propose):
            return error
        if not store_operations.assign_write_results([request], done[-1]):
            return StaleAdmissionError()
        self._client.record_proposal(done[-1])
        if self._client.cache is not None:
            last = done[-1].last_index
            own = range(last - len(done[-1].commands) + 1, last + 1)
            self._service.feeds.tracking.skip_own_writes(self._client.cache, own)
        return None

    def clock_entry_for(self, request: Request) -> list[bytes]:
        """Return the clock-offset entry that must precede the request, if any.

        Only a write with an absolute (Unix time) expiry needs one.
        """
        if not any(map(registry.has_absolute_expiry, request.argvs)):
            return []
        return due_clock_entry(self._node, self._machine.store)

    # ---- Reads ----

    @property
    def allows_stale_reads(self) -> bool:
        """Whether a secondary answers this client from local state, without a read barrier."""
        return self._client.is_readonly and self._service.settings.replica_reads == "stale"

    def execute_read(self, request: Request) -> KVError | None:
        """Execute at least the first command of a read request. Returns the error, if any."""
        if any("sorted" in spec.flags for spec, _ in islice(request.commands_with_specs(), 1)):
            self._machine.sort_keys(request.database)
        is_stale = self.allows_stale_reads and not self._node.is_leader
        if is_stale and (reason := self._node.halt_reason):
            return NoPrimaryError(reason)
        if not is_stale:
            self._service.blocked_clients.wait_for_pops(request.commands_with_databases())
        has_expired = False
        while True:
            barrier = None if is_stale else self._read_barrier(needs_timestamp=has_expired)
            if isinstance(barrier, KVError):
                if not has_expired:
                    return barrier
                request.set_results([(barrier, 0)])
                return None
            # With time 0, only keys that the log has expired count as gone, which is permanent.
            known_ms = barrier.cluster_ms if barrier else 0
            now_ms = 0 if has_expired else known_ms or self._service.node.cluster_clock.now_ms()
            retry_reason = store_operations.execute_reads(
                self._service, [request], now_ms=now_ms, barrier=barrier
            )
            if retry_reason is None:
                return None
            has_expired |= retry_reason is ReadRetryReason.KEY_EXPIRED
            if retry_reason is ReadRetryReason.STALE_ADMISSION:
                return StaleAdmissionError()

    def _read_barrier(self, *, needs_timestamp: bool) -> PendingRequest | KVError:
        """Wait until the store may be read; see ``RaftNode.read_later``."""
        done: list[PendingRequest] = []

        def wait() -> None:
            # A node that has just started may learn meanwhile that it can serve this client.
            forward_to_leader = self._client.is_readonly or self._client.is_served_by_any_node
            done.append(
                self._node.read_barrier(
                    forward_to_leader=forward_to_leader, needs_timestamp=needs_timestamp
                )
            )

        return self.run_with_retry(wait) or done[0]

    # ---- Scripts ----

    def _run_script(self, request: Request) -> KVError | None:
        def run() -> None:
            done: SimpleQueue[tuple[Outcome, int]] = SimpleQueue()
            store_operations.submit_scripts(self._service, [request], lambda _, *end: done.put(end))
            if error := store_operations.assign_script_replies(request, *done.get()):
                raise error

        return self.run_with_retry(run)

    # ---- Blocking commands ----

    def execute_blocking(self, request: Request, on_read: Callable[[], None]) -> None:
        """Run a blocking command until it is served, times out, or the client disconnects."""
        client = self._client
        (argv,) = request.argvs
        if len(argv) > BLOCKING_ARGS_MAX:
            text = f"a blocking command can have {BLOCKING_ARGS_MAX} arguments at most"
            request.error = TooLargeError(text)
            return
        forward_to_leader = client.is_readonly and "read" in registry.lookup(argv).flags
        if not forward_to_leader and (error := self.run_with_retry(self._check_can_serve_client)):
            request.error = error
            return
        began_s = time.monotonic()
        done: SimpleQueue[tuple[Result | None, int]] = SimpleQueue()
        blocked = store_operations.start_blocking(request, on_read, lambda *end: done.put(end))
        client.socket.watch_disconnect(lambda: self._service.blocked_clients.unblock(blocked))
        result = done.get()
        client.socket.unwatch_disconnect()
        if store_operations.finish_blocking(request, *result):
            request_stats.record_completion(
                self._service, [request], began_s, client.last_write_index
            )
        else:
            client.close_after_reply = True

    def _check_can_serve_client(self) -> None:
        """Raise a RaftError if this node can't serve the client."""
        if not self._client.is_served_by_any_node:
            self._node.check_leading()
