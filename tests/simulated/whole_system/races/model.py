"""A small model of Redis, for the commands of ``vocabulary.py``. It shares no code with the product.

Rule 1: the model has no clock. An expiry has a window of time, and the search decides when in that
window it happens. It happens once, so what has expired stays expired.
Rule 2: the model has no version numbers. It remembers which write made each value, and learns the
numbers from the replies. For each key, a number names one write, and a write has one number.
Rule 3: EXEC fails if, and only if, a watched key was written or has expired since WATCH. Where
versions of Redis differ, either reply is right.
Rule 4: an expired hash field is *purged* some time later, which is a write, as in Redis. Only the
purge gives the hash a new version, but EXEC and CAS fail from the expiry on (ADR 70).
"""

import math
from collections.abc import Iterator
from copy import copy
from enum import IntEnum
from typing import NamedTuple, Self

from tests.simulated.whole_system.races.requests import (
    Action,
    Command,
    Failed,
    Request,
    Transaction,
)

Place = tuple[int, str]  # A database and a key.


class Window(NamedTuple):
    earliest_s: float
    latest_s: float


class Stream(NamedTuple):
    entries: tuple[tuple[int, str], ...] = ()  # The entry (n, value) has the id 1-n.
    next_id: int = 0
    next_unread_id: int | None = None  # That of the only consumer group, if it exists.


class Field(NamedTuple):
    name: str
    value: str
    expiry: Window | None = None


class Entry(NamedTuple):
    type: str
    value: str | tuple[str, ...] | tuple[Field, ...] | Stream
    expiry: Window | None = None
    write: tuple = ()  # Identifies the write that has made this value.
    unpurged: tuple[str, ...] = ()  # The fields that have expired, but are not purged yet.


class Watch(IntEnum):
    UNCHANGED, PERHAPS_CHANGED, CHANGED = range(3)


class Version(NamedTuple):
    """Stands in a reply for the version number of a write."""

    place: Place
    write: tuple

    def __repr__(self) -> str:
        return "<the version of its last write>"


class _CommandError(Exception):
    pass


class Model:
    """The databases and the watched keys. The public methods return changed copies."""

    def __init__(self, clock_error_s: float) -> None:
        self._clock_error_s = clock_error_s
        self._entries: dict[Place, Entry] = {}
        self._watches: dict[tuple[str, Place], Watch] = {}  # Keyed by connection and place.
        self._numbers: dict[Version, int] = {}
        self._unpurged_hash_count = 0  # Of hashes whose fields have all expired.

    def freeze(self) -> tuple:
        """Return a hashable value that is equal for equal states."""
        tables = self._entries, self._watches, self._numbers
        return *(frozenset(table.items()) for table in tables), self._unpurged_hash_count

    def _copy(self) -> Self:
        other = copy(self)
        other._entries, other._watches = {**self._entries}, {**self._watches}
        other._numbers = {**self._numbers}
        return other

    # ---- What happens without a request ----

    @property
    def next_deadline_s(self) -> float:
        """The time by which the next expiry must have happened."""
        return min((window.latest_s for *_, window in self._list_expiries()), default=math.inf)

    def _list_expiries(self) -> Iterator[tuple[Place, Field | None, Window]]:
        for place, entry in self._entries.items():
            if entry.expiry:
                yield place, None, entry.expiry
            if entry.type == "hash":
                yield from ((place, each, each.expiry) for each in entry.value if each.expiry)

    def expire_overdue(self, now_s: float) -> Self:
        """Return the state after all expiries that must have happened by this time."""
        after = self._copy()
        for place, field, window in self._list_expiries():
            if window.latest_s < now_s and place in after._entries:
                after._expire(place, field)
        return after

    def list_events(self, until_s: float) -> Iterator[tuple[str, Self]]:
        """Yield each event that can happen by this time, as a description and the next state."""
        for place, field, window in self._list_expiries():
            if window.earliest_s <= until_s:
                after = self._copy()
                after._expire(place, field)
                yield f"db{place[0]}: {place[1]}{f' {field.name}' if field else ''} expires", after
        for place in dict.fromkeys([*self._entries, *(place for _, place in self._watches)]):
            entry = self._entries.get(place)
            if entry.unpurged if entry else self._unpurged_hash_count:
                after = self._copy()
                after._purge(place)
                yield f"db{place[0]}: {place[1]} is purged", after

    def _expire(self, place: Place, field: Field | None) -> None:
        entry = self._entries[place]
        if field and (rest := tuple(each for each in entry.value if each != field)):
            self._store(place, entry._replace(value=rest, unpurged=(*entry.unpurged, field.name)))
        else:
            self._store(place, None)
            self._unpurged_hash_count += field is not None

    def _purge(self, place: Place) -> None:
        if entry := self._entries.get(place):
            write = *entry.write, "purge"
            self._store(place, entry._replace(write=write, unpurged=entry.unpurged[1:]))
        else:
            self._touch(place, Watch.PERHAPS_CHANGED)
            self._unpurged_hash_count -= 1

    # ---- Requests ----

    def apply(self, request: Request, number: int) -> tuple[Self | None, object]:
        """Return the next state and the model's reply. The state is None if the replies differ."""
        after = self._copy()
        after._request, after._database, after._write = request, request.database, (number, 0)
        is_aborted = isinstance(request.action, Transaction) and after._end_watches()
        reply = None if is_aborted else after._run(request.action)
        fits = not request.is_answered or after._match(reply, request.reply)
        return after if fits else None, reply

    def _end_watches(self) -> bool:
        """Forget the connection's watched keys, and return whether its EXEC fails."""
        request = self._request
        own = [each for each in self._watches if each[0] == request.connection]
        worst = max((self._watches.pop(each) for each in own), default=None)
        may_abort = worst is Watch.PERHAPS_CHANGED or (request.may_abort and worst is not None)
        has_aborted = request.is_answered and request.reply is None
        return worst is Watch.CHANGED or (may_abort and has_aborted)

    def _run(self, action: Action) -> object:
        if not isinstance(action, Command):
            database = self._database
            replies = [self._run(part) for part in action.parts]
            self._database = database
            return replies
        self._write = self._write[0], self._write[1] + 1
        try:
            return getattr(self, f"_run_{action[0].lower()}")(*action[1:])
        except _CommandError as error:
            return Failed(*error.args)

    def _match(self, expected: object, reply: object) -> bool:
        """Compare two replies, and learn the version numbers in them."""
        if isinstance(expected, Version):
            numbers = self._numbers
            others = (n for v, n in numbers.items() if v.place == expected.place and v != expected)
            return (
                isinstance(reply, int)
                and reply not in others
                and numbers.setdefault(expected, reply) == reply
            )
        if isinstance(expected, range):
            return isinstance(reply, int) and reply in expected
        if isinstance(expected, set):
            return isinstance(reply, list) and sorted(reply) == sorted(expected)
        if isinstance(expected, dict) and isinstance(reply, list):
            return sorted(zip(reply[::2], reply[1::2], strict=False)) == sorted(expected.items())
        if isinstance(expected, list) and isinstance(reply, list):
            return len(expected) == len(reply) and all(map(self._match, expected, reply))
        return expected == reply

    # ---- Helpers of the commands ----

    def _find(self, key: str, type_: str = "") -> Entry | None:
        entry = self._entries.get((self._database, key))
        if entry and type_ and entry.type != type_:
            raise _CommandError("WRONGTYPE")
        return entry

    def _read(self, key: str, type_: str, default: object = ()):
        entry = self._find(key, type_)
        return entry.value if entry else default

    def _touch(self, place: Place, how: Watch = Watch.CHANGED) -> None:
        for watch, state in self._watches.items():
            if watch[1] == place:
                self._watches[watch] = max(state, how)

    def _store(self, place: Place, entry: Entry | None) -> None:
        self._touch(place)
        if entry:
            self._entries[place] = entry
        else:
            self._entries.pop(place, None)

    def _put(self, key: str, entry: Entry | None, database: int | None = None) -> None:
        place = self._database if database is None else database, key
        self._store(place, entry and entry._replace(write=self._write))

    def _update(self, key: str, type_: str, value: object) -> None:
        """Change a key's value, but not its expiry. An empty list or hash is deleted."""
        old = self._find(key) or Entry(type_, value)
        self._put(key, old._replace(value=value) if value else None)

    def _window_after(self, ttl_ms: int) -> Window:
        request, error_s = self._request, self._clock_error_s
        ttl_s = ttl_ms / 1000
        return Window(request.began_s + ttl_s - error_s, request.ended_s + ttl_s + error_s)

    # ---- Connections and databases ----

    def _run_select(self, database: int) -> str:
        self._database = database
        return "OK"

    def _run_watch(self, *keys: str) -> str:
        for key in keys:
            watch = self._request.connection, (self._database, key)
            self._watches.setdefault(watch, Watch.UNCHANGED)
        return "OK"

    def _run_unwatch(self) -> str:
        self._end_watches()
        return "OK"

    def _run_keys(self, pattern: str) -> set[str]:
        """The pattern must match all keys of the round."""
        return {key for database, key in self._entries if database == self._database}

    def _run_flushdb(self) -> str:
        for key in self._run_keys("*"):
            self._put(key, None)
        return "OK"

    def _run_swapdb(self, first: int, second: int) -> str:
        other, before = {first: second, second: first}, self._entries
        self._entries = {(other[database], key): each for (database, key), each in before.items()}
        for place in *before, *self._entries:
            self._touch(place)
        return "OK"

    # ---- Keys of any type ----

    def _run_exists(self, *keys: str) -> int:
        return sum(self._find(key) is not None for key in keys)

    def _run_type(self, key: str) -> str:
        return entry.type if (entry := self._find(key)) else "none"

    def _run_del(self, key: str) -> int:
        if self._find(key) is None:
            return 0
        self._put(key, None)
        return 1

    def _run_rename(self, key: str, new_key: str) -> str:
        if (entry := self._find(key)) is None:
            raise _CommandError("no such key")
        self._put(key, None)
        self._put(new_key, entry)
        return "OK"

    def _run_copy(self, key: str, new_key: str, _replace: str) -> int:
        if entry := self._find(key):
            self._put(new_key, entry)
        return int(entry is not None)

    def _run_move(self, key: str, database: int) -> int:
        if (entry := self._find(key)) is None or (database, key) in self._entries:
            return 0
        self._put(key, None)
        self._put(key, entry, database)
        return 1

    def _run_pexpire(self, key: str, ttl_ms: int) -> int:
        if entry := self._find(key):
            expiry = self._window_after(ttl_ms)
            self._put(key, entry._replace(expiry=expiry) if ttl_ms > 0 else None)
        return int(entry is not None)

    def _run_pexpireat(self, key: str, _past_ms: int) -> int:
        return self._run_del(key)

    def _run_persist(self, key: str) -> int:
        if not ((entry := self._find(key)) and entry.expiry):
            return 0
        self._put(key, entry._replace(expiry=None))
        return 1

    def _run_pttl(self, key: str) -> int | range:
        if (entry := self._find(key)) is None:
            return -2
        return range(1 << 62) if entry.expiry else -1

    def _run_gets(self, key: str) -> list | None:
        if (entry := self._find(key)) is None:
            return None
        readers = {"string": self._run_get, "list": self._run_lrange}
        readers |= {"hash": self._run_hgetall, "stream": self._run_xrange}
        return [readers[entry.type](key), Version((self._database, key), entry.write)]

    def _run_cas(self, key: str, expected: int, value: str) -> Version:
        """``expected`` must be 0, or a version that an earlier reply has given for this key."""
        place, entry = (self._database, key), self._find(key)
        if entry and entry.unpurged:
            self._purge(place)
            raise _CommandError("MISMATCH")
        if expected != (self._numbers.get(Version(place, entry.write)) if entry else 0):
            raise _CommandError("MISMATCH")
        self._put(key, Entry("string", value))
        return Version(place, self._write)

    # ---- Strings ----

    def _run_get(self, key: str) -> str | None:
        return self._read(key, "string", None)

    def _run_set(self, key: str, value: str, option: str = "", time_ms: int = 0) -> str | None:
        old = self._find(key)
        if (option == "NX" and old) or (option == "XX" and not old):
            return None
        if option != "PXAT":
            expiries = {"PX": self._window_after(time_ms), "KEEPTTL": old and old.expiry}
            self._put(key, Entry("string", value, expiries.get(option)))
        elif not self._run_del(key):
            # The time is in the past. Redis 7 creates the key for a moment, and Redis 8 does not.
            self._touch((self._database, key), Watch.PERHAPS_CHANGED)
        return "OK"

    def _run_mget(self, *keys: str) -> list[str | None]:
        entries = map(self._find, keys)
        return [each.value if each and each.type == "string" else None for each in entries]

    def _run_mset(self, *pairs: str) -> str:
        for key, value in zip(pairs[::2], pairs[1::2], strict=True):
            self._run_set(key, value)
        return "OK"

    def _run_getex(self, key: str, _persist: str) -> str | None:
        value = self._run_get(key)
        self._run_persist(key)
        return value

    def _run_getdel(self, key: str) -> str | None:
        value = self._run_get(key)
        self._run_del(key)
        return value

    def _run_incr(self, key: str) -> int:
        self._update(key, "string", str(value := int(self._read(key, "string", 0)) + 1))
        return value

    def _run_append(self, key: str, suffix: str) -> int:
        self._update(key, "string", value := self._read(key, "string", "") + suffix)
        return len(value)

    # ---- Lists ----

    def _run_lrange(self, key: str, *_all: int) -> list[str]:
        return [*self._read(key, "list")]

    def _run_rpush(self, key: str, element: str) -> int:
        self._update(key, "list", elements := (*self._read(key, "list"), element))
        return len(elements)

    def _run_lpop(self, key: str) -> str | None:
        if not (elements := self._read(key, "list")):
            return None
        self._update(key, "list", elements[1:])
        return elements[0]

    def _run_blpop(self, key: str, _timeout: str) -> list[str] | None:
        """A pop that has waited takes effect at its end, and one that times out at its start."""
        return (element := self._run_lpop(key)) and [key, element]

    def _run_lmove(self, key: str, destination: str, *_left_right: str) -> str | None:
        if not self._find(key, "list"):
            return None
        self._find(destination, "list")
        self._run_rpush(destination, element := self._run_lpop(key))
        return element

    _run_blmove = _run_lmove

    # ---- Hashes ----

    def _find_field(self, key: str, name: str) -> Field | None:
        return next((each for each in self._read(key, "hash") if each.name == name), None)

    def _put_field(self, key: str, name: str, field: Field | None) -> None:
        others = [each for each in self._read(key, "hash") if each.name != name]
        self._update(key, "hash", tuple(sorted([*others, field] if field else others)))

    def _run_hgetall(self, key: str) -> dict[str, str]:
        return {each.name: each.value for each in self._read(key, "hash")}

    def _run_hget(self, key: str, name: str) -> str | None:
        return self._run_hgetall(key).get(name)

    def _run_hlen(self, key: str) -> int:
        return len(self._run_hgetall(key))

    def _run_hset(self, key: str, name: str, value: str) -> int:
        is_new = self._find_field(key, name) is None
        self._put_field(key, name, Field(name, value))
        entry = self._find(key)
        self._put(key, entry._replace(unpurged=tuple(n for n in entry.unpurged if n != name)))
        return int(is_new)

    def _run_hsetnx(self, key: str, name: str, value: str) -> int:
        return 0 if self._find_field(key, name) else self._run_hset(key, name, value)

    def _run_hdel(self, key: str, name: str) -> int:
        if self._find_field(key, name) is None:
            return 0
        self._put_field(key, name, None)
        return 1

    def _run_hpexpire(self, key: str, ttl_ms: int, _fields: str, _one: int, name: str) -> list[int]:
        if (field := self._find_field(key, name)) is None:
            return [-2]
        field = field._replace(expiry=self._window_after(ttl_ms))
        self._put_field(key, name, field if ttl_ms else None)
        return [1 if ttl_ms else 2]

    def _run_hpersist(self, key: str, _fields: str, _one: int, name: str) -> list[int]:
        if not ((field := self._find_field(key, name)) and field.expiry):
            return [-1 if field else -2]
        self._put_field(key, name, field._replace(expiry=None))
        return [1]

    def _run_hgetex(self, key: str, _persist: str, *fields: object) -> list[str | None]:
        self._run_hpersist(key, *fields)
        return [self._run_hget(key, fields[-1])]

    # ---- Streams ----

    def _run_xrange(self, key: str, *_all: str) -> list:
        return [
            [f"1-{n}", ["f", value]] for n, value in self._read(key, "stream", Stream()).entries
        ]

    def _run_xread(self, *args: object) -> list | None:
        entries = self._run_xrange(key := args[-2])
        return [[key, entries]] if entries else None

    def _run_xadd(self, key: str, _next_id: str, _field: str, value: str) -> str:
        stream = self._read(key, "stream", Stream())
        entries = *stream.entries, (stream.next_id, value)
        self._update(key, "stream", stream._replace(entries=entries, next_id=stream.next_id + 1))
        return f"1-{stream.next_id}"

    def _run_xtrim(self, key: str, _maxlen: str, length: int) -> int:
        stream = self._read(key, "stream", Stream())
        if count := max(0, len(stream.entries) - length):
            self._update(key, "stream", stream._replace(entries=stream.entries[count:]))
        return count

    def _move_group(self, key: str, next_unread_id: int | None) -> None:
        """Change the consumer group. That is no change of the key for WATCH, or for its version."""
        entry = self._find(key)
        stream = entry.value._replace(next_unread_id=next_unread_id)
        self._entries[self._database, key] = entry._replace(value=stream)

    def _run_xgroup(self, subcommand: str, key: str, *_group_and_start: str) -> str | int:
        if (stream := self._read(key, "stream", None)) is None:
            raise _CommandError("requires the key to exist")
        has_group = stream.next_unread_id is not None
        if subcommand == "DESTROY":
            self._move_group(key, None)
            return int(has_group)
        if has_group:
            raise _CommandError("BUSYGROUP")
        self._move_group(key, 0)
        return "OK"

    def _run_xreadgroup(self, *args: object) -> list | None:
        key = args[-2]
        stream = self._read(key, "stream", Stream())
        if stream.next_unread_id is None:
            raise _CommandError("NOGROUP")
        for number, value in stream.entries:
            if number >= stream.next_unread_id:
                self._move_group(key, number + 1)
                return [[key, [[f"1-{number}", ["f", value]]]]]
        return None
