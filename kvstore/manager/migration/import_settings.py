"""Brings the settings of a running Redis that change what its clients see.

Rule 1: a value that the user has set in this cluster stays, even if it equals the default.

Rule 2: every setting that was changed in Redis is either carried, or named with what to do.

``maxmemory`` is never carried, because the same keys take more memory here.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final, cast

from kvstore.client import KVStoreClient
from kvstore.errors import AccessError, BadRequestError, KVError
from kvstore.manager.migration.import_source import ImportSource
from kvstore.protocol.arguments import decode_arg
from kvstore.protocol.keyspace_events import parse_event_classes
from kvstore.protocol.replies import Reply
from kvstore.settings.buffer_limits import parse_limits
from kvstore.text.units import format_bytes

_EVENTS: Final = "notify-keyspace-events"
_POLICY: Final = "maxmemory-policy"
_BUFFERS: Final = "client-output-buffer-limit"
_NORMAL_BUFFERS: Final = f"{_BUFFERS} normal"

# The settings that are carried, with their defaults in Redis.
CARRIED: Final = {
    _POLICY: "noeviction",
    _EVENTS: "",
    "timeout": "0",
    "tcp-keepalive": "300",
    _BUFFERS: "pubsub 33554432 8388608 60",
    "busy-reply-threshold": "5000",
    "tracking-table-max-keys": "1000000",
    "slowlog-log-slower-than": "10000",
    "slowlog-max-len": "128",
    "latency-monitor-threshold": "0",
}
# The settings that CONFIG SET can't give to all nodes, with their defaults in Redis and advice.
_NOT_CARRIED: Final = {
    "maxclients": ("10000", "Start the nodes with --max-clients"),
    "databases": ("16", "Start the nodes with --databases"),
    "proto-max-bulk-len": ("536870912", "--max-request-bytes limits a whole request here"),
    "client-query-buffer-limit": ("1073741824", "--max-request-bytes limits a request here"),
    _NORMAL_BUFFERS: ("0 0 0", "Normal clients share one limit here"),
    "maxmemory-clients": ("0", "maxmemory covers the clients' buffers here"),
    "min-replicas-to-write": ("0", "A write needs a majority here. For more copies, use WAIT"),
    "acl-pubsub-default": ("resetchannels", "Give new users the rule allchannels"),
    "acllog-max-len": ("128", "The nodes' logs have the refusals too"),
    "locale-collate": ("", "SORT ALPHA and scripts compare bytes here"),
}


def parse_config(reply: Reply) -> dict[str, str]:
    """Return the settings in a reply to ``CONFIG GET *``, or none if the command was refused."""
    if isinstance(reply, AccessError | BadRequestError):
        return {}
    if isinstance(reply, KVError):
        raise reply
    words = [decode_arg(word or b"") for word in cast(list[bytes | None], reply)]
    found = dict(zip(words[::2], words[1::2], strict=True))
    if "lua-time-limit" in found:  # Redis 6.2 has only this name.
        found["busy-reply-threshold"] = found["lua-time-limit"]
    limits = parse_limits(found.pop(_BUFFERS, "").encode())
    if "pubsub" in limits:
        found[_BUFFERS] = " ".join(map(str, ("pubsub", *limits["pubsub"])))
    if "normal" in limits:
        found[_NORMAL_BUFFERS] = " ".join(map(str, limits["normal"]))
    return found


class SettingsImport:
    """A comparison of both sides' settings. Its methods raise OSError and KVError."""

    def __init__(self, redis: ImportSource, client: KVStoreClient) -> None:
        self._client = client
        request = (b"CONFIG", b"GET", b"*")
        self._masters = [parse_config(*each.pipeline([request])) for each in redis.masters()]
        self._ours = parse_config(*client.execute_many([request]))
        self._given = _given_names(client)
        self._changes: dict[str, str] = {}
        self.notes: list[str] = []  # what the user has to know or do
        if not all(self._masters):
            self.notes.append(
                "The settings could not be checked, because Redis refuses CONFIG GET. Look up its "
                f"maxmemory, {_POLICY}, {_EVENTS} and timeout, and set them here with CONFIG SET."
            )
        elif not self._ours:
            self.notes.append(
                "The settings could not be checked, because this login may not run CONFIG GET "
                "here. Set KV_USER to an administrator, and run the same command."
            )
        else:
            self._compare_carried()
            self.notes += self._describe_not_carried()
            self.notes += self._describe_memory_limit()

    @property
    def is_redis_unprotected(self) -> bool:
        """Whether Redis has ``protected-mode no``, and this cluster has not."""
        return (
            "no" in self._values_of("protected-mode") and self._ours.get("protected-mode") != "no"
        )

    def apply(self) -> Iterator[str]:
        """Change the settings, and yield what to tell the user."""
        carried = []
        replies = self._client.execute_many(
            ("CONFIG", "SET", *each) for each in self._changes.items()
        )
        for (name, value), reply in zip(self._changes.items(), replies, strict=True):
            if isinstance(reply, AccessError | BadRequestError):
                yield f"{name} is {value!r} in Redis, and could not be set here: {reply}"
            elif isinstance(reply, KVError):
                raise reply
            else:
                carried.append(f"{name} {value!r}")
        if carried:
            yield f"Settings taken from Redis: {', '.join(carried)}."

    def _values_of(self, name: str) -> list[str]:
        """Return the different values that Redis' masters have for a setting."""
        return sorted({each[name] for each in self._masters if name in each})

    def _compare_carried(self) -> None:
        if hidden := [name for name in CARRIED if not self._values_of(name)]:
            self.notes.append(
                f"These settings could not be checked, because Redis hides them: {', '.join(hidden)}."
            )
        for name in CARRIED:
            match self._values_of(name):
                case [value]:
                    self._compare(name, self._supported_events(value) if name == _EVENTS else value)
                case [_, _, *_] as values:
                    self.notes.append(
                        f"Redis' masters differ in {name}: {_format_values(values)}. It stays "
                        f"{self._ours[name]!r} here. Choose a value with CONFIG SET."
                    )

    def _compare(self, name: str, theirs: str) -> None:
        ours = self._ours[name]
        if theirs == ours:
            return
        # Only the subscribers' buffers have another default here.
        default = "pubsub 33554432 0 0" if name == _BUFFERS else CARRIED[name]
        # A node of level 11 does not report which settings it was started with.
        if name in self._given or ours != default:
            self.notes.append(
                f"{name} is {theirs!r} in Redis, but stays {ours!r}, as it was set here. To change "
                f"that: CONFIG SET {name} {theirs!r}"
            )
        elif theirs != CARRIED[name]:
            self._changes[name] = theirs

    def _supported_events(self, letters: str) -> str:
        """Return the classes of keyspace events that exist here, and note the others."""
        supported = ""
        for letter in letters:
            with suppress(ValueError):
                parse_event_classes(letter)
                supported += letter
        if missing := "".join(letter for letter in letters if letter not in supported):
            self.notes.append(
                f"{_EVENTS} is {letters!r} in Redis, but events of the classes {missing!r} are "
                "never sent here. Check that no application waits for them."
            )
        return supported

    def _describe_not_carried(self) -> Iterator[str]:
        for name, (default, advice) in _NOT_CARRIED.items():
            ours = self._ours[name]
            if values := [each for each in self._values_of(name) if each not in (default, ours)]:
                yield (
                    f"{name} is {_format_values(values)} in Redis and {ours!r} here, and can't be "
                    f"carried. {advice}."
                )

    def _describe_memory_limit(self) -> Iterator[str]:
        # Each master of a Redis Cluster has only its share of the keys.
        theirs = sum(int(each.get("maxmemory", 0)) for each in self._masters)
        ours = int(self._ours["maxmemory"])
        if not theirs:
            return
        there = f"maxmemory is {format_bytes(theirs)} in Redis"
        if "maxmemory" in self._given and ours:
            if ours != theirs:
                yield f"{there}, but stays {format_bytes(ours)}, as it was set here."
            return
        evicts = self._changes.get(_POLICY, self._ours[_POLICY]) != "noeviction"
        yield (
            f"{there}. No limit is set here{', so no key is evicted' if evicts else ''}. Keys take "
            "more memory here, so look at used_memory in INFO, and then send CONFIG SET maxmemory "
            f"with {theirs} or more."
        )


def _given_names(client: KVStoreClient) -> set[str]:
    """Return the settings that CONFIG SET has changed, or that some node was started with."""
    names: set[str] = set()
    for status in filter(None, client.statuses().values()):
        names.update(cast(Mapping[str, str], status.get("config_set", {})))
        names.update(cast(list[str], status.get("config_given", [])))
    return names


def _format_values(values: Sequence[str]) -> str:
    return " or ".join(map(repr, values))
