"""Sends the pipelines of ``mixes.py`` to Redis and to this store, and shrinks one that differs.

Redis gets one command at a time, which shows the command that each reply belongs to. This store
gets the whole pipeline, at once or in pieces, and the client reads only after the last piece.

Rule: all replies must be equal and in the same order, and so must the data afterwards. The
exceptions are in ``_reply_difference`` and ``_comparable``.
"""

import re
import socket
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import accumulate, pairwise, zip_longest
from random import Random
from typing import Final, NamedTuple

from tests.compatibility.redis_replies import mixes
from tests.compatibility.redis_replies.comparison import elements_of
from tests.compatibility.redis_replies.pipelines import LIBRARY, Args, encoded
from tests.compatibility.redis_replies.servers import Address, Connection, reply_end
from tests.support.processes.cluster import ANSWER_S

SHRINK_S_MAX: Final = 30.0
_SHOWN_COMMANDS_MAX: Final = 40
_MARK: Final = "the-last-reply"
# These commands end any transaction and subscription. The reply to the last one is recognizable.
_ENDING: Final = ("DISCARD",), ("UNSUBSCRIBE",), ("PUNSUBSCRIBE",), ("ECHO", _MARK)
_FIRST_DATA: Final = (
    *(("MSET", "text", "old", "count", 0), ("RPUSH", "list", "a", "b"), ("HSET", "hash", "a", 0)),
    *(("SADD", "set", "a", "b"), ("SADD", "set2", "b"), ("ZADD", "zset", 0, "a")),
)
_MESSAGE: Final = re.compile(rb">\d\r\n\$\d\r\np?message\r\n")


class Case(NamedTuple):
    """One client's pipeline, and how it is sent."""

    client: int
    protocol: int
    commands: Sequence[Args]
    pieces_seed: int | None  # None if the pipeline is sent whole.


def compare(seed: int, redis: Address, ours: Address, clients_count: int = 1) -> str:
    """Run a seed's pipelines, one for each concurrent client. Describe a difference, or return ""."""
    cases = [_case_of(seed, client) for client in range(clients_count)]
    for case, difference in zip(cases, _run(cases, redis, ours), strict=True):
        if difference:
            return f"seed {seed}, {_describe(*_shrink(case, difference, redis, ours))}"
    return ""


def _case_of(seed: int, client: int) -> Case:
    random = Random(f"mix {seed} {client}")
    protocol, pieces_seed = 2 + (seed + client) % 2, seed if seed % 4 >= 2 else None
    return Case(client, protocol, mixes.generate(random, client), pieces_seed)


def _run(cases: Sequence[Case], redis: Address, ours: Address) -> list[str]:
    """Return the first difference of each case, or "" for a case that has none."""
    for address in (redis, ours):
        _reset(address, cases)
    with ThreadPoolExecutor(len(cases)) as threads:
        found = [*threads.map(lambda case: _send_pipeline(ours, case), cases)]
    return [
        _reply_difference([*_send_singly(redis, case)], replies)
        or _data_difference(case, redis, ours)
        for case, replies in zip(cases, found, strict=True)
    ]


# ---- Sending ----


def _ask(address: Address, commands: Sequence[Args]) -> list[bytes]:
    with Connection(address, 2) as connection:
        return connection.ask(encoded(commands), len(commands))


def _reset(address: Address, cases: Sequence[Case]) -> None:
    commands = [("FLUSHALL",), ("SCRIPT", "FLUSH"), ("FUNCTION", "LOAD", "REPLACE", LIBRARY)]
    commands += (("SCRIPT", "LOAD", code) for code in mixes.SCRIPTS)
    for case in cases:
        commands += (("SELECT", mixes.databases_of(case.client)[0]), *_FIRST_DATA)
    replies = _ask(address, commands)
    assert all(reply[:1] in b"+:$" for reply in replies), replies


def _opening(case: Case) -> list[Args]:
    return [("HELLO", case.protocol), ("SELECT", mixes.databases_of(case.client)[0])]


def _send_singly(redis: Address, case: Case) -> Iterator[tuple[Args, list[bytes]]]:
    """Yield each command with all that Redis sends in response."""
    with Connection(redis, case.protocol) as connection:
        connection.ask(encoded(_opening(case)), 2)
        for args in (*case.commands, *_ENDING):
            replies = connection.ask(encoded([args]))
            while _MESSAGE.match(replies[-1]):
                replies += connection.ask(b"")
            if args[0] in mixes.SUBSCRIPTIONS:  # The number of replies depends on the channels.
                connection.ask(encoded([("PING", _MARK)]), 0)
                while _MARK.encode() not in (reply := connection.ask(b"")[0]):
                    replies.append(reply)
            yield args, replies


def _send_pipeline(ours: Address, case: Case) -> list[bytes]:
    """Return the replies up to the last one, or up to a timeout or the end of the connection."""
    replies: list[bytes] = []
    with socket.create_connection(ours, ANSWER_S) as sock, suppress(OSError):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        received = _receive(sock)
        sock.sendall(encoded(_opening(case)))
        next(received), next(received)
        for piece, pause_s in _pieces(case):
            sock.sendall(piece)
            time.sleep(pause_s)  # The next piece arrives before, during or after a commit.
        sock.sendall(encoded(_ENDING))
        for reply in received:
            replies.append(reply)
            if _MARK.encode() in reply:
                break
    return replies


def _receive(sock: socket.socket) -> Iterator[bytes]:
    buffer = b""
    while data := sock.recv(65536):
        buffer += data
        while end := reply_end(buffer, 0):
            yield buffer[:end]
            buffer = buffer[end:]
    raise ConnectionResetError


def _pieces(case: Case) -> Iterator[tuple[bytes, float]]:
    """Yield the pieces of the pipeline, each with the pause that follows it."""
    data = encoded(case.commands)
    if case.pieces_seed is None:
        yield data, 0.002
        return
    random = Random(case.pieces_seed)
    between_commands = [*accumulate(len(encoded([args])) for args in case.commands)]
    places = random.choice((between_commands, between_commands, range(len(data))))
    cuts = random.sample(places, min(len(places), random.choice((1, 3, 10, 30))))
    for start, end in pairwise([0, *sorted(cuts), len(data)]):
        yield data[start:end], random.choice((0, 0.0002, 0.001, 0.004))


# ---- Comparing ----


def _reply_difference(wanted: Sequence[tuple[Args, list[bytes]]], found: Sequence[bytes]) -> str:
    """Describe the first reply that differs.

    A client's messages to itself are compared apart from its replies, because Redis 7.0 sends a
    message before the reply to PUBLISH, and Redis 7.2 after it.
    """
    replies = (reply for reply in found if not _MESSAGE.match(reply))
    queued: list[Args] = []
    for number, (args, all_theirs) in enumerate(wanted, 1):
        theirs = [reply for reply in all_theirs if not _MESSAGE.match(reply)]
        ours = [next(replies, b"(no reply)") for _ in theirs]
        both = ours[0] + theirs[0]
        if ours[0][:1] == theirs[0][:1] == b"-" and b"are allowed in this context" in both:
            continue  # Both have refused a subscriber's command, but the wording may differ.
        if _comparable_replies(args, ours, queued) != _comparable_replies(args, theirs, queued):
            return _contrast(f"command {number}, {_show(args)}", ours, theirs)
        if theirs == [b"+QUEUED\r\n"]:
            queued.append(args)
        elif args[0] in ("EXEC", "DISCARD"):
            queued = []
    theirs = [reply for _, each in wanted for reply in each if _MESSAGE.match(reply)]
    ours = [*filter(_MESSAGE.match, found)]
    return "" if ours == theirs else _contrast("the messages", ours, theirs)


def _data_difference(case: Case, redis: Address, ours: Address) -> str:
    reads: list[Args] = []
    for database in mixes.databases_of(case.client):
        reads += (("SELECT", database), ("KEYS", "*"))
        for key in mixes.KEYS:  # A key may have any type, so try a read for each type.
            reads += (("GET", key), ("LRANGE", key, 0, -1), ("HGETALL", key), ("SMEMBERS", key))
            reads += (("ZRANGE", key, 0, -1, "WITHSCORES"), ("TTL", key))
    reads = [("MULTI",), *reads, ("EXEC",)]
    found, wanted = (elements_of(_ask(address, reads)[-1]) for address in (ours, redis))
    for args, our, their in zip(reads[1:-1], found, wanted, strict=True):
        if _comparable(args, our) != _comparable(args, their):
            return _contrast(f"the data afterwards, {_show(args)}", [our], [their])
    return ""


def _comparable_replies(args: Args, replies: Sequence[bytes], queued: Sequence[Args]) -> object:
    if args[0] == "EXEC" and queued and re.match(rb"\*\d", replies[0]):
        pairs = zip_longest(queued, elements_of(replies[0]), fillvalue=b"?")
        return [_comparable(*pair) for pair in pairs]
    if args in (("UNSUBSCRIBE",), ("PUNSUBSCRIBE",)):
        # The channels come in any order, but the counts go down.
        parts = [reply.rpartition(b":") for reply in replies]
        return sorted(part[0] for part in parts), [part[2] for part in parts]
    return [_comparable(args, reply) for reply in replies]


def _comparable(args: Args, reply: bytes) -> object:
    """Return a reply without what two correct servers may answer differently."""
    if reply[:1] not in b":$*~%" or reply[1:2] == b"-":  # An error, a status, a null or no TTL.
        return reply
    match args[0]:
        case "TTL" | "WAIT" | "MEMORY" | "OBJECT" | "RANDOMKEY":
            return reply[:1]
        case "TIME":
            return re.sub(rb"\$\d+\r\n\d+", b"", reply)
        case "KEYS" | "SMEMBERS" | "SINTER":
            return reply[:1], _sorted(reply, 1)
        case "HGETALL":
            return reply[:1], _sorted(reply, 2)
        case "SCAN" | "SSCAN" | "HSCAN" if reply.startswith(b"*2\r\n$1\r\n0\r\n*"):
            return _sorted(elements_of(reply)[1], 2 if args[0] == "HSCAN" else 1)
    return reply


def _sorted(reply: bytes, size: int) -> object:
    if reply[:1] in b":$":
        return reply
    elements = elements_of(reply)
    return sorted(elements[at : at + size] for at in range(0, len(elements), size))


# ---- Reporting ----


def _shrink(case: Case, difference: str, redis: Address, ours: Address) -> tuple[Case, str]:
    """Remove commands for as long as a difference remains, with no other client running."""
    deadline_s = time.monotonic() + SHRINK_S_MAX

    def try_instead(simpler: Case) -> bool:
        nonlocal case, difference
        if time.monotonic() > deadline_s or not (found := _run([simpler], redis, ours)[0]):
            return False
        case, difference = simpler, found
        return True

    if not (try_instead(case._replace(pieces_seed=None)) or try_instead(case)):
        return case, f"{difference}\n  A second run, without other clients, did not show it."
    try_instead(case._replace(commands=case.commands[: _end_of(case, difference)]))
    size = len(case.commands)
    while size := size // 2:
        for start in reversed(range(0, len(case.commands), size)):
            rest = [*case.commands[:start], *case.commands[start + size :]]
            try_instead(case._replace(commands=mixes.without_known_differences(rest)))
    return case, difference


def _end_of(case: Case, difference: str) -> int:
    """Return the number of commands up to and including the one whose reply differs."""
    return int(at[1]) if (at := re.match(r"  command (\d+)", difference)) else len(case.commands)


def _describe(case: Case, difference: str) -> str:
    sent = "whole" if case.pieces_seed is None else "in pieces"
    lines = [f"  {number:4} {_show(args)}" for number, args in enumerate(case.commands, 1)]
    end = _end_of(case, difference)
    shown = lines[max(0, end - _SHOWN_COMMANDS_MAX) : end + _SHOWN_COMMANDS_MAX // 4]
    title = f"client {case.client}, RESP{case.protocol}, {len(lines)} commands, sent {sent}"
    return "\n".join([title, *shown, difference])


def _contrast(what: str, ours: Sequence[bytes], theirs: Sequence[bytes]) -> str:
    return f"  {what}:\n    ours   {b''.join(ours)!r}\n    Redis' {b''.join(theirs)!r}"


def _show(args: Args) -> str:
    return " ".join(f'"{arg}"' if " " in str(arg) else str(arg) for arg in args)
