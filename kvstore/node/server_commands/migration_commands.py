"""HANDOVER: the server side of ``kv-cluster move``, which migrates all keys to another store.

The tool copies the keys, pauses writes with HANDOVER STOP to copy the last changes, and redirects
the clients with HANDOVER FINISH. The pause and the redirect are part of the replicated state, so
they hold on all nodes and survive failovers. See ``kvstore/store/state/migration.py``.
"""

import json
import struct
import time
from collections.abc import Sequence
from typing import Final, NamedTuple, cast

from kvstore.errors import BadRequestError, BusyError, MismatchError
from kvstore.node.client_state.client import Client
from kvstore.node.server_commands.registration import handles
from kvstore.node.service.service import Service
from kvstore.protocol.arguments import parse_int
from kvstore.protocol.replies import OK, Argv, Reply
from kvstore.protocol.slot_map import parse_shards
from kvstore.store.commands.dispatch import COMMAND_FUNCTIONS as KEY_FUNCTIONS
from kvstore.store.data.dump import encode_dump
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.rdb.serialization import strip_active_times
from kvstore.store.data.rdb_value_conversion import export_value
from kvstore.store.state.migration import MIGRATION_KEY, MigrationState

SCANNED_KEYS: Final = 1000
READ_BYTES_MAX: Final = 1 << 20
STOP_MS_MAX: Final = 10_000
# How long a migration waits for clients to acknowledge elements that they got from BLPOP and the
# like. An unacknowledged element could be put back after its key has been copied to the new store.
POP_ACK_WAIT_S: Final = 0.5


@handles("HANDOVER SHOW")
def _handover_status(client: Client, argv: Argv) -> Reply:
    service = client.service
    service.proposer.catch_up()
    with service.machine.lock:
        store = service.store
        fields = {
            "keys": len(store.databases[0]),
            "other_databases": [
                keys.number for keys in store.databases if keys.number and len(keys)
            ],
            "cluster_id": service.node.identity.cluster_id,
            "expiring_hashes": sum(keys.expiring_hashes_count for keys in store.databases),
            "shards": store.migrated_shards,
        }
    return json.dumps(fields).encode()


@handles("HANDOVER CHANGED")
def _changed_keys(client: Client, argv: Argv) -> Reply:
    """Return [start revision, current revision, the keys that changed between the two].

    The start revision is ``argv[2]``, or the revision at which this node began to track changes,
    whichever is later.
    """
    client.service.proposer.catch_up()
    since, revision, keys = client.service.changed_keys.changed_after(parse_int(argv[2]))
    return [since, revision, keys]


class _KeySnapshot(NamedTuple):
    """The values of some keys at one instant."""

    strings: dict[bytes, bytes]  # the strings without a TTL; most keys are of this kind
    others: dict[bytes, int]  # the PEXPIRETIME of each key that is not in ``strings``
    # A read-only copy of the keys that the field ``others`` names, with their values.
    frozen: Keyspace
    remaining: list[bytes]  # keys that exceeded the size limit, and must be requested again

    def encode(self) -> list[Reply]:
        """Encode the reply to HANDOVER READ. Call this without the store lock.

        The keys in ``strings`` are packed into two bulk strings, which are fast to parse. The first
        has the lengths of all names and then of all values. The second has their bytes in the same
        order.

        Each key in ``others`` becomes [name, value, expiry in Unix time]. A string's value is sent
        as it is. A value of any other type is sent as [its DUMP payload].
        """
        args = [*self.strings, *self.strings.values()]
        lengths = struct.pack(f">{len(args)}I", *map(len, args))
        rows = [
            [name, _read_value(self.frozen, name), ends_ms] for name, ends_ms in self.others.items()
        ]
        return [lengths, b"".join(args), rows, self.remaining]


def _snapshot_keys(keys: Keyspace, names: Sequence[bytes]) -> _KeySnapshot:
    strings, others = dict[bytes, bytes](), dict[bytes, int]()
    size_bytes = seen = 0
    for name in names:
        value = keys.get(name)
        if type(value) is bytes and keys.expiry_of(name) is None:
            strings[name] = value
            size_bytes += len(name) + len(value)
        else:
            others[name] = cast(int, KEY_FUNCTIONS["PEXPIRETIME"](keys, [b"PEXPIRETIME", name]))
            size_bytes += keys.memory_usage(name) if value is not None else 0
        seen += 1
        if size_bytes > READ_BYTES_MAX:
            break
    return _KeySnapshot(strings, others, keys.snapshot(others), [*names[seen:]])


@handles("HANDOVER READ")
def _read(client: Client, argv: Argv) -> Reply:
    service = client.service
    service.proposer.catch_up()
    with service.machine.lock, service.store.viewed_at(service.node.cluster_clock.now_ms()):
        snapshot = _snapshot_keys(service.store.databases[0], argv[2:])
    return snapshot.encode()


@handles("HANDOVER SCAN")
def _scan(client: Client, argv: Argv) -> Reply:
    """HANDOVER SCAN: like SCAN, but return the values too, for migrating keys to another store.

    ``_KeySnapshot.encode`` has the format. Unlike SCAN, this still works after the migration, when
    clients are redirected to the new store.
    """
    service = client.service
    service.proposer.catch_up()
    with service.machine.lock, service.store.viewed_at(service.node.cluster_clock.now_ms()):
        keys = service.store.databases[0]
        args = [b"SCAN", argv[2], b"COUNT", b"%d" % SCANNED_KEYS]
        cursor, names = cast("tuple[bytes, list[bytes]]", KEY_FUNCTIONS["SCAN"](keys, args))
        snapshot = _snapshot_keys(keys, names)
    return [cursor, *snapshot.encode()]


@handles("HANDOVER MISSING")
def _missing_keys(client: Client, argv: Argv) -> Reply:
    service = client.service
    service.proposer.catch_up()
    with service.machine.lock, service.store.viewed_at(service.node.cluster_clock.now_ms()):
        keys = service.store.databases[0]
        return [name for name in argv[2:] if not keys.is_alive(name)]


def _read_value(keys: Keyspace, name: bytes) -> Reply:
    value = keys.get(name)
    if value is None:
        return None
    content = strip_active_times(export_value(keys, value))  # the target may be Redis 7.0
    return content if isinstance(content, bytes) else [encode_dump(content)]


@handles("HANDOVER STOP")
def _stop_writes(client: Client, argv: Argv) -> Reply:
    """HANDOVER STOP: pause all writes for ``argv[2]`` milliseconds.

    Return a token that identifies this pause. HANDOVER FINISH must present it.
    """
    service, duration_ms = client.service, parse_int(argv[2])
    if not 0 < duration_ms <= STOP_MS_MAX:
        raise BadRequestError(f"writes can stop for 1 to {STOP_MS_MAX} ms")
    name = b""

    def stop(old: bytes) -> bytes:
        nonlocal name
        last = MigrationState.decode(old)
        if last is not None and last.is_done:
            raise BadRequestError("all keys have moved already")
        # Writes may already be paused for a migration. An expired pause stays stored until the next
        # log entry, so check its deadline.
        if last is not None and not last.is_pause_over(service.node.cluster_clock.now_ms()):
            raise BusyError("writes have stopped already")
        name = MigrationState(service.node.cluster_clock.now_ms() + duration_ms).encode()
        return name

    service.proposer.update_system_key(MIGRATION_KEY, stop)
    _await_pop_acks(service)
    return name


def _await_pop_acks(service: Service) -> None:
    """Wait until clients have acknowledged every element that a blocking pop gave them.

    Otherwise an element could return to its key after the migration has copied that key. On
    timeout, let clients write again and raise BusyError.
    """
    until_s = service.clock.now_s() + POP_ACK_WAIT_S
    while service.store.deliveries:
        if service.clock.now_s() > until_s:
            _end_write_pause(service)
            raise BusyError("a client has yet to read an element that it has taken; try again")
        time.sleep(0.005)


@handles("HANDOVER FINISH")
def _finish(client: Client, argv: Argv) -> Reply:
    """HANDOVER FINISH token shards: complete a migration, and redirect all clients to ``shards``.

    The token comes from HANDOVER STOP, which paused writes. FINISH fails if that pause has ended,
    because the new store may lack the writes made since.
    """
    try:
        done = MigrationState(shards=parse_shards(argv[3])).encode()
    except ValueError as error:
        raise BadRequestError(f"no shards of a store: {error}") from None

    def finish(old: bytes) -> bytes | None:
        if old == done:
            return None  # this is a retry, and the migration is already finished
        # ``argv[2]`` identifies the pause that the migration tool began with HANDOVER STOP. If that
        # pause has ended, clients may have written keys that the tool has not copied to the new
        # store. A later pause does not help, so the token must match exactly.
        if old != argv[2]:
            raise MismatchError("there were more writes in the meantime, so all keys stay here", 0)
        return done

    client.service.proposer.update_system_key(MIGRATION_KEY, finish)
    return OK


@handles("HANDOVER END")
def _resume_writes(client: Client, argv: Argv) -> Reply:
    _end_write_pause(client.service)
    return OK


def _end_write_pause(service: Service) -> None:
    """Let writes resume after a migration has paused them, unless the migration is finished."""
    service.proposer.update_system_key(
        MIGRATION_KEY, lambda old: b"" if _is_write_pause(old) else None
    )


def _is_write_pause(text: bytes) -> bool:
    migration = MigrationState.decode(text)
    return migration is not None and not migration.is_done


@handles("HANDOVER RETURN")
def _undo_migration(client: Client, argv: Argv) -> Reply:
    client.service.proposer.update_system_key(MIGRATION_KEY, lambda old: b"" if old else None)
    return OK
