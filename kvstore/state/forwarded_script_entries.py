"""The log commands for scripts that a secondary forwards to the primary.

A *script request* is one or more EVALs or the like from a secondary's client, identified by a name.
The secondary can forward it in two ways. If it sends the request directly to the primary, the
primary logs only the result:

    REPLY name has-written calls reply*          the replies, in the same entry as the writes

REPLY changes no state, so the store can't detect a duplicate. The primary must log it at most once
(``kvstore/scripts/forward_receiver.py``).

If the secondary writes the request to the log (``kvstore/scripts/forward_by_log.py``), the request
waits in the replicated state until a primary answers it:

    JOB name text                                a script request from a client of another node
    CALLED name text                             the commands that its scripts called, if requested
    ANSWER name count reply* (EXEC's args)       the request's replies and its writes

CALLED precedes ANSWER in the same transaction. ``ForwardedScriptTable`` applies these commands,
under the store lock.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol
from weakref import proxy

from kvstore.data.engine.command_declaration import CommandFunction
from kvstore.data.engine.keyspace import Keyspace
from kvstore.protocol.replies import OK, Argv, Reply
from kvstore.state.entry_payload import Write
from kvstore.state.local.apply_observers import ScriptResult
from kvstore.state.local.local_state import LocalState
from kvstore.state.system_keys import SCRIPT_REQUEST, SystemKeyspace
from kvstore.state.transactions import encode_exec


def encode_script_reply(
    name: bytes, replies: Sequence[bytes], calls: bytes, *, has_written: bool
) -> Argv:
    """Build the REPLY command for a script request."""
    return [b"REPLY", name, b"%d" % has_written, calls, *replies]


def encode_script_result(
    name: bytes, replies: Sequence[bytes], writes: Sequence[Write] = ()
) -> Argv:
    """Build the ANSWER command for a script request."""
    done = encode_exec(writes) if writes else ()
    return [b"ANSWER", name, b"%d" % len(replies), *replies, *done]


def decode_script_result(argv: Argv) -> tuple[Sequence[bytes], Argv]:
    """Split an ANSWER into its replies and the EXEC with the script's writes, which may be empty."""
    end = 3 + int(argv[2])
    return argv[3:end], argv[end:]


class _Store(Protocol):
    """The part of the store that ``ForwardedScriptTable`` reads."""

    applied_index: int
    local: LocalState


class ForwardedScriptTable:
    """Reports the results of forwarded scripts, and holds the requests that wait in the state."""

    def __init__(self, store: _Store, system: SystemKeyspace) -> None:
        # A weak reference, because a cycle would keep a replaced store in memory.
        self._store: _Store = proxy(store)
        self._system = system
        # The requests that wait for the primary, by name. The store shares this dict, so it must
        # never be replaced by another one.
        self.requests: dict[bytes, bytes] = {}
        # The commands that each request's scripts have called, by request name. A CALLED entry
        # stores them here, and the ANSWER that follows reports them.
        self._calls: dict[bytes, bytes] = {}

    def commands(self) -> dict[bytes, CommandFunction]:
        """Return the handlers of this table's log commands.

        ANSWER is not among them. The store applies it, and calls ``complete``.
        """
        return {b"REPLY": self._apply_reply, b"JOB": self._apply_job, b"CALLED": self._apply_called}

    def load(self) -> None:
        """Rebuild ``requests`` from the system keys, after those have been loaded."""
        for name in self._system.suffixes(SCRIPT_REQUEST):
            if text := self._system.text_of(SCRIPT_REQUEST + name):
                self.requests[name] = text

    def drop_all(self) -> None:
        """Delete all requests, without an answer."""
        for name in [*self.requests]:
            self._set_request(name, b"")

    def complete(self, answer: Argv) -> Argv:
        """Apply ANSWER, the log command with which the primary finishes a forwarded script.

        Removes the waiting request, and queues its replies for this node's observers. Returns an
        EXEC with the script's writes for the caller to execute, or an empty list if there are none.
        """
        name, store = answer[1], self._store
        replies, written = decode_script_result(answer)
        calls = self._calls.pop(name, b"")
        self._set_request(name, b"")
        result = ScriptResult(name, replies, store.applied_index + 1, bool(written), calls)
        store.local.changes.script_results.append(result)
        return written

    def _apply_reply(self, keys: Keyspace, argv: Argv) -> Reply:
        """REPLY: queue a forwarded script's replies, so that its client's node can send them."""
        _, name, has_written, calls, *replies = argv
        store = self._store
        result = ScriptResult(name, replies, store.applied_index + 1, has_written == b"1", calls)
        store.local.changes.script_results.append(result)
        return OK

    def _apply_job(self, keys: Keyspace, argv: Argv) -> Reply:
        """JOB: store a script request until a primary answers it."""
        _, name, text = argv
        self._set_request(name, text)
        return OK

    def _apply_called(self, keys: Keyspace, argv: Argv) -> Reply:
        """CALLED: remember which commands a request's scripts called, until its ANSWER is applied."""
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
