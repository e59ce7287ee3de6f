"""WATCH, MULTI and EXEC at the interactive prompt.

Rule 1: the prompt queues the commands itself, and sends them only at EXEC. So a failover while the
user types loses nothing, except a WATCH.

Rule 2: EXEC does nothing if WATCH failed in any way, or if there was any error since MULTI. A
command that was meant for a transaction never runs outside of it, or without its WATCH.

Rule 3: the prompt never retries an EXEC.
"""

import time
from contextlib import closing
from typing import Final

from kvstore.client.client import UNSUITABLE_COMMANDS, KVStoreClient
from kvstore.client.node_connection import NodeConnection
from kvstore.errors import BadRequestError, KVError, OutcomeUnknownError
from kvstore.protocol.replies import OK, Argv, Reply, SimpleString
from kvstore.store.commands.dispatch import validate

TRANSACTION_COMMANDS: Final = frozenset(("WATCH", "UNWATCH", "MULTI", "EXEC", "DISCARD"))
REPLY_TIMEOUT_S: Final = 10.0
_QUEUED: Final = SimpleString("QUEUED")


class PromptTransaction:
    """The transaction that is being typed, if any."""

    def __init__(self) -> None:
        # The commands that were typed since MULTI, or None outside a transaction.
        self.queued: list[Argv] | None = None
        self._watching: NodeConnection | None = None
        self._abort_reason = ""

    @property
    def is_watching(self) -> bool:
        return self._watching is not None

    def handles(self, argv: Argv) -> bool:
        name = argv[0].decode(errors="replace").upper()
        return self.queued is not None or name in TRANSACTION_COMMANDS

    def execute(self, client: KVStoreClient, argv: Argv) -> Reply:
        """Execute WATCH, UNWATCH, MULTI, EXEC or DISCARD, or queue a command after MULTI.

        Return the reply. Raises KVError.
        """
        name = argv[0].decode(errors="replace").upper()
        if name == "WATCH" and self.queued is None:
            return self._watch(client, argv)
        try:
            validate(argv)
            if self.queued is not None and name not in ("EXEC", "DISCARD"):
                if name.encode() in UNSUITABLE_COMMANDS:
                    raise BadRequestError(f"{name} inside MULTI is not allowed")
                self.queued.append(argv)
                return _QUEUED
        except KVError:
            self.on_refused_line()
            raise
        if name == "MULTI":
            self.queued = []
            return OK
        if name != "UNWATCH" and self.queued is None:
            raise BadRequestError(f"{name} without MULTI")
        try:
            return self._exec(client, self.queued or []) if name == "EXEC" else OK
        finally:
            self.reset()

    def on_refused_line(self, line: str = "") -> None:
        """Handle an input line that is refused as invalid.

        If the line is inside MULTI, or begins with WATCH, the next EXEC will fail.
        """
        if self.queued is not None:
            self._abort_reason = "of previous errors"
        elif line.lstrip().upper().startswith("WATCH"):
            self._abort_reason = "WATCH has failed"

    def reset(self) -> None:
        """Forget the queued commands and the watched keys."""
        if self._watching is not None:
            self._watching.close()
        self.queued, self._watching, self._abort_reason = None, None, ""

    def _watch(self, client: KVStoreClient, argv: Argv) -> Reply:
        # Mark the transaction as aborted until this WATCH has succeeded. So if WATCH fails in any
        # way, even by Ctrl-C, a later EXEC fails instead of running unprotected.
        before, self._abort_reason = self._abort_reason, "WATCH has failed"
        self._watching = self._watching or client.open_connection()
        try:
            reply = self._watching.ask(argv, time.monotonic() + REPLY_TIMEOUT_S)
        except OSError as error:
            self._watching.close()
            self._watching = None
            raise BadRequestError(f"WATCH has failed: {error}. UNWATCH, and begin again") from error
        if isinstance(reply, KVError):
            raise reply
        self._abort_reason = before
        return reply

    def _exec(self, client: KVStoreClient, queued: list[Argv]) -> Reply:
        if self._abort_reason:
            raise _discarded(self._abort_reason)
        with closing(self._watching or client.open_connection()) as connection:
            deadline = time.monotonic() + REPLY_TIMEOUT_S
            try:
                connection.begin_transaction(deadline)
                for argv in queued:
                    if isinstance(refusal := connection.ask(argv, deadline), KVError):
                        raise _discarded(f"a command was refused ({refusal})")
                    deadline = time.monotonic() + REPLY_TIMEOUT_S
            except OSError as error:
                raise _discarded(f"the connection to {connection.address} was lost") from error
            try:
                reply = connection.ask([b"EXEC"], deadline)
            except OSError as error:
                raise OutcomeUnknownError(f"The answer to EXEC was lost: {error}") from error
        if isinstance(reply, KVError):
            raise reply
        return reply


def _discarded(reason: str) -> BadRequestError:
    return BadRequestError(f"EXECABORT Transaction discarded because {reason}. Nothing was done.")
