"""Keyspace notifications: messages about changes of keys.

As in Redis, the setting ``notify-keyspace-events`` is a string of letters that selects the
messages. K and E select the channels: ``__keyspace@0__:KEY`` gets the name of the event, and
``__keyevent@0__:EVENT`` the name of the key. Each other letter selects a class of events, such as
those on lists.

This module does no I/O. Commands record their events while they run
(``kvstore/store/data/engine/keyspace.py``). ``kvstore/node/feeds/feeds.py`` publishes the events after the
commit, in the order of the log.
"""

from collections.abc import Iterable, Iterator, Mapping
from types import MappingProxyType
from typing import Final

CHANNEL_PREFIX: Final = b"__key"  # shared by keyspace and keyevent channels
_ALL: Final = "g$lshzxetd"  # the classes that the letter A stands for
_LETTERS: Final = f"{_ALL}nKE"

# The events of each class. Any event that is not listed is in the class of strings, "$".
_EVENTS: Final = {
    "g": "del expire persist restore copy_to rename_from rename_to move_from move_to",
    "l": "lpush rpush lpop rpop linsert lset lrem ltrim sortstore",
    "s": "sadd srem spop sinterstore sunionstore sdiffstore",
    "h": "hset hdel hincrby hincrbyfloat hexpire hpersist hexpired",
    "z": "zadd zincr zrem zremrangebyrank zremrangebyscore zremrangebylex zpopmin zpopmax zrangestore "
    "zunionstore zinterstore zdiffstore geosearchstore georadiusstore",
    "t": "xadd xdel xtrim xsetid xgroup-create xgroup-setid xgroup-destroy xgroup-createconsumer "
    "xgroup-delconsumer",
    "x": "expired",
    "e": "evicted",
    "n": "new",
}
_CLASSES: Final[Mapping[str, str]] = MappingProxyType(
    {name: letter for letter, names in _EVENTS.items() for name in names.split()}
)


def parse_event_classes(text: str) -> str:
    """Parse a value of notify-keyspace-events into its letters in Redis' order. Raises ValueError."""
    if "m" in text:
        raise ValueError("m is not supported: reads cause no events")
    if not set(text) <= set(f"A{_LETTERS}"):
        raise ValueError("Invalid event class character. Use 'Ag$lshzxeKEtmdn'.")
    letters = text.replace("A", _ALL)
    return "".join(letter for letter in _LETTERS if letter in letters)


def format_event_classes(classes: str) -> str:
    """Format the result of ``parse_event_classes`` as Redis shows it."""
    return classes.replace(_ALL, "A")


def event_messages(
    events: Iterable[tuple[str, int, bytes]], classes: str
) -> Iterator[tuple[bytes, bytes]]:
    """Yield (channel, message) for each event whose class is enabled."""
    for name, database, key in events:
        if _CLASSES.get(name, "$") not in classes:
            continue
        if "K" in classes:
            yield b"__keyspace@%d__:%b" % (database, key), name.encode()
        if "E" in classes:
            yield b"__keyevent@%d__:%b" % (database, name.encode()), key
