"""Learns which keys change in a server, with CLIENT TRACKING in its broadcast mode.

Tracking names a key, but not its database. It reports a flush without names. It says nothing about
SWAPDB, XSETID and consumer groups, so these are noticed by the call counts of INFO commandstats.
"""

import time
from collections import Counter
from contextlib import ExitStack, closing
from typing import Final, NamedTuple, cast

from kvstore.client.node_connection import NodeConnection, expect_type
from kvstore.errors import KVError, NoPrimaryError
from kvstore.manager.migration.copying import StaleComparisonError
from kvstore.manager.migration.import_source import ImportSource
from kvstore.manager.migration.redis_connection import CONNECT_S
from kvstore.protocol.resp import encode_request

IDLE_TIMEOUT_S: Final = 10.0
# The stream commands that change nothing, or that tracking reports. Any other may be silent.
_HARMLESS: Final = {
    "xadd",
    "xdel",
    "xinfo",
    "xlen",
    "xpending",
    "xrange",
    "xread",
    "xrevrange",
    "xtrim",
}


class KeyTracker:
    """A connection on which one server sends the names of all keys that change."""

    def __init__(self, connection: NodeConnection) -> None:
        """Raises OSError, or KVError if the server refuses a command. The caller closes the link."""
        self._connection = connection
        deadline = time.monotonic() + IDLE_TIMEOUT_S
        own_id = b"%d" % expect_type(int, connection.ask([b"CLIENT", b"ID"], deadline))
        tracking = [b"CLIENT", b"TRACKING", b"ON", b"REDIRECT", own_id, b"BCAST"]
        expect_type(str, connection.ask(tracking, deadline))
        # The first names may arrive together with the confirmation, so ``fetch_names`` reads both.
        connection.send(encode_request([b"SUBSCRIBE", b"__redis__:invalidate"]), deadline)

    def fetch_names(self) -> set[bytes]:
        """Return the keys of all writes that were completed before this call, and after the last.

        Raises OSError, KVError, or StaleComparisonError after a flush.
        """
        names: set[bytes] = set()
        # Redis sends names at the end of an event loop iteration, so they may follow one PONG.
        for _ in range(2):
            self._connection.send(encode_request([b"PING"]), time.monotonic() + IDLE_TIMEOUT_S)
            is_answered = False
            while not is_answered:
                for push in self._connection.pushes(IDLE_TIMEOUT_S):
                    kind, *_, keys = expect_type(list, push)
                    is_answered |= kind == b"pong"
                    if kind == b"message" and keys is None:
                        raise StaleComparisonError(f"{self._connection.address} was flushed")
                    if kind == b"message":
                        names.update(cast("list[bytes]", keys))
        return names


class _Counters(NamedTuple):
    """What one master has counted since its statistics were reset."""

    calls: Counter[str]  # by command
    silent_stream_commands: int


class SourceChanges:
    """The changes in all masters of the source, from the moment when this object is created."""

    def __init__(self, redis: ImportSource, to_close: ExitStack) -> None:
        """Raises OSError or KVError. ``to_close`` gets the connections."""
        self._redis = redis
        self._layout = self._read_layout()
        self._counters = self._read_counters()
        self._trackers = [
            KeyTracker(
                to_close.enter_context(
                    closing(NodeConnection(master.address, CONNECT_S, master.login))
                )
            )
            for master in redis.masters()
        ]
        self._names: set[bytes] = set()
        self._has_stream_commands = False
        self.poll()

    def poll(self) -> None:
        """Collect the changes up to now. Redis drops a subscriber that does not read for long.

        Raises OSError, KVError or StaleComparisonError if some changes may be unknown.
        """
        for tracker in self._trackers:
            self._names |= tracker.fetch_names()
        if self._read_layout() != self._layout:
            raise StaleComparisonError("Redis was restarted, has failed over, or has moved slots")
        former, self._counters = self._counters, self._read_counters()
        for before, now in zip(former, self._counters, strict=True):
            # The total may have grown back since a reset, unlike the count of our own SUBSCRIBE.
            if before.calls - now.calls:
                raise StaleComparisonError("the statistics of Redis were reset")
            if now.calls["swapdb"] != before.calls["swapdb"]:
                raise StaleComparisonError("Redis has swapped two databases")
            self._has_stream_commands |= now.silent_stream_commands != before.silent_stream_commands

    @property
    def names_count(self) -> int:
        """How many changed keys were collected since the last ``take``."""
        return len(self._names)

    def take(self) -> tuple[set[bytes], bool]:
        """Return the keys changed since the last call, and whether any stream's groups may have."""
        self.poll()
        found = self._names, self._has_stream_commands
        self._names, self._has_stream_commands = set(), False
        return found

    def _read_layout(self) -> object:
        run_ids = self._redis.run_ids()
        return run_ids, [(shard.first, shard.last, shard.master) for shard in self._redis.shards]

    def _read_counters(self) -> list[_Counters]:
        found = []
        for master in self._redis.masters():
            info = master.info("replication")
            if info.get("role") == "slave":
                raise NoPrimaryError(
                    f"{master.address} is a replica of {info['master_host']}:{info['master_port']}, and may lack writes"
                )
            if self._redis.has_lost_replica(info):
                raise NoPrimaryError(
                    f"{master.address} has lost a replica, which may have become the master"
                )
            if not (calls := master.command_calls()):
                raise KVError("its INFO commandstats is empty")
            streams = [
                n
                for name, n in calls.items()
                if name[0] == "x" and name.partition("|")[0] not in _HARMLESS
            ]
            found.append(_Counters(Counter(calls), sum(streams)))
        return found
