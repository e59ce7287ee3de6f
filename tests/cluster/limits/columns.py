"""The columns of the limits matrix: context managers that each put a server at one limit."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any, Final

from raft.storage.disk_health import DISK_FLOOR_BYTES, DISK_RESERVE_BYTES
from tests.cluster.limits.servers import Server, Store

NO_LIMIT: Final = "no-limit"
NOEVICTION: Final = "noeviction"
VOLATILE_LRU: Final = "volatile-lru"
DISK_LOW: Final = "disk-nearly-full"
DISK_FULL: Final = "disk-full"
PAUSE_WRITE: Final = "pause-write"
PAUSE_ALL: Final = "pause-all"
MAX_CLIENTS: Final = "max-clients"

MEMORY: Final = NOEVICTION, VOLATILE_LRU
PAUSES: Final = PAUSE_WRITE, PAUSE_ALL

LOW_DISK_BYTES: Final = (DISK_FLOOR_BYTES + DISK_RESERVE_BYTES) // 2
_PAUSE_MS: Final = 24 * 3600 * 1000


@contextmanager
def memory_limit(server: Server, policy: str = NOEVICTION, bytes_max: int = 1) -> Iterator[None]:
    server.operator.call("CONFIG", "SET", "maxmemory-policy", policy, "maxmemory", str(bytes_max))
    try:
        server.settle()
        yield
    finally:
        server.operator.call("CONFIG", "SET", "maxmemory", "0")


@contextmanager
def _low_disk(store: Store, free_bytes: int = LOW_DISK_BYTES) -> Iterator[None]:
    store.set_free_disk_bytes(free_bytes)
    try:
        yield
    finally:
        store.set_free_disk_bytes()


@contextmanager
def _full_disk(store: Store) -> Iterator[None]:
    with _low_disk(store, 0), store.failing_log_writes():
        yield


@contextmanager
def _pause(server: Server, mode: str) -> Iterator[None]:
    server.operator.call("CLIENT", "PAUSE", str(_PAUSE_MS), mode)
    try:
        server.settle()
        yield
    finally:
        server.unpause()


@contextmanager
def _max_clients(server: Server) -> Iterator[None]:
    server.configure_each_node("maxclients", "1")
    try:
        yield
    finally:
        server.configure_each_node("maxclients", "500")


COLUMNS: Final[Mapping[str, Callable[[Any], AbstractContextManager[object]]]] = {
    NO_LIMIT: nullcontext,
    NOEVICTION: memory_limit,
    VOLATILE_LRU: partial(memory_limit, policy=VOLATILE_LRU),
    DISK_LOW: _low_disk,
    DISK_FULL: _full_disk,
    PAUSE_WRITE: partial(_pause, mode="WRITE"),
    PAUSE_ALL: partial(_pause, mode="ALL"),
    MAX_CLIENTS: _max_clients,
}
LIMITS: Final = tuple(column for column in COLUMNS if column != NO_LIMIT)
REDIS_COLUMNS: Final = tuple(column for column in COLUMNS if column not in (DISK_LOW, DISK_FULL))
