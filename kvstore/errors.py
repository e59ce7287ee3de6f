"""The hierarchy of errors that a client can get.

Rule 1: the class says whether the request was certainly *not done* (``definite``), or whether its
outcome is *unknown*. A request that may still take effect never gets a definite error (promise G4).

Rule 2: ``code`` is the error's code in the plain-text protocol, and ``resp_code`` is its code in
RESP. Redis clients retry a request by themselves after some codes (MOVED, CLUSTERDOWN, LOADING
...), so only definite errors may use those codes.

This module does no I/O. ``kvstore/protocol/resp.py`` and ``kvstore/store/commands/text_protocol.py``
encode the errors for the wire.
"""

import copyreg
from typing import ClassVar, Final, Self

from raft.core import errors as raft_errors

NO_DATA_AT_WITNESS: Final = "this node is a witness, which has no data"
# The text of a witness' WrongPasswordError. A witness stores no ACL users, so it may refuse even a
# valid login. This text tells the client to try the same login at another node.
UNKNOWN_AT_WITNESS: Final = (
    "this node is a witness, which knows no users: only the default user with its --password-file"
)


class KVError(Exception):
    """The base class of request failures; ``str(error)`` is a human-readable message."""

    code: ClassVar[str] = "BAD_REQUEST"
    resp_code: str = "ERR"
    # True if the request has certainly not taken effect. False if it may have, or may still do so.
    definite: ClassVar[bool] = True
    # True: the same request may succeed later or elsewhere, and sending it again is safe.
    retryable: ClassVar[bool] = False

    def __reduce__(self) -> tuple[object, ...]:
        # Copy and unpickle without calling __init__, because a subclass may need other arguments
        # than the message. An error that can't be unpickled would hang a multiprocessing pool.
        return copyreg.__newobj__, (type(self), *self.args), self.__dict__  # type: ignore[attr-defined]


class BadRequestError(KVError):
    """The caller's request is wrong: syntax, arity, type or range. Sending it again won't help."""


class NotYetKnownError(BadRequestError):
    """A command or option is not available yet, because some members still run an older version."""

    def __init__(self, message: str, needed: int = 0) -> None:
        super().__init__(message)
        # The feature level that all members must support before the command or option can be used.
        self.needed = needed

    @classmethod
    def at(cls, level: int, needed: int) -> Self:
        """Return the error for a command or option that not all members support yet.

        All members support the feature level ``level``, but the command needs level ``needed``.
        """
        text = (
            f"not all members know this command or option: they have agreed on level {level}. "
            "It works once every node runs the newer version (see CLUSTER for who does not)"
        )
        return cls(text, needed)


class ProtocolError(BadRequestError):
    """The bytes on the connection are not the protocol; the connection is closed after this."""


class TooLargeError(BadRequestError):
    """The request is over a limit (``--max-request-bytes``, key size, batch size)."""

    code = "TOO_LARGE"


class MismatchError(KVError):
    """Compare-and-set found another version than the caller expected; nothing was changed."""

    code = "MISMATCH"
    resp_code = "MISMATCH"

    def __init__(self, message: str, version: int) -> None:
        super().__init__(message)
        self.version = version  # the key's current version; 0 if the key does not exist


class NotPrimaryError(KVError):
    """This node is not the primary. The request was not proposed: ask ``host:port`` instead."""

    code = "NOT_PRIMARY"
    resp_code = "MOVED"
    retryable = True

    def __init__(self, node_id: str, host: str, port: int) -> None:
        super().__init__(f"This node is not primary; the primary is {node_id} at {host}:{port}.")
        self.node_id = node_id
        self.host = host
        self.port = port

    def address_for_slot(self, slot: int) -> str:
        """The HOST:PORT that serves the keys of this slot."""
        return f"{self.host}:{self.port}"


class WitnessError(NotPrimaryError):
    """A witness redirects the client to the primary. A witness votes, but stores no keys.

    Clients see an ordinary NotPrimaryError.
    """

    def __init__(self, node_id: str, host: str, port: int) -> None:
        super().__init__(node_id, host, port)
        self.args = (f"{NO_DATA_AT_WITNESS}: connect to {host}:{port} ({node_id})",)


class MovedAwayError(NotPrimaryError):
    """All keys have been migrated to another store. Nothing was done; send the request there."""

    code = "MOVED"
    retryable = False

    def __init__(self, places: list[tuple[int, str]]) -> None:
        """``places`` lists the new store's shards in order, as (last hash slot, HOST:PORT)."""
        self.places = places
        host, _, port = places[0][1].rpartition(":")
        super().__init__("", host, int(port))
        self.args = (f"All keys have moved to another store: ask {places[0][1]}.",)

    def address_for_slot(self, slot: int) -> str:
        """The HOST:PORT of the shard that has this slot."""
        return next(address for last, address in self.places if slot <= last)


class NoPrimaryError(KVError):
    """No primary is known, or it can't answer now. The request was not proposed."""

    code = "NO_PRIMARY"
    resp_code = "CLUSTERDOWN"
    retryable = True

    def __init__(self, message: str = "no primary is known") -> None:
        super().__init__(message)


class StaleAdmissionError(NoPrimaryError):
    """The request was not executed: the ACL changed, or a CLIENT PAUSE began, after it was checked.

    The server normally checks the request again and retries it by itself. A client sees this error
    only if part of its pipeline has already executed, or after many attempts.
    """

    def __init__(
        self, message: str = "users have changed, or clients are paused: not executed, try again"
    ) -> None:
        super().__init__(message)


def request_memory_error(what: str, room_bytes: int) -> OutOfMemoryError:
    """Return the error for a request that a node has no room to hold. ``what`` names its kind."""
    return OutOfMemoryError(
        f"command not allowed when used memory > 'maxmemory': there is room for {what} of "
        f"{room_bytes} bytes at most. Split it, delete keys, or add memory and raise --max-memory."
    )


class NoSpaceError(KVError):
    """The primary's disk is (almost) full. The write was not proposed; reads go on."""

    code = "NO_SPACE"
    resp_code = "NOSPACE"


class OutOfMemoryError(KVError):
    """``--max-memory`` is reached. The write was not done; reads and deletes go on."""

    code = "OUT_OF_MEMORY"
    resp_code = "OOM"


class BusyError(KVError):
    """Too much is waiting already (a bounded queue is full). The request was not proposed."""

    code = "BUSY"
    resp_code = "BUSY"
    retryable = True


class NoSessionError(KVError):
    """The client session does not exist or has ended. This attempt was not executed.

    Whether an earlier attempt at the same command was executed is unknown, because only the session
    remembered that. Source: Raft thesis, section 6.3.
    """

    code = "NO_SESSION"
    resp_code = "NOSESSION"


class SerialReusedError(KVError):
    """The session has already used this serial number for another command. Nothing was done."""

    code = "SERIAL_REUSED"
    resp_code = "SERIALREUSED"


class AccessError(KVError):
    """The client is not authenticated, or lacks the permission. Nothing was done."""

    code = "AUTH"
    resp_code = "NOAUTH"
    # This node's peer port, or 0. The plain-text form of the error names that port, for another
    # node that has connected to the client port by mistake. That node can repeat its request at the
    # peer port without a password.
    peer_port: int = 0


class WrongPasswordError(AccessError):
    """No enabled user has this name and password."""

    resp_code = "WRONGPASS"

    def __init__(
        self, message: str = "invalid username-password pair or user is disabled."
    ) -> None:
        super().__init__(message)


class ForbiddenError(AccessError):
    """The user is known, but may not do this."""

    resp_code = "NOPERM"

    def __init__(self, message: str, reason: str = "", what: str = "") -> None:
        super().__init__(message)
        self.reason = reason  # "command", "key" or "channel"
        self.what = what  # the name of the forbidden command, key or channel


class StrangerError(AccessError):
    """No password is set, so this node serves only clients on its own host (protected mode)."""

    resp_code = "DENIED"


class ClosedNodeError(AccessError):
    """This node lacks a setting for access that its cluster requires, so it serves no client."""

    resp_code = "CLUSTERDOWN"  # Clients that can fail over then try another node.


class OutcomeUnknownError(KVError):
    """The write was proposed, but nobody saw it commit. It may have been done, or may be done later.

    Source: thesis 6.3 (a client must not take silence for failure).
    """

    code = "UNKNOWN"
    resp_code = "UNKNOWN"
    definite = False


class AnswerForgottenError(OutcomeUnknownError):
    """A write was retried, but the reply to its first attempt is not stored.

    The write was not executed again. Either the reply was too large to keep, or it was dropped
    because the client had confirmed its receipt.
    """

    code = "FORGOTTEN"
    resp_code = "FORGOTTEN"


class ChangesGoneError(KVError):
    """The changes since the requested revision are not available.

    Either they are no longer kept, or the revision comes from other data, such as another
    cluster's. To continue, watch the keys with ``since=0``. The feed then begins with the current
    value of every key.
    """

    code = "GONE"
    resp_code = "GONE"

    def __init__(
        self,
        message: str = "the changes after this revision are no longer known: read the keys again, "
        "as SINCE 0 does (since=0)",
    ) -> None:
        super().__init__(message)


def from_raft(error: raft_errors.RaftError) -> KVError:
    """Convert an error of the Raft library to the error that a client gets."""
    match error:
        case raft_errors.NotLeaderError(leader=leader):
            return NotPrimaryError(leader.node_id, leader.host, leader.port)
        case raft_errors.NoLeaderError(reason=reason):
            return NoPrimaryError(reason) if reason else NoPrimaryError()
        case raft_errors.OutdatedError():
            return StaleAdmissionError()
        case raft_errors.BusyError():
            return BusyError(str(error))
        case raft_errors.NoSpaceError():
            return NoSpaceError(str(error))
        case raft_errors.TooLargeError():
            return TooLargeError(str(error))
    return OutcomeUnknownError(str(error))
