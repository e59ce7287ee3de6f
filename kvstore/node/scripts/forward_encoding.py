"""The encoding of a forwarded script request, and of its outcome.

Nodes exchange two messages outside the log:

    RUN member boot term floor (serial text)...    asks the primary to run requests
    OUTCOME name index reply...                    has the replies of a request that needs no
                                                   log entry, such as a read-only script

The fields are:

- ``member`` and ``boot`` identify the sending node, and its current process.
- ``serial`` is a request's number, and ``text`` is the encoded request.
- ``floor`` is the lowest serial for which the sender still awaits an answer.
- ``name`` is a request's unique id: ``boot`` and ``serial`` together.
- ``index``, in OUTCOME, is the last entry that the primary had applied.

An outcome is a list of encoded replies, with three special cases:

- It is empty if a watched key has changed.
- It begins with an empty string if the whole request was refused.
- From a primary of level 11, it ends with HAS_PUBLISHED if the request has published messages.

The answers that go through the log are in ``kvstore/store/state/forwarded_script_entries.py``.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from kvstore.errors import BusyError, KVError, StaleAdmissionError
from kvstore.node.access.users import User
from kvstore.node.scripts.call_observer import Call, encode_monitored_calls
from kvstore.node.scripts.script_request import OnDone, Outcome, ScriptRequest, StepFailedError
from kvstore.protocol.replies import Argv, EncodedReply, Reply
from kvstore.protocol.resp import encode_reply
from kvstore.store.state.entry_payload import NO_ENVELOPE, Write, decode_argvs, encode_argvs
from kvstore.store.state.forwarded_script_entries import encode_script_reply, encode_script_result
from kvstore.store.state.transactions import decode_exec, encode_exec
from raft.core.errors import OutdatedError
from raft.core.limits import APP_MESSAGES_BYTES_MAX, APPEND_BYTES_MAX

RUN_MESSAGE: Final = b"RUN"
OUTCOME_MESSAGE: Final = b"OUTCOME"
# A primary of level 11 may append this to a request's replies, and it is ignored. It can't be
# mistaken for a reply, because no RESP reply begins with a letter.
HAS_PUBLISHED: Final = b"published"
# The primary's answer that means: "This request has had no effect, and never will." The client's
# node may safely send it again, as a new request.
ASK_AGAIN: Final = [b""]
# The longest request that is sent to the primary as a direct message. A longer one goes through the
# log, which sends it in chunks so that it does not delay heartbeats.
MESSAGE_BYTES_MAX: Final = APPEND_BYTES_MAX
# The most bytes of replies that the primary sends straight back to the node that forwarded a
# script. Longer replies are put in the Raft log instead. The limit is far below MESSAGE_BYTES_MAX,
# because one batch of scripts may produce hundreds of such messages at once.
OUTCOME_BYTES_MAX: Final = MESSAGE_BYTES_MAX // 16
# The most bytes of replies that the primary sends straight back while its disk is full. It is
# higher than OUTCOME_BYTES_MAX, because long replies can't go through the Raft log then.
FULL_DISK_OUTCOME_BYTES_MAX: Final = APP_MESSAGES_BYTES_MAX // 2
# How long a forwarded request may wait before the primary starts it. This is enough for a wait in
# the primary's queue and for a failover.
WAIT_S_MAX: Final = 30.0
# Why a request's outcome is unknown.
TIMED_OUT: Final = "script outcome unknown: timed out waiting for the primary"

# The commands that name a script by its hash, mapped to those that include its code.
BY_HASH: Final = {b"EVALSHA": b"EVAL", b"EVALSHA_RO": b"EVAL_RO"}
WITH_CODE: Final = frozenset(BY_HASH.values())

# The next five constants are optional markers in an encoded request.
#
# A client of the sending node runs MONITOR, so the primary must report the commands that the
# scripts call.
_WANTS_ARGV: Final = b"WORDS"
# The client has set CLIENT NO-TOUCH.
_NO_TOUCH: Final = b"NO-TOUCH"
# The request needs a log entry of its own. A node of level 11 would ignore this marker.
_ALONE: Final = b"ALONE"
# Some clients of the sending node are waiting in a blocking command such as BLPOP.
_BLOCKED: Final = b"BLOCKED"
# Marks a pipeline of several scripts, commands or transactions, and gives the number of commands in
# each. For example, ``STEPS 1 4`` is one command followed by a transaction of four.
_STEPS: Final = b"STEPS "
# The primary's answer to a request that tried to write during CLIENT PAUSE.
_REFUSED_FOR_PAUSE: Final = [b"", encode_reply(StaleAdmissionError())[1:-2]]


class ForwardedScriptError(KVError):
    """The primary's error for a whole forwarded request."""

    def __init__(self, line: str) -> None:
        code, _, text = line.partition(" ")
        super().__init__(text)
        self.resp_code = code


class Origin(NamedTuple):
    """What a secondary tells the primary about itself when it forwards a script request."""

    deadline_ms: int  # the latest time to start the request, on the clock that all nodes share
    # whether the node has a MONITOR client
    wants_argv: bool
    has_blocked_clients: bool


def request_name(boot_id: bytes, serial: int) -> bytes:
    return b"%b %d" % (boot_id, serial)


def encode_request(
    request: ScriptRequest,
    origin: Origin,
    commands: Sequence[Write],
    codes: Mapping[bytes, bytes | None],
) -> bytes:
    """Encode a script request for the primary.

    ``commands`` is encoded instead of ``request.commands``, so that the caller can replace each
    script's code by its SHA-1. ``codes`` maps each SHA-1 to the code, or to None if the primary has
    the code already.
    """
    markers = [_WANTS_ARGV] * origin.wants_argv
    markers += [_NO_TOUCH] * (not request.touches)
    markers += [_ALONE] * request.runs_alone
    if len(request.steps) > 1:
        markers += [_BLOCKED] * origin.has_blocked_clients
        markers.append(_STEPS + b" ".join([b"%d" % count for count in request.steps]))
    args = [
        *(b"%d" % origin.deadline_ms, b"%d" % request.protocol),
        *(text.encode("utf-8", "surrogateescape") for text in (request.user.name, request.address)),
        *(request.client_name, *markers, *encode_exec(commands, request.watched)),
    ]
    scripts = ([sha] if code is None else [sha, code] for sha, code in codes.items())
    return encode_argvs(0, [args, *scripts])


def decode_request(
    name: bytes,
    text: bytes,
    on_done: OnDone,
    *,
    find_user: Callable[[str], User | None],
    now_ms: int,
    began_s: float,
) -> tuple[ScriptRequest, Mapping[bytes, bytes | None]]:
    """Decode a forwarded request. Return it with a map from SHA-1 to script code.

    The code is None if the sender has left it out. Raises BusyError if the request's deadline has
    passed.
    """
    _, [args, *scripts] = decode_argvs(text)
    deadline_ms, protocol, user_name, address, client_name, *rest = args
    if int(deadline_ms) < now_ms:
        raise BusyError("no primary has begun the script in time; try again")
    markers = rest[: rest.index(b"EXEC")]
    transaction = decode_exec(rest[len(markers) :])
    steps = next((mark for mark in markers if mark.startswith(_STEPS)), _STEPS)
    request = ScriptRequest(
        transaction.commands,
        find_user(user_name.decode("utf-8", "surrogateescape")),
        int(protocol),
        transaction.watched,
        on_done,
        address.decode("utf-8", "surrogateescape"),
        client_name,
        steps=[*map(int, steps.removeprefix(_STEPS).split())],
        name=name,
        wants_argv=_WANTS_ARGV in markers,
        touches=_NO_TOUCH not in markers,
        has_blocked_clients=_BLOCKED in markers,
        runs_alone=_ALONE in markers,
        began_s=began_s,
    )
    return request, {sha: code[0] if code else None for sha, *code in scripts}


def kill_kind(request: ScriptRequest) -> str:
    """Return "SCRIPT" for a SCRIPT KILL request, "FUNCTION" for FUNCTION KILL, and "" otherwise."""
    argv: Argv = request.commands[0][1] if request.commands else ()
    is_kill = len(argv) == 2 and argv[1].upper() == b"KILL"
    return (
        argv[0].upper().decode() if is_kill and argv[0].upper() in (b"SCRIPT", b"FUNCTION") else ""
    )


def encode_outcome(outcome: Sequence[Reply] | KVError | OutdatedError | None) -> list[bytes]:
    """Encode the result of a forwarded script request: its replies, or why it was refused."""
    # OutdatedError means that the request tried to write during CLIENT PAUSE. _REFUSED_FOR_PAUSE
    # tells the client's node to retry when the pause has ended.
    if isinstance(outcome, OutdatedError):
        return _REFUSED_FOR_PAUSE
    if isinstance(outcome, StepFailedError):
        return [b"", encode_reply(outcome.error)[1:-2], b"%d" % outcome.step]
    if isinstance(outcome, KVError):
        return [b"", encode_reply(outcome)[1:-2]]
    return [reply.data for reply in outcome or () if isinstance(reply, EncodedReply)]


def decode_outcome(replies: Sequence[bytes]) -> Outcome:
    """The inverse of ``encode_outcome``."""
    if not replies:
        return None
    if replies[0]:
        return [EncodedReply(reply) for reply in replies]
    if replies == _REFUSED_FOR_PAUSE:
        return OutdatedError()
    _, reason, *step = replies
    error = ForwardedScriptError(reason.decode("utf-8", "surrogateescape"))
    return StepFailedError(int(step[0]), error) if step else error


def result_commands(
    request: ScriptRequest,
    replies: Sequence[Reply] | None,
    writes: Sequence[Write],
    monitored: Sequence[Call],
    *,
    has_other_effects: bool,
    is_disk_full: bool = False,
) -> list[Write]:
    """Return the commands to log for a script request that a secondary has forwarded.

    The commands carry the request's writes and replies. The list is empty if the request had no
    effect and its replies fit into a direct message. Such a request needs no log entry, and the
    primary answers it with an OUTCOME message.

    ``has_other_effects`` forces a log entry even without writes. It is set if the scripts have
    messages to broadcast, or if the replies must be stored for a retry.
    """
    encoded = encode_outcome(replies)
    calls = encode_monitored_calls(monitored) if request.wants_argv and monitored else b""
    if request.is_logged:
        called = [(NO_ENVELOPE, [b"CALLED", request.name, calls])] if calls else []
        return [*called, (NO_ENVELOPE, encode_script_result(request.name, encoded, writes))]
    size_bytes = sum(map(len, encoded))
    # Decide whether the replies can go to the secondary in a direct message, without a log entry. A
    # script's calls for MONITOR travel only in the log, so they normally force an entry. A full
    # disk can't take that entry, but a read-only script must still work. So on a full disk the
    # replies go in a message, and MONITOR misses the calls.
    if is_disk_full:
        fits_in_message = size_bytes <= FULL_DISK_OUTCOME_BYTES_MAX
    else:
        fits_in_message = size_bytes <= OUTCOME_BYTES_MAX and not calls
    if fits_in_message and not (writes or has_other_effects):
        return []
    reply = encode_script_reply(request.name, encoded, calls, has_written=bool(writes))
    return [*writes, (NO_ENVELOPE, reply)]
