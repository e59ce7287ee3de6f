"""Compares this store's replies with those of Redis, and shrinks a history in which they differ.

Replies are compared byte for byte, except for unspecified order, random choices, elapsed time, and
the intended differences that ``docs/FROM_REDIS.md`` lists.
"""

import math
import re
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from kvstore.errors import BadRequestError, KVError
from kvstore.protocol.keyless_command_checks import KEY_BYTES_MAX
from kvstore.protocol.replies import Argv
from kvstore.store.commands.dispatch import validate
from kvstore.store.commands.registry import COMMANDS
from kvstore.store.commands.request_parser import RequestParser
from tests.compatibility.redis_replies.histories import History, Request
from tests.compatibility.redis_replies.servers import reply_end

_TIMES: Final = {"TTL", "PTTL", "EXPIRETIME", "PEXPIRETIME"}
# Commands whose replies are unordered, with the number of elements per item (2 for field, value).
_UNORDERED: Final = {
    **dict.fromkeys(("KEYS", "HKEYS", "HVALS", "SMEMBERS", "SINTER", "SUNION", "SDIFF"), 1),
    "HGETALL": 2,
}
_SCANS: Final = {"SCAN": 1, "SSCAN": 1, "HSCAN": 2, "ZSCAN": 2}
_DRAWS: Final = {"RANDOMKEY", "SRANDMEMBER", "HRANDFIELD", "ZRANDMEMBER", "SPOP"}
# These commands may leave different data on two correct servers.
_DIVERGING: Final = {"INCRBYFLOAT", "HINCRBYFLOAT", "SPOP", "XADD"}
# Matches the values of XPENDING and XINFO that are not compared here.
_FIGURES: Final = re.compile(
    rb":\d+(?=\r\n:\d+\r\n)|(?<=\nidle\r\n):\d+|(?<=\nseen-time\r\n):\d+"
    rb"|(?<=\ninactive\r\n):\d+|(?<=\nactive-time\r\n):\d+"  # The value -1, for never, is compared.
    rb"|(?<=\nradix-tree-keys\r\n):\d+|(?<=\nradix-tree-nodes\r\n):\d+"
    rb"|(?:(?<=\nentries-read\r\n)|(?<=\nlag\r\n))(?::-?\d+|\$-1|_)"  # newer.py compares these two.
)
# These commands return different kinds of null after a timeout and inside a transaction.
_MOVES: Final = {"BLMOVE", "BRPOPLPUSH"}
_NULLS: Final = {b"*-1\r\n", b"_\r\n"}
_ERROR: Final = b"-"
_STATE_ERRORS: Final = (
    *(b"-WRONGTYPE", b"-BUSYKEY", b"-NOGROUP", b"-ERR no such key"),
    b"-ERR The specified keys must contain string values",
    b"-ERR DB index is out of range",  # The number of databases counts as state.
    b"-ERR could not decode requested zset member",
    b"-ERR The XGROUP subcommand requires the key to exist",
)
# The replies that commands give for a missing key.
_NOTHING: Final = {b":0\r\n", b"$-1\r\n", b"*-1\r\n", b"_\r\n", b"*0\r\n", b"~0\r\n"}
_QUEUED: Final = b"+QUEUED\r\n"
_UNPRINTABLE: Final = re.compile(rb"[^ -~]|\\x")
# Errors are compared up to this length, as they may quote the request.
_REPEATED_BYTES: Final = 128


class Difference(NamedTuple):
    """A history that ends at the first request to which the two servers replied differently."""

    history: History
    ours: bytes
    theirs: bytes

    def __str__(self) -> str:
        title, protocols, requests = self.history
        return "\n".join(
            [
                f"{title} (RESP{protocols[0]}, RESP{protocols[1]})",
                *(f"    {request}" for request in requests),
                f"  ours   {self.ours!r}",
                f"  Redis' {self.theirs!r}",
            ]
        )


def first_difference(
    history: History, ours: Sequence[bytes], theirs: Sequence[bytes]
) -> Difference | None:
    """Return the first real difference, or None. Later ones may just be its consequences."""
    queues: defaultdict[int, list[Request]] = defaultdict(list)
    has_counted = False
    for at, (request, our, their) in enumerate(zip(history.requests, ours, theirs, strict=True)):
        queue = queues[request.client]
        if our != their:
            if request.name == "EXEC" and any(each.name in _DIVERGING for each in queue):
                return None  # The transaction may have left different data on the two servers.
            if has_counted and (request.name == "EXEC" or _reads_bytes(request.name)):
                return None  # In Redis, PFCOUNT modifies the value to cache its result.
            if not _agree(request, our, their, queue):
                return Difference(history._replace(requests=history.requests[: at + 1]), our, their)
            if _failed(our) != _failed(their) or request.name in _DIVERGING:
                return None  # From here on, the servers' data may differ legitimately.
        has_counted |= request.name == "PFCOUNT"
        if their == _QUEUED:
            queue.append(request)
        elif request.name in {"EXEC", "DISCARD", "RESET", "QUIT", ""}:
            queue.clear()
    return None


def _reads_bytes(name: str) -> bool:
    return name == "DUMP" or (name in COMMANDS and COMMANDS[name].group in {"string", "bitmap"})


def _failed(reply: bytes) -> bool:
    return reply[:1] == _ERROR or reply in _NULLS


def _agree(request: Request, ours: bytes, theirs: bytes, queued: Sequence[Request] = ()) -> bool:
    """Return whether the two replies to this request count as equivalent."""
    if ours == theirs or any(
        is_meant(request, ours, theirs) for is_meant in INTENDED_DIFFERENCES.values()
    ):
        return True
    name = request.name
    if name in _MOVES and {ours, theirs} <= {*_NULLS, b"$-1\r\n"}:
        return True
    if _failed(ours) or _failed(theirs) or ours[:1] != theirs[:1]:
        return False
    if name == "EXEC" and queued:
        replies = zip(queued, elements_of(ours), elements_of(theirs), strict=True)
        return all(_agree(*each) for each in replies)
    if name in _UNORDERED:
        return _sorted(ours, _UNORDERED[name]) == _sorted(theirs, _UNORDERED[name])
    if name in _SCANS:
        (our_cursor, our_part), (their_cursor, their_part) = map(elements_of, (ours, theirs))
        is_whole = our_cursor == their_cursor == b"$1\r\n0\r\n"
        size = 1 if b"NOVALUES" in request.data.upper() else _SCANS[name]
        return not is_whole or _sorted(our_part, size) == _sorted(
            _unsigned_zeros(request, their_part), size
        )
    if name in _TIMES and min(len(ours), len(theirs)) > len(b":-2\r\n"):
        return _is_in_ms(ours) == _is_in_ms(theirs)
    if name in {"XPENDING", "XINFO"}:
        return _FIGURES.sub(b"", ours) == _FIGURES.sub(b"", theirs)
    if name in _DRAWS:
        return ours[:1] == b"$" or len(elements_of(ours)) == len(elements_of(theirs))
    return name == "XADD" and ours.count(b"-") == theirs.count(b"-")


def _sorted(reply: bytes, size: int) -> list[list[bytes]]:
    """Split an array reply into groups of ``size`` elements, and sort the groups."""
    elements = elements_of(reply)
    return sorted(elements[at : at + size] for at in range(0, len(elements), size))


def _is_in_ms(time: bytes) -> bool:
    return len(time) > len(b":99999999999\r\n")


# ---- Intended differences -----------------------------------------------------------------------


def _is_repeated(request: Request, ours: bytes, theirs: bytes) -> bool:
    """Return whether two errors differ only in how they quote long or unprintable arguments."""
    wrong = _UNPRINTABLE.search(ours.removesuffix(b"\r\n"))
    end = min(wrong.start() if wrong else len(ours), _REPEATED_BYTES)
    return ours[:1] == _ERROR and ours[:end] == theirs[:end]


def _is_rounded(request: Request, ours: bytes, theirs: bytes) -> bool:
    """Return whether two float increment results differ only by rounding."""
    if "INCRBYFLOAT" not in request.name or _failed(ours) or _failed(theirs):
        return False
    our_sum, their_sum = (float(reply.splitlines()[1]) for reply in (ours, theirs))
    return math.isclose(our_sum, their_sum, rel_tol=1e-15)


def _is_earlier(request: Request, ours: bytes, theirs: bytes) -> bool:
    """Return whether this store rejected a malformed request where Redis checked the key first.

    In Redis, the error of GEORADIUSBYMEMBER also depends on the key's content.
    """
    is_about_state = theirs in _NOTHING or theirs.startswith(_STATE_ERRORS)
    is_chosen = theirs[:1] == _ERROR and request.name.startswith("GEORADIUSBYMEMBER")
    if ours[:1] != _ERROR or not (is_about_state or is_chosen):
        return False
    try:
        validate(_arguments(request))
    except BadRequestError:
        return True
    return False


def _arguments(request: Request) -> Argv:
    parser = RequestParser(KEY_BYTES_MAX)
    parser.feed(request.data)
    argv = parser.take()[-1]
    assert not isinstance(argv, KVError)
    return argv


def _is_careful_restore(request: Request, ours: bytes, theirs: bytes) -> bool:
    """Return whether RESTORE refused an overflowing TTL. Redis accepts it and deletes the key."""
    return request.name == "RESTORE" and b"invalid expire time" in ours


def _is_older_dump(request: Request, ours: bytes, theirs: bytes) -> bool:
    """Return whether two dumps differ only in their trailer: the version and the checksum."""
    is_dump = request.name in {"DUMP", "FUNCTION"} and ours[-12:-10] == b"\x0a\x00"
    return is_dump and ours[:-12] == theirs[:-12]


def _is_odd_cursor(request: Request, ours: bytes, theirs: bytes) -> bool:
    """Return whether one server rejected a cursor that is not a plain number."""
    if request.name not in _SCANS or b"-ERR invalid cursor\r\n" not in (ours, theirs):
        return False
    return not _arguments(request)[1 if request.name == "SCAN" else 2].isdigit()


def _lacks_sanitize_flag(request: Request, ours: bytes, theirs: bytes) -> bool:
    """Return whether two descriptions of users differ only in the flag sanitize-payload."""
    if request.name != "ACL":
        return False
    our_words, their_words = (
        re.sub(rb"[$*~]\d+\r\n|sanitize-payload", b"", reply).split() for reply in (ours, theirs)
    )
    return b"sanitize-payload" in theirs and our_words == their_words


def _is_short_table(request: Request, ours: bytes, theirs: bytes) -> bool:
    """Return whether two COMMAND replies agree in the first seven fields of each command."""
    if request.name != "COMMAND" or not ours[:1] == theirs[:1] == b"*":
        return False
    our_rows, their_rows = (
        [elements_of(row)[:7] for row in elements_of(reply)] for reply in (ours, theirs)
    )
    return our_rows == their_rows


def _unsigned_zeros(request: Request, reply: bytes) -> bytes:
    """Replace the score -0 by 0 in the reply to a sorted set command."""
    if not request.name.startswith(("Z", "BZ")):
        return reply
    return reply.replace(b"$2\r\n-0\r\n", b"$1\r\n0\r\n").replace(b",-0\r\n", b",0\r\n")


def _is_zero(request: Request, ours: bytes, theirs: bytes) -> bool:
    """Return whether the replies differ only in that Redis has -0 where this store has 0."""
    return ours == _unsigned_zeros(request, theirs)


# The keys are the names of these differences in docs/FROM_REDIS.md.
INTENDED_DIFFERENCES: Final[Mapping[str, Callable[[Request, bytes, bytes], bool]]] = {
    "Error messages": _is_repeated,
    "Decimal numbers": _is_rounded,
    "Negative zero": _is_zero,
    "Requests with two mistakes": _is_earlier,
    "DUMP and RESTORE": lambda *case: _is_careful_restore(*case) or _is_older_dump(*case),
    "Cursors": _is_odd_cursor,
    "ACL LIST": _lacks_sanitize_flag,
    "COMMAND INFO": _is_short_table,
    "Limits": lambda _, ours, theirs: ours[:1] == _ERROR and ours.endswith(b"at most\r\n"),
}


# ---- Replies -----------------------------------------------------------------------------------


def elements_of(reply: bytes) -> list[bytes]:
    found = []
    at = reply.index(b"\r\n") + 2
    while at < len(reply):
        end = reply_end(reply, at)
        found.append(reply[at:end])
        at = end
    return found


# ---- Shorter histories -------------------------------------------------------------------------


def shrink(difference: Difference, compare: Callable[[History], Difference | None]) -> Difference:
    """Remove requests from the history for as long as some difference remains."""
    size = len(difference.history.requests) // 2
    while size:
        history = difference.history
        for start in range(0, len(history.requests), size):
            rest = [*history.requests[:start], *history.requests[start + size :]]
            if rest and (smaller := compare(history._replace(requests=rest))):
                difference = smaller
                break
        else:
            size //= 2
    return difference
