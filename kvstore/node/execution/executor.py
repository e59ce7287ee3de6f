"""Executes a client's commands.

The client's own thread can take any command, and the event loop answers the quick local ones.

Reads, writes and scripts are grouped into requests (``pipeline.py``), which ``runner.py`` submits to
the event loop. Any other command, such as PING, has a handler function in
``kvstore/node/server_commands/handler_table.py``.
"""

import socket
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain, groupby, islice, repeat, takewhile
from typing import Final, cast

from kvstore.errors import (
    BadRequestError,
    ForbiddenError,
    KVError,
    NoPrimaryError,
    NotYetKnownError,
    TooLargeError,
)
from kvstore.node.access.users import default_user
from kvstore.node.client_state.batch_session import ResumeRequest
from kvstore.node.client_state.client import Client
from kvstore.node.execution import admission, engine, request_stats
from kvstore.node.execution.multi import TRANSACTION_COMMANDS, TransactionHandler
from kvstore.node.execution.pipeline import next_request
from kvstore.node.execution.reply_encoding import encode, encode_all
from kvstore.node.execution.request import NOT_DONE, Request
from kvstore.node.execution.resume import Replay
from kvstore.node.execution.runner import RequestRunner
from kvstore.node.execution.subscriptions import (
    SubscriptionChange,
    prepare_for_pushes,
    take_subscription_commands,
)
from kvstore.node.feeds.psync.replica_server import RedisReplica
from kvstore.node.peers.cluster_secret import REPAIR_CALLER_ID
from kvstore.node.server_commands import (
    acl_commands,
    admin_commands,
    discovery_commands,
    pubsub_commands,
)
from kvstore.node.server_commands.handler_table import FUNCTIONS
from kvstore.node.service.barriers import BarrierNeededError
from kvstore.node.service.proposals import BEFORE_CHANGE
from kvstore.node.service.service import Service
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.parser import ParsedRequest
from kvstore.protocol.replies import OK, Argv, Encoded, Reply, join_encoded
from kvstore.protocol.resp import encode_short_replies
from kvstore.protocol.would_block import WouldBlockError
from kvstore.store.commands import registry
from kvstore.store.commands.registry import redact_secrets
from kvstore.store.state.store import Result
from kvstore.text.manual_links import cluster_command
from kvstore.version import LOGGED_MESSAGES_LEVEL
from raft.core.errors import NoLeaderError
from raft.transport.listener import ADMIN_CALLER

_MULTI: Final = registry.COMMANDS["MULTI"]
# These commands never appear in the slow log. EXEC is left out because its commands are logged one
# by one. The others are sent so often by monitoring that they would push out the useful entries.
_UNLOGGED: Final = frozenset(("EXEC", "TOP", "MEMORY|SCAN", "ONCE|PROBE"))
# Up to this many ACL commands in a row share one wait for the other nodes.
ACL_GROUP_MAX: Final = 100


class Executor:
    """Executes the commands of one client."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._service = client.service
        self._node = client.service.node
        self.runner = RequestRunner(client)
        self._transactions = TransactionHandler(client, self.runner)
        # Whether a command has made an administrative change that the other nodes may still lack.
        self._must_announce = False
        self._is_in_acl_group = False  # See ``_execute_acl_group``.

    def execute(self, items: Sequence[ParsedRequest]) -> Iterator[Encoded]:
        """Execute the commands in ``items`` lazily, and yield their encoded replies.

        A command executes only when the previous reply has been consumed. A yielded b"" means
        "flush": the caller must send all replies so far before it continues.
        """
        self.runner.reset_pipeline_timeout()
        self._client.shared_barrier = None
        return self._execute_all(items)

    def execute_on_loop(self, items: Sequence[ParsedRequest]) -> list[bytes]:
        """Execute commands until one would block, and return the encoded replies so far.

        Raises BarrierNeededError if the first command must wait for a read barrier. The client must
        have no output buffer.
        """
        client = self._client
        replies: list[bytes] = []
        self.runner.reset_pipeline_timeout()
        client.transition("run_on_loop")
        try:
            for item in items:
                if admission.is_paused(client, item):
                    break
                spec = self._admit(item)
                # Stop before a MULTI, so that the next call begins with it. That call may be able
                # to run the whole transaction at once, which is cheaper than queuing each command.
                if replies and (client.is_closing or spec is _MULTI):
                    break
                replies.append(join_encoded(self._execute_admitted([item], 0, spec)[1]))
        except WouldBlockError as error:
            if not replies and isinstance(error, BarrierNeededError):
                raise
        finally:
            client.transition("finish")
        return replies

    def exec_request(self, argv: Argv) -> Request | None:
        """Return the queued transaction as one request, or None if the event loop can't run it."""
        # Clear any "no primary" error that an earlier command has saved. Otherwise a command in
        # this transaction could fail with that error, without being tried.
        self.runner.reset_pipeline_timeout()
        return self._transactions.exec_request(argv, self)

    def _execute_all(self, items: Sequence[ParsedRequest]) -> Iterator[Encoded]:
        position = 0
        while position < len(items) and not self._client.is_closing:
            if self._client.output_buffer is not None:
                # Flush the replies so far, so that no push message overtakes them.
                yield b""
            if self._client.disconnected_while_waiting and not _has_flag(
                items[position], "no_effect"
            ):
                yield from self._reject([items[position]], NoPrimaryError())
                position += 1
                continue
            is_behind = self._service.admin_changes.is_behind
            refusal = (
                self.runner.catch_up_before(_find_spec(items[position])) if is_behind else None
            )
            if self._service.pause.is_active and admission.is_paused(self._client, items[position]):
                yield b""
                writes = admission.paused_kind(self._client, items[position]) == "write"
                error = self.runner.wait_out_pause(writes=writes)
                if error is not None and not self._client.is_closing:
                    yield from self._reject_paused(items[position], error)
                    position += 1
                continue
            # After CLIENT REPLY OFF or SKIP, execute one command at a time. This command's reply is
            # dropped, but the next command's reply may have to be sent, so they must not be encoded
            # together.
            if self._client.replies_to_skip:
                count, replies = self._execute_next([items[position]], 0, refusal)
                position += count
            else:
                position, replies = self._execute_next(items, position, refusal)
            if self._client.replies_to_skip:
                self._client.replies_to_skip -= 1
                # ``replies`` is a generator that runs the command, so consume it although the reply
                # is dropped. A b"" is no reply but a signal to flush the socket, so pass that on.
                yield from (reply for reply in replies if reply == b"")
            else:
                yield from replies
            if self._client.cache is not None or self._client.delivery is not None:
                yield from self._finish(items[position - 1])

    def _reject_paused(self, item: ParsedRequest, error: KVError) -> list[bytes]:
        """Reject a command that CLIENT PAUSE was holding when this node began to close its
        connections.
        """
        self.runner.refuse_rest_of_pipeline(error)
        return self._reject([item], self._transactions.on_rejected(item, error))

    def _execute_next(
        self, items: Sequence[ParsedRequest], start: int, refusal: KVError | None
    ) -> tuple[int, Iterable[Encoded]]:
        """Execute the next request, which begins at ``start``. Returns its end index and its
        replies.

        If ``refusal`` is set, the first command is rejected with that error instead.
        """
        self._client.refresh_user()
        return self._execute_admitted(items, start, refusal or self._admit(items[start]))

    def _execute_admitted(
        self, items: Sequence[ParsedRequest], start: int, spec: CommandSpec | KVError
    ) -> tuple[int, Iterable[Encoded]]:
        """Execute ``items[start]``, along with any following commands that can be grouped with it.

        ``spec`` is what ``_admit`` returned for ``items[start]``. Returns the index of the next
        command to execute, and the replies.
        """
        client, first = self._client, items[start]
        if client.queue is not None and not _has_flag(first, "immediate"):
            reply = self._transactions.enqueue(client.queue, first, spec)
            if isinstance(reply, KVError):
                return start + 1, self._reject([first], reply)
            return start + 1, [encode(client, [], reply)]
        if isinstance(spec, KVError):
            if type(first) is ResumeRequest:
                # ONCE RESUME announces a retry, and stops earlier attempts at the same commands
                # from executing. This one was refused, so the retried commands could take effect
                # twice. Close the connection instead of running them.
                client.close_after_reply()
            return start + 1, self._reject([first], self._transactions.on_rejected(first, spec))
        assert not isinstance(first, KVError)
        if client.output_buffer is not None and (
            refusal := pubsub_commands.subscribed_mode_error(client, spec, first)
        ):
            return start + 1, self._reject([first], refusal)
        resubscribes = spec.name == "ONCE" and first[1].upper() == b"RESUBSCRIBE"
        if client.is_on_loop:
            if not spec.runs_on_loop(first):
                raise WouldBlockError
            return start + 1, self._execute_local(spec, first)
        request, end = next_request(client, items, start, spec)
        if request is not None:
            request.has_successor = end < len(items)
            return self._execute_request(request, start)
        if resubscribes or "subscribes" in spec.flags:
            group = take_subscription_commands(client, items, start) or [first]
            return start + len(group), self._subscribe(group)
        return self._execute_on_thread(items, start, spec)

    def _execute_on_thread(
        self, items: Sequence[ParsedRequest], start: int, spec: CommandSpec
    ) -> tuple[int, Iterable[Encoded]]:
        """Finish ``_execute_admitted`` for a command that neither uses the store nor subscribes."""
        client, first, end = self._client, items[start], start + 1
        assert not isinstance(first, KVError)
        if spec.name in _FINAL_COMMANDS:
            return end, _FINAL_COMMANDS[spec.name](self, first)
        if type(first) is ResumeRequest:
            return self._resume(first, items, start)
        if spec.name == "ACL" and client.output_buffer is None and not self._is_in_acl_group:
            group = [*takewhile(_is_acl_command, items[start : start + ACL_GROUP_MAX])]
            return start + len(group), self._execute_acl_group(group)
        if "sees_subscriptions" in spec.flags:
            self.runner.wait_for_earlier_requests(first)
        return end, self._execute_local(spec, first)

    def _admit(self, item: ParsedRequest) -> CommandSpec | KVError:
        """Return the command's spec if it may run now, or the error to reject it with.

        A command is refused while any member's version is too old for it. But this node may just
        not have applied the log entry that says all members are upgraded. So before refusing for
        that reason, it catches up with the log and checks again. It does the same before it
        broadcasts a message outside the log.
        """
        spec = admission.admit(self._client, item)
        if isinstance(spec, CommandSpec) and "publishes" in spec.flags and not spec.is_for_store:
            refusal = self.runner.cluster_level_error(LOGGED_MESSAGES_LEVEL)
            if refusal is not None and not isinstance(refusal, NotYetKnownError):
                return refusal
            spec = admission.admit(self._client, item)
        if isinstance(spec, NotYetKnownError):
            refusal = self.runner.cluster_level_error(spec.needed)
            return refusal or admission.admit(self._client, item)
        if isinstance(spec, ForbiddenError):
            self._service.access.record_denial(self._client, spec)
        return spec

    def _reject(self, commands: Iterable[ParsedRequest | Argv], error: KVError) -> list[bytes]:
        commands = [*commands]
        request_stats.record_rejection(self._client, commands, error)
        args = ([] if isinstance(item, KVError) else item for item in commands)
        return [encode(self._client, argv, error) for argv in args]

    def _resume(
        self, resume: ResumeRequest, items: Sequence[ParsedRequest], start: int
    ) -> tuple[int, Iterable[Encoded]]:
        """Answer ONCE RESUME, which announces that the next commands in ``items`` are a retry.

        Commands that were processed on the client's previous connection get their saved replies.
        Returns (index of the first command that still has to execute, replies to the commands
        before it).
        """
        client, header = self._client, resume.header
        # The client has sent these commands before, on a connection that it has lost. They may have
        # made writes there, and a later WAIT must cover those writes too.
        client.writes.has_inherited = True
        # If the retried commands include no write, they can all safely execute again. So the
        # default is a ``Replay`` in which no command counts as processed.
        found = [Replay(0, {})]
        if resume.has_writes and (
            error := self.runner.run_with_retry(
                lambda: found.append(Replay.after_fence(client, header))
            )
        ):
            client.close_after_reply()
            return len(items), self._reject([items[start]], error)
        batch = items[start + 1 : start + 1 + header.requests_count]
        done = [*zip(range(header.position, found[-1].done_count), batch, strict=False)]
        replies = found[-1].replies(client, done, self._execute_all, self._transactions, self)
        return start + 1 + len(done), chain([encode(client, [], OK)], replies)

    # ---- Requests for the store ----

    def _execute_request(self, request: Request, start: int) -> tuple[int, Iterable[Encoded]]:
        """Run a group of pipelined commands that begins at index ``start`` of the pipeline.

        Returns the index of the next command to execute, and the replies. A slow request may stop
        early, and the index is then that of its first unexecuted command.
        """
        if request.kind == "wait":
            return start + 1, self._execute_blocking(request)
        with self.runner.turn(request):
            if request.has_long_read:
                return self._execute_long_reads(request, start)
            self.runner.execute(request)
        return self._replies_to(request, start)

    def _execute_long_reads(self, request: Request, start: int) -> tuple[int, Iterable[Encoded]]:
        """Execute reads that may be slow, and measure their processor time for the fair queue.

        This also encodes the first reply, because some reads do their real work only during
        encoding (``LazyReply``).
        """
        read_cpu_s = self._service.clock.thread_cpu_s
        began_s = read_cpu_s()
        self.runner.execute(request)
        end, replies = self._replies_to(request, start)
        rest = iter(replies)
        first = [*islice(rest, 1)]

        def measure() -> Iterator[Encoded]:
            yield from chain(first, rest)
            self._client.flow.read_s = (read_cpu_s() - began_s) / max(1, end - start)

        return end, measure()

    def _replies_to(self, request: Request, start: int) -> tuple[int, Iterable[Encoded]]:
        """Return (the index at which the pipeline continues, the request's encoded replies)."""
        results = request_stats.replies_of(request)
        count = len(results)
        is_resp = self._client.wire_protocol == "resp"
        if results and is_resp and (data := encode_short_replies(results, self._client.protocol)):
            return start + count, [data]
        while count and results[count - 1] is NOT_DONE:
            count -= 1
        return start + count, self.encode_results(islice(request.sent_commands(), count), results)

    def _execute_blocking(self, request: Request) -> Iterator[Encoded]:
        yield b""  # Flush all earlier replies before blocking.
        self.runner.execute(request)
        if not self._client.is_closing:
            yield from self.encode_results(request.argvs, request_stats.replies_of(request))

    def encode_results(
        self, commands: Iterable[Argv], results: Sequence[Result]
    ) -> Iterator[Encoded]:
        """Yield each command's encoded reply. A command that has not run yet is executed first."""
        pairs = zip(commands, chain(results, repeat(NOT_DONE)), strict=False)
        for is_done, group in groupby(pairs, lambda pair: pair[1] is not NOT_DONE):
            if is_done:
                yield from encode_all(self._client, group)
            else:
                yield from self._execute_all([cast("list[bytes]", argv) for argv, _ in group])

    def _finish(self, item: ParsedRequest) -> Iterator[bytes]:
        """Flush the reply to the command ``item``, and then do what must wait until it is sent.

        That is to release the CLIENT TRACKING invalidations that were held back, and to record that
        any popped element has been sent.
        """
        if (cache := self._client.cache) is not None:
            name = "" if isinstance(item, KVError) else registry.command_name(item[0])
            # CLIENT CACHING applies only to the next command, so its effect ends here. The retry
            # protocol's commands (ONCE ...) don't count as that next command, because a proxy may
            # insert one before the client's read.
            if name not in ("CLIENT", "ONCE"):
                cache.has_caching_override = False
            yield self._service.feeds.tracking.take_messages(cache)
        yield b""  # When the generator resumes here, everything has been sent.
        engine.finish(self._client, is_idle=False)

    # ---- Local commands, which do not touch the store ----

    def _execute_local(self, spec: CommandSpec, argv: Argv) -> Iterable[Encoded]:
        reply, busy_s = self.call_handler(spec.name, argv)
        return self._yield_local_command_reply(argv, reply, busy_s)

    def _execute_acl_group(self, items: Sequence[ParsedRequest]) -> Iterator[Encoded]:
        """Execute consecutive ACL commands, and announce their changes together before replying."""
        self._is_in_acl_group = True
        try:
            replies = [*self._execute_all(items)]
        finally:
            self._is_in_acl_group = False
        self._announce_changes()
        yield from replies

    def _announce_changes(self) -> None:
        """Wait until this client's administrative changes hold at all nodes."""
        if self._must_announce and not self._is_in_acl_group:
            self._must_announce = False
            self._service.admin_changes.announce()

    def _yield_local_command_reply(
        self, argv: Argv, reply: Reply, busy_s: float
    ) -> Iterator[Encoded]:
        yield encode(self._client, argv, reply)
        if self._service.feeds.monitors:
            # Send the reply now. If this client uses MONITOR, the line for its own command must
            # follow the reply.
            yield b""
        request_stats.record_local_command(self._client, argv, reply, busy_s)

    def call_handler(self, name: str, argv: Argv) -> tuple[Reply, float]:
        """Run a local command's handler. Returns the reply and the CPU time spent."""
        self._client.is_cluster_aware |= name == "CLUSTER"
        if discovery_commands.depends_on_primary(name, argv):
            # Wait for a primary. Ignore a timeout, because the handler itself reports a missing
            # primary.
            self.runner.run_with_retry(self._require_known_primary)
        replies: list[Reply] = []
        # Measure only the time that the handler works. A client's thread may also wait, so it needs
        # the thread's CPU clock, which costs a system call. The event loop never waits, and can use
        # the ordinary clock.
        clock = self._service.clock
        read_s = clock.now_s if self._client.is_on_loop else clock.thread_cpu_s
        began_s = read_s()
        error = self.runner.run_with_retry(
            lambda: replies.append(self._dispatch(name, argv)),
            needs_primary=False,
        )
        self._announce_changes()
        busy_s = read_s() - began_s
        slow_log = self._service.machine.slow_log
        if busy_s >= slow_log.slower_than_s and registry.full_command_name(argv) not in _UNLOGGED:
            slow_log.record(
                busy_s, [redact_secrets(argv)], self._client.socket.address, self._client.name
            )
        return error or replies[0], busy_s

    def _dispatch(self, name: str, argv: Argv) -> Reply:
        if name in TRANSACTION_COMMANDS:
            return self._transactions.execute(name, argv, self)
        # On the event loop, handlers never wait, so they can't change the replicated state.
        if self._client.is_on_loop:
            return FUNCTIONS[name](self._client, argv)
        token = BEFORE_CHANGE.set(partial(self._before_change, argv))
        try:
            return FUNCTIONS[name](self._client, argv)
        finally:
            BEFORE_CHANGE.reset(token)

    def _before_change(self, argv: Argv) -> None:
        """Prepare for a handler to change users, settings or the like. Raises KVError."""
        # The ACL may have changed while the handler waited for Raft.
        admission.recheck_local_command(self._client, argv)
        self._must_announce = True

    def _require_known_primary(self) -> None:
        """Raise NoLeaderError unless a primary is known for certain, so that the caller waits.

        A node that a fatal error has halted returns at once, because waiting would not help.
        """
        if self._node.halt_reason:
            return
        if self._node.is_leader:
            # This node might have been deposed without knowing it, for example while its process
            # was suspended. So confirm its leadership with a read barrier, which may have to wait
            # for the previous primary's lease to end.
            has_leases = self._service.settings.read_mode == "lease"
            self._node.read_barrier(
                forward_to_leader=has_leases and self._client.is_served_by_any_node
            )
        if discovery_commands.known_primary(self._node.status()) is None:
            raise NoLeaderError

    # ---- Commands that turn the connection into a stream ----

    def _subscribe(self, group: Sequence[Argv]) -> Iterator[Encoded]:
        """Run commands such as SUBSCRIBE together. The replies are sent as push messages."""
        client, spec = self._client, registry.lookup(group[0])
        if client.wire_protocol == "lines" and "resp" in spec.flags:
            text = f"{spec.name} needs Redis' protocol: use redis-cli"
            yield from self._reject(group, BadRequestError(text))
            return
        yield b""  # Flush all earlier replies first.
        if spec.name in pubsub_commands.SUBSCRIPTION_KINDS:
            error = self._change_subscriptions(SubscriptionChange(client, group))
        else:
            start = partial(self._start_stream, spec, group[0])
            error = self.runner.run_with_retry(start, needs_primary=False)
        if error is not None:
            yield from self.reject_subscriptions(group, error)
            return
        for argv in group:
            request_stats.record_local_command(client, argv, None)

    def _change_subscriptions(self, change: SubscriptionChange) -> KVError | None:
        def prepare() -> None:
            if change.must_catch_up:
                self._service.proposer.catch_up(forward_to_leader=True)
            change.prepare()

        change.error = self.runner.run_with_retry(prepare, needs_primary=False)
        self.runner.execute(change)
        return change.error

    def _start_stream(self, spec: CommandSpec, argv: Argv) -> None:
        prepare_for_pushes(self._client)
        FUNCTIONS[spec.name](self._client, argv)
        self._service.access.check_subscriptions(self._client)

    def reject_subscriptions(self, group: Sequence[Argv], error: KVError) -> Iterator[Encoded]:
        """Yield the replies to subscription commands that have failed together."""
        for argv in group:
            name = registry.lookup(argv).name
            # Only some of the commands may be too large, and neither an UNSUBSCRIBE nor a PING is
            # refused for the sake of a SUBSCRIBE.
            is_innocent = name == "PING" or "UNSUBSCRIBE" in name
            if len(group) > 1 and (is_innocent or isinstance(error, TooLargeError)):
                yield from self._execute_all([cast("list[bytes]", argv)])
            else:
                yield from self._reject([argv], error)

    def _stream_backup(self, argv: Argv) -> Iterable[Encoded]:
        options = [arg.upper() for arg in argv[1:]]
        if self._client.wire_protocol != "lines" or options not in ([], [b"WHOLE"]):
            text = f"BACKUP needs the plain-text protocol: use {cluster_command('backup', 'FILE')}"
            return self._reject([argv], BadRequestError(text))
        self._client.close_after_reply()
        request_stats.record_local_command(self._client, argv, None)
        return admin_commands.stream_backup(
            self._node, self._service.machine, self._service.backups, whole=bool(options)
        )

    def _serve_redis_replica(self, argv: Argv) -> Iterator[Encoded]:
        client = self._client
        assert client.reply_socket is not None
        request_stats.record_local_command(client, argv, None)
        client.replication.replica = RedisReplica(
            client.socket.host,
            client.replication.port,
            client.reply_socket,
            client.service.clock,
            rdb_only=client.replication.rdb_only,
            rdb_filter=client.replication.rdb_filter,
            dialect=client.replication.dialect,
        )
        try:
            yield from self._service.redis_replicas.serve(client.replication.replica, argv)
        finally:
            client.close_after_reply()


# The commands after which the connection closes, with their handlers.
#
# This table is not an attribute of ``Executor``, because bound methods stored there would form a
# reference cycle.
_FINAL_COMMANDS: Final[Mapping[str, Callable[[Executor, Argv], Iterable[Encoded]]]] = {
    "BACKUP": Executor._stream_backup,
    "PSYNC": Executor._serve_redis_replica,
    "SYNC": Executor._serve_redis_replica,
}


def _find_spec(item: ParsedRequest) -> CommandSpec | None:
    """Return the spec of a request's command, or None if it is malformed or unknown."""
    return None if isinstance(item, KVError) else registry.SPECS_BY_NAME.get(item[0].upper())


def _has_flag(item: ParsedRequest, flag: str) -> bool:
    """Whether the command has this flag, even if its arguments are invalid."""
    spec = _find_spec(item)
    return spec is not None and flag in spec.flags


def _is_acl_command(item: ParsedRequest) -> bool:
    return not isinstance(item, KVError) and item[0].upper() == b"ACL"


def answer_admin_request(service: Service, line: bytes) -> bytes:
    """Answer an admin request from a node or a tool that has proved the cluster secret.

    The request is a plain-text line without quotes: STATUS, CLUSTER, MEMBER JOIN, ACL SETUSER or
    ACL LOAD.
    """
    args = line.split()
    with socket.socket() as unused:
        client = Client(service, unused, "a node")
        client.wire_protocol = "lines"
        # The caller has authenticated with the cluster secret, which grants all permissions
        # regardless of the ACL.
        client.user, client.acl_revision = default_user(), sys.maxsize
        executor = Executor(client)
        host, caller_id = ADMIN_CALLER.get()
        is_setuser = len(args) > 2 and [arg.upper() for arg in args[:2]] == [b"ACL", b"SETUSER"]
        if is_setuser and caller_id == REPAIR_CALLER_ID:
            # This is an operator's emergency repair of a user, such as after a lost password. Skip
            # the usual checks, so that CLIENT PAUSE can't block the repair. If all logins are
            # broken, nobody could end that pause.
            repair = partial(acl_commands.repair_user, service, args, host)
            error = executor.runner.run_with_retry(repair)
            return join_encoded([encode(client, args, error or OK)])
        is_load = [arg.upper() for arg in args[:2]] == [b"ACL", b"LOAD"]
        if is_load and caller_id == REPAIR_CALLER_ID:
            return join_encoded(executor.execute([args]))
        if not args or args[0].upper() not in (b"STATUS", b"CLUSTER", b"MEMBER"):
            args = [b"HELP"]
        return join_encoded(executor.execute([args]))
