"""The log commands for scripts that a secondary forwards to the primary.

A *script request* is one or more EVALs or the like from a secondary's client. Each request has a
unique name. The secondary can forward it in two ways.

Normally the secondary sends the request directly to the primary. The primary runs it, and logs the
writes together with this command:

    REPLY name has-written calls reply*

``reply*`` are the replies for the client, and ``calls`` are the commands that the scripts called,
for MONITOR. The store keeps no record of such a request, so it would not notice if the request were
logged twice. The primary must prevent that (``kvstore/node/scripts/forward_receiver.py``).

Alternatively the secondary writes the request to the log (``kvstore/node/scripts/forward_by_log.py``).
That takes these commands:

    JOB name request                         stores the request until a primary answers it
    CALLED name calls                        lists the commands that the scripts called, for MONITOR
    ANSWER name count reply* (EXEC's args)   delivers the replies, applies the writes, and removes
                                             the stored request

The secondary logs JOB. The primary logs CALLED, if needed, and then ANSWER in the same transaction.
``ForwardedScriptTable`` applies these commands, under the store lock.
"""

from collections.abc import Sequence
from typing import Protocol
from weakref import proxy

from kvstore.protocol.replies import OK, Argv, Reply
from kvstore.store.data.engine.command_declaration import CommandFunction
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.state.entry_payload import Write
from kvstore.store.state.local.apply_observers import ScriptResult
from kvstore.store.state.local.local_state import LocalState
from kvstore.store.state.system_keys import SCRIPT_REQUEST, SystemKeyspace
from kvstore.store.state.transactions import encode_exec


def encode_script_reply(
    name: bytes, replies: Sequence[bytes], calls: bytes, *, has_written: bool
) -> Argv:
    """Build REPLY, the log command that carries a forwarded script's replies to its node."""
    return [b"REPLY", name, b"%d" % has_written, calls, *replies]


def encode_script_result(
    name: bytes, replies: Sequence[bytes], writes: Sequence[Write] = ()
) -> Argv:
    """Build ANSWER, which logs the replies and writes of a script that a secondary forwarded."""
    done = encode_exec(writes) if writes else ()
    return [b"ANSWER", name, b"%d" % len(replies), *replies, *done]


def decode_script_result(argv: Argv) -> tuple[Sequence[bytes], Argv]:
    """Split the output of ``encode_script_result`` into the replies and the writes.

    The writes have the form of one EXEC command, or are an empty list if there are none.
    """
    end = 3 + int(argv[2])
    return argv[3:end], argv[end:]


class _Store(Protocol):
    """The part of the store that ``ForwardedScriptTable`` reads."""

    applied_index: int
    local: LocalState


class ForwardedScriptTable:
    """Tracks the scripts that secondaries have forwarded to the primary through the Raft log.

    A script stays in the table until its result is applied. Results are queued in
    ``store.local.changes``, in case the script's client is connected to this node.
    """

    def __init__(self, store: _Store, system: SystemKeyspace) -> None:
        # A weak reference, because a cycle would keep a replaced store in memory.
        self._store: _Store = proxy(store)
        self._system = system
        # The forwarded script requests that the primary has not answered yet, by request id. The
        # store shares this dict, so it must never be replaced by another one.
        self.requests: dict[bytes, bytes] = {}
        # For MONITOR: the commands that each forwarded request's scripts have called. They arrive
        # in the log just before the request's result, and wait here to be reported with it.
        self._calls: dict[bytes, bytes] = {}

    def commands(self) -> dict[bytes, CommandFunction]:
        """Return the handlers for the log commands REPLY, JOB and CALLED.

        ANSWER is handled by the store, because it contains a script's writes. The store calls
        ``complete`` for it.
        """
        return {b"REPLY": self._apply_reply, b"JOB": self._apply_job, b"CALLED": self._apply_called}

    def load(self) -> None:
        """Rebuild the dict ``requests`` from the saved state, once that has been loaded."""
        for name in self._system.suffixes(SCRIPT_REQUEST):
            if text := self._system.text_of(SCRIPT_REQUEST + name):
                self.requests[name] = text

    def drop_all(self) -> None:
        """Delete all forwarded script requests that are still unanswered. They will never run."""
        for name in [*self.requests]:
            self._set_request(name, b"")

    def complete(self, answer: Argv) -> Argv:
        """Apply ANSWER, the log command with which the primary finishes a forwarded script.

        Delete the stored request, and queue its replies for the client if that is connected to this
        node. Return the script's writes as an EXEC command, which the caller must execute. Return
        an empty list if there are no writes.
        """
        name, store = answer[1], self._store
        replies, written = decode_script_result(answer)
        calls = self._calls.pop(name, b"")
        self._set_request(name, b"")
        result = ScriptResult(name, replies, store.applied_index + 1, bool(written), calls)
        store.local.changes.script_results.append(result)
        return written

    def _apply_reply(self, keys: Keyspace, argv: Argv) -> Reply:
        """Queue the replies of a script that the primary ran for a secondary's client.

        Every node applies this REPLY command, but only the client's node sends the replies.
        """
        _, name, has_written, calls, *replies = argv
        store = self._store
        result = ScriptResult(name, replies, store.applied_index + 1, has_written == b"1", calls)
        store.local.changes.script_results.append(result)
        return OK

    def _apply_job(self, keys: Keyspace, argv: Argv) -> Reply:
        """Apply the log command JOB, which stores a secondary's script for the primary to run."""
        _, name, text = argv
        self._set_request(name, text)
        return OK

    def _apply_called(self, keys: Keyspace, argv: Argv) -> Reply:
        """Remember which commands a forwarded script called, to report them with its result."""
        if argv[1] in self.requests:
            self._calls[argv[1]] = argv[2]
        return OK

    def _set_request(self, name: bytes, text: bytes) -> None:
        """Store a script request, or delete it if ``text`` is empty."""
        self._system.set_keeping_revision(SCRIPT_REQUEST + name, text)
        if text:
            self.requests[name] = text
            self._store.local.changes.has_script_requests = True
        else:
            del self.requests[name]
