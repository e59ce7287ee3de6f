"""The expected verdicts of the limits matrix: the same as in Redis, except for ``DIFFERENCES``."""

import re
from collections.abc import Collection
from typing import Final, NamedTuple

from tests.cluster.limits.cells import Verdict
from tests.cluster.limits.columns import (
    DISK_FULL,
    DISK_LOW,
    MEMORY,
    NO_LIMIT,
    NOEVICTION,
    PAUSE_ALL,
    PAUSE_WRITE,
)
from tests.cluster.limits.redis_verdicts import recorded
from tests.cluster.limits.rows import Row

ALLOWED: Final = frozenset({Verdict.ALLOWED})
REFUSED: Final = frozenset({Verdict.REFUSED})
_NO_SPACE: Final = (*MEMORY, DISK_LOW)
_WITHOUT_SHEBANG: Final = "MULTI (EVAL|EVAL EVAL|command EVAL)"
_QUEUED: Final = r"( \(\d queued earlier\))?"


class Difference(NamedTuple):
    """Cases in which KV Store deliberately treats a resource limit differently from Redis."""

    columns: Collection[str]
    rows: Collection[str]  # Regular expressions that match whole row names.
    verdicts: frozenset[Verdict]
    reason: str


DIFFERENCES: Final = (
    Difference(
        (*_NO_SPACE, PAUSE_WRITE),
        ("BITFIELD string GET .*", "SORT list ALPHA", "GEORADIUS(BYMEMBER)? .* KM"),
        ALLOWED,
        "without the option that writes, the request is a read",
    ),
    Difference(
        (PAUSE_WRITE,),
        ("PFCOUNT hll",),
        ALLOWED,
        "it is a read; Redis writes the count into the value",
    ),
    Difference(
        _NO_SPACE,
        (f"(MULTI|{_WITHOUT_SHEBANG}): (read|delete){_QUEUED}",),
        ALLOWED,
        "a transaction that adds nothing runs, but for Celery's acknowledgment; Redis 7.0 queues "
        "no command at all at full memory",
    ),
    Difference(
        _NO_SPACE,
        ("B?LMOVE list .*", "B?RPOPLPUSH list .*"),
        ALLOWED,
        "a move adds no element, and workers take their jobs with it",
    ),
    Difference(
        _NO_SPACE,
        ("(BLMOVE|BRPOPLPUSH): blocks",),
        frozenset({Verdict.HELD}),
        "a move is allowed, so it may wait for an element",
    ),
    Difference(
        (NOEVICTION, DISK_LOW),
        ("BullMQ: finish",),
        REFUSED,
        "it would take the next job too, which fails if it has to write",
    ),
    Difference(
        _NO_SPACE,
        ("EVAL pcall: add, delete",),
        REFUSED,
        "a script that has caught a refusal is refused whole; in Redis it goes on to delete",
    ),
    Difference(
        _NO_SPACE,
        ("MULTI EVAL: delete( nothing)?, add",),
        ALLOWED,
        "the script runs as it does alone; Redis 7.0 refuses to queue it",
    ),
    Difference(
        _NO_SPACE,
        (f"MULTI (EVAL|command) EVAL: (delete( nothing)?, add|add, delete){_QUEUED}",),
        ALLOWED | REFUSED,
        "a transaction runs whole or not at all; Redis fails the script that adds, and runs the rest",
    ),
    Difference(
        (DISK_LOW,),
        ("(EVAL|FCALL) allow-oom: (add, delete|read, add)",),
        REFUSED,
        "allow-oom is about memory: it does not lift the disk's alarm for a script's first write",
    ),
    Difference(
        MEMORY,
        (f"(MULTI|{_WITHOUT_SHEBANG}): delete, publish{_QUEUED}",),
        ALLOWED,
        "a message takes no memory; Redis 7.0 queues no command at all at full memory",
    ),
    Difference(
        (DISK_LOW,),
        (f"MULTI EVAL: delete, publish{_QUEUED}",),
        ALLOWED,
        "a script that drains a queue may announce that",
    ),
    Difference(
        (DISK_LOW,),
        ("S?PUBLISH .*",),
        REFUSED,
        "a message takes space in the log",
    ),
    Difference(
        (DISK_FULL,),
        (
            "ACL (SET|DEL)USER .*",
            "CONFIG SET .*",
            "SCRIPT FLUSH",
            "CLIENT PAUSE .*",
            "HANDOVER STOP 1",
            "ONCE FENCE .*",
            "[PS]?SUBSCRIBE .*",
        ),
        REFUSED,
        "it holds for the whole cluster, so it needs an entry in the log",
    ),
    Difference(
        (PAUSE_WRITE, PAUSE_ALL),
        ("ONCE N?ACK .*",),
        ALLOWED,
        "it completes a pop that was made before the pause",
    ),
    Difference(
        (PAUSE_ALL,),
        (
            *("AUTH .*", "HELLO 2", "SELECT 1", "CLIENT SET(INFO|NAME) .*", "RESET", "QUIT"),
            *("ONCE (?!N?ACK).*", "CLIENT UNPAUSE", "COMMAND.*"),
        ),
        ALLOWED,
        "a pause outlasts restarts, so an operator must be able to connect and to end it",
    ),
    Difference(
        (PAUSE_ALL,),
        (
            *("STATUS", "TOP", "HELP", "FAILOVER", "REPLCONF .*"),
            *("CLUSTER.*", "SENTINEL .*", "MEMBER .*", "HANDOVER .*"),
        ),
        ALLOWED,
        "operators, other nodes and clients that search for the primary need it during a pause",
    ),
)


def as_in_redis(row: Row, column: str) -> frozenset[Verdict]:
    """Return the verdicts that are acceptable, given the recorded behavior of Redis.

    Redis has no disk limits. A nearly full disk must act like full memory, and a full disk may
    refuse the requests that CLIENT PAUSE WRITE would delay.
    """
    verdicts = recorded()[row.like or row.name]
    if column == DISK_FULL:
        unlimited = frozenset({Verdict(verdicts[NO_LIMIT])})
        return unlimited | REFUSED if verdicts[PAUSE_WRITE] == Verdict.HELD else unlimited
    return frozenset({Verdict(verdicts[NOEVICTION if column == DISK_LOW else column])})


def patterns(column: str) -> dict[str, Difference]:
    """Map each row pattern to its intended difference from Redis under this limit."""
    return {rows: each for each in DIFFERENCES if column in each.columns for rows in each.rows}


def expected(row: Row, column: str) -> frozenset[Verdict]:
    """Return the acceptable verdicts for a row under a limit."""
    found = (each for rows, each in patterns(column).items() if re.fullmatch(rows, row.name))
    difference = next(found, None)
    return difference.verdicts if difference else as_in_redis(row, column)
