"""ONCE RESUME: continues a batch of commands that a client began on another connection.

The node first commits a *fence*: a log entry after which no earlier attempt at the batch can
execute anything more. The client's session in the store then says how many commands those attempts
have processed (``done_count``). For those commands the stored replies are sent again, and the rest
of the batch executes as usual.

Rule 1: a processed read, write or script is not executed now, even if it was refused or timed out
the first time. Later commands may have run since, so executing it would reorder the batch. Rule 4
is the only exception.

Rule 2: commands that only concern the connection, such as SELECT and MULTI, execute again.

Rule 3: the node never guesses an outcome. If it has discarded the stored replies, it can't tell
whether one of those commands was executed or refused, and replies with an error that says so.

Rule 4: a read whose reply was too large to store is executed again if its keys are unchanged.

This runs on the client's thread. ``kvstore/node/client_state/batch_session.py`` has the wire protocol.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final

from kvstore.errors import BadRequestError, KVError, OutOfMemoryError
from kvstore.node.client_state.batch_session import BatchHeader
from kvstore.node.client_state.client import Client
from kvstore.node.execution import admission
from kvstore.node.execution.multi import TransactionExecutor, TransactionHandler
from kvstore.node.execution.pipeline import may_block
from kvstore.node.execution.reply_encoding import encode
from kvstore.node.persistence.state_machine import write_results
from kvstore.protocol.parser import ParsedRequest
from kvstore.protocol.replies import NULL_ARRAY, Argv, Encoded, EncodedReply, Reply
from kvstore.store.commands import registry
from kvstore.store.state.batch_sessions import KeptReply, ResumeError
from kvstore.store.state.entry_payload import NO_ENVELOPE
from kvstore.store.state.read_versions import versions_digest


class ReplyLostError(KVError):
    """The request was processed over an earlier connection, but its reply was not stored."""

    resp_code = "REPLYLOST"


# Don't change the words "was executed once" in _EXECUTED. Client libraries recognize the error by
# them.
_EXECUTED: Final = "the request was executed once, but its reply was not kept"
_UNKNOWN: Final = "the reply was not kept: the request took effect once or not at all"
_NOT_EXECUTED: Final = "not executed: it had failed before the connection was lost; send it again"


class Replay:
    """Answers the commands that a client resends after a lost connection.

    The first ``done_count`` commands were processed before, and get their saved replies.
    """

    def __init__(
        self,
        done_count: int,
        replies: Mapping[int, KeptReply] | None,
        read_versions: Mapping[int, bytes] | None = None,
    ) -> None:
        self.done_count = done_count
        # Maps the index of a resent command to its saved reply. None if this node has discarded the
        # saved replies.
        self._replies = replies
        self._read_versions = {**(read_versions or {})}

    @classmethod
    def after_fence(cls, client: Client, header: BatchHeader) -> Replay:
        """Cancel a lost connection's outstanding commands, and load the replies to the others.

        The outstanding commands may still be on their way to the log. This method commits a FENCE
        entry, after which the store refuses them. Raises KVError or RaftError.
        """
        service = client.service
        numbers = (b"%d" % number for number in (header.session, header.batch, header.attempt))
        pending = service.proposer.propose([(NO_ENVELOPE, [b"FENCE", *numbers])])
        ((reply, _),) = write_results(pending, 1)
        if isinstance(reply, KVError):
            raise reply
        with service.machine.lock:
            session = service.store.sessions.batches.get(header.session)
            if session is None or (session.batch, session.attempt) != header[1:3]:
                raise ResumeError("the session has changed since the fence")
            replies = None if session.replies is None else {**session.replies}
            return cls(session.done_count, replies, session.read_versions)

    def replies(
        self,
        client: Client,
        items: Sequence[tuple[int, ParsedRequest]],
        execute: Callable[[Sequence[ParsedRequest]], Iterator[Encoded]],
        transactions: TransactionHandler,
        executor: TransactionExecutor,
    ) -> Iterator[Encoded]:
        """Yield the replies to resent commands that were processed before the connection was lost.

        ``items`` holds (position in the original batch, command) pairs.
        """
        for position, item in items:
            if client.is_closing:
                return
            name = b"" if isinstance(item, KVError) else item[0].upper()
            if name == b"EXEC" and client.queue is not None:
                yield encode(client, [], self._exec_reply(position, transactions, executor))
            elif position in self._read_versions and not isinstance(item, KVError):
                yield from self._read_again(client, position, item, execute)
            elif (client.queue is None or name == b"ONCE") and (
                reply := self._store_reply(client, position, item)
            ) is not None:
                yield encode(client, [], reply)
            else:
                yield from execute([item])
                # This WATCH first ran on the lost connection. Repeating it can't detect changes
                # made in between, so make the next EXEC fail as if a watched key had changed.
                if name == b"WATCH":
                    client.fail_watch()

    def _read_again(
        self,
        client: Client,
        position: int,
        read: Argv,
        execute: Callable[[Sequence[ParsedRequest]], Iterator[Encoded]],
    ) -> Sequence[Encoded]:
        """Execute a retried read again, because its original reply was too large to store.

        The new reply is used only if the keys still have the versions that they had at the original
        read. Otherwise the client gets REPLYLOST. The versions are compared after the new read,
        which proves that the keys were unchanged during it too.
        """
        service, reply = client.service, [*execute([[*read]])]
        now_ms = service.node.cluster_clock.now_ms()
        with service.machine.lock, (store := service.store).viewed_at(now_ms):
            digest = versions_digest(store.context, store.databases[client.database], read)
        if digest == self._read_versions[position] or client.is_closing:
            return reply
        return [encode(client, [], ReplyLostError(_EXECUTED))]

    def _store_reply(self, client: Client, position: int, item: ParsedRequest) -> Reply:
        """Return the store's reply to a resent command that was already processed, outside MULTI.

        Returns None if the command does not touch the store, so that the caller should execute it
        again. SELECT is an example.
        """
        if isinstance(item, OutOfMemoryError):
            # The parser had no room for the request now, but an earlier attempt may have had.
            return self._find_kept_reply(position)
        if isinstance(item, KVError):
            return None
        spec = admission.check_request(client, item)
        is_ack = not isinstance(spec, KVError) and registry.full_command_name(item) == "ONCE|ACK"
        if is_ack and (self._replies is None or position in self._replies):
            # With ONCE ACK, a client confirms a popped element, and the reply says whether the
            # client may use the element. The cluster may have put the element back since that reply
            # was saved. So ask the store instead of repeating the saved reply.
            with client.service.machine.lock:
                batches = client.service.store.sessions.batches
                return int(batches.is_pop_settled(int(item[2]), int(item[3])))
        if self._replies is not None and position in self._replies:
            return self._find_kept_reply(position)
        if not (isinstance(spec, KVError) or spec.is_for_store):
            return None
        if self._replies is None:
            return ReplyLostError(_UNKNOWN)
        if isinstance(spec, KVError):
            return spec
        if may_block(spec, item):
            # No reply was saved for this blocking command. For a pop, that means that it found
            # nothing. For XREAD (flag "logged"), replies are never saved, so the result is unknown.
            return ReplyLostError(_UNKNOWN) if "logged" in spec.flags else NULL_ARRAY
        return admission.check_availability(client, spec, item) or BadRequestError(_NOT_EXECUTED)

    def _find_kept_reply(self, position: int) -> EncodedReply | ReplyLostError | None:
        """Return the outcome of a processed command, or None if the store did not execute it."""
        if self._replies is None:
            return ReplyLostError(_UNKNOWN)
        if position not in self._replies:
            return None
        kept = self._replies[position]
        return EncodedReply(kept[0]) if kept else ReplyLostError(_EXECUTED)

    def _exec_reply(
        self, position: int, transactions: TransactionHandler, executor: TransactionExecutor
    ) -> Reply:
        if self._replies is None:
            return transactions.replay(None, executor, if_lost=ReplyLostError(_UNKNOWN))
        if position not in self._replies:
            return transactions.replay_unexecuted(executor)
        kept = self._replies[position]
        return transactions.replay(kept, executor, if_lost=ReplyLostError(_EXECUTED))
