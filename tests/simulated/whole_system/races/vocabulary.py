"""The commands from which rounds of races are drawn.

A *phrase* is one command, or several that are separated by semicolons. Many phrases undo their own
writes. A word in lower case that ``rounds.py`` knows is replaced, such as ``key`` or ``ttl``. After
``there:``, a command runs in the other database.
"""

from typing import NamedTuple


class Topic(NamedTuple):
    creations: tuple[str, ...] = ()
    reads: tuple[str, ...] = ()
    writes: tuple[str, ...] = ()
    weight: float = (
        1  # A race with an expiry needs more luck, so those topics are drawn more often.
    )


# fmt: off
TYPES = (
    Topic(
        ("SET key value",),
        ("GET key", "MGET key other"),
        ("SET key value", "SET key value NX", "SET key value XX", "APPEND key value", "GETDEL key",
         "SET key value; DEL key", "DEL key; SET key value", "SET key value PXAT 1",
         "MSET key value other value"),
    ),
    Topic(
        ("SET key value PX ttl",),
        ("GET key", "MGET key other", "PTTL key"),
        ("SET key value PX ttl", "SET key value NX", "SET key value KEEPTTL", "APPEND key value",
         "PEXPIRE key ttl", "PEXPIRE key 60000", "PERSIST key", "GETEX key PERSIST"),
        weight=1.5,
    ),
    Topic(
        ("RPUSH key value",),
        ("LRANGE key 0 -1",),
        ("RPUSH key value", "LPOP key", "RPUSH key value; LPOP key", "BLPOP key timeout_s",
         "LMOVE key other LEFT RIGHT", "LMOVE key other LEFT RIGHT; LMOVE other key LEFT RIGHT",
         "BLMOVE key other LEFT RIGHT timeout_s", "RPUSH key value; PEXPIRE key ttl"),
    ),
    Topic(
        ("HSET key field value",),
        ("HGET key field", "HGETALL key"),
        ("HSET key field value", "HDEL key field", "HSET key field value; HDEL key field",
         "HSETNX key field value", "HPEXPIRE key 0 FIELDS 1 field"),
    ),
    Topic(
        ("HSET key field value; HPEXPIRE key ttl FIELDS 1 field",
         "HSET key kept value; HSET key field value; HPEXPIRE key ttl FIELDS 1 field"),
        ("HGET key field", "HGETALL key", "HLEN key"),
        ("HSETNX key field value", "HPEXPIRE key ttl FIELDS 1 field",
         "HPEXPIRE key 60000 FIELDS 1 field", "HPERSIST key FIELDS 1 field",
         "HGETEX key PERSIST FIELDS 1 field"),
        weight=2.5,
    ),
    Topic(
        ("XADD key 1-* f value", "XADD key 1-* f value; XGROUP CREATE key g 0"),
        ("XRANGE key - +", "XREAD BLOCK timeout_ms STREAMS key 0"),
        ("XADD key 1-* f value", "XTRIM key MAXLEN 0", "XADD key 1-* f value; XTRIM key MAXLEN 0",
         "XREADGROUP GROUP g c COUNT 1 STREAMS key >", "XGROUP CREATE key g 0",
         "XGROUP DESTROY key g", "XREADGROUP GROUP g c COUNT 1 BLOCK timeout_ms STREAMS key >"),
    ),
)

# The phrases for keys of any type. ``create`` stands for a creation of the round's type.
ANY_TYPE = (
    Topic(
        reads=("EXISTS key other", "TYPE key"),
        writes=("DEL key", "create; DEL key", "RENAME key other", "COPY key other REPLACE",
                "RENAME key other; RENAME other key", "RENAME other key; RENAME key other"),
    ),
    Topic(
        reads=("EXISTS key", "PTTL key"),
        writes=("PEXPIRE key ttl", "PEXPIRE key -1", "PERSIST key", "create; PEXPIREAT key 1",
                "create; PEXPIRE key 1"),
    ),
    Topic(
        reads=("KEYS pattern", "there: EXISTS key"),
        writes=("MOVE key there", "MOVE key there; there: MOVE key here", "create; MOVE key there",
                "FLUSHDB", "create; FLUSHDB"),
    ),
    Topic(
        reads=("KEYS pattern",),
        writes=("SWAPDB here there", "SWAPDB here there; SWAPDB here there", "there: create"),
    ),
    Topic(
        reads=("GETS key",),
        writes=("CAS key version value", "create; GETS key"),
    ),
)
# fmt: on
