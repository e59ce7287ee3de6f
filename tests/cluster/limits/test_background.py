"""Expiry, eviction and the requeueing of unacknowledged pops, under each resource limit.

As in Redis, this work continues at full memory and stops during CLIENT PAUSE. It also stops on a
full disk, because it needs Raft log entries.
"""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from types import NoneType
from typing import Final

import pytest

from kvstore.errors import NoSpaceError
from tests.cluster.limits.cells import waits
from tests.cluster.limits.columns import (
    COLUMNS,
    DISK_FULL,
    DISK_LOW,
    LIMITS,
    MAX_CLIENTS,
    PAUSE_ALL,
    PAUSE_WRITE,
    PAUSES,
    memory_limit,
)
from tests.cluster.limits.paths import Alone, InBatch
from tests.cluster.limits.servers import Store
from tests.support.processes.cluster import ANSWER_S, eventually

pytestmark = pytest.mark.slow

STOPS_WRITES: Final = (*PAUSES, DISK_FULL)
TTL_MS: Final = 600_000


def await_keys(store: Store, count: int) -> None:
    """Wait until the node holds ``count`` keys, including expired keys not yet deleted."""
    eventually(lambda: store.status()["keys"] == count, f"{count} keys are left", ANSWER_S)


def check_deletion(store: Store, column: str) -> None:
    """Assert that one of the two keys gets deleted, unless the limit stops all writes."""
    if column in STOPS_WRITES:
        store.await_cron()
        assert store.status()["keys"] == 2
    else:
        await_keys(store, 1)


@pytest.mark.parametrize("column", LIMITS)
def test_keys_keep_expiring_unless_writes_are_paused_or_the_disk_is_full(
    store: Store, column: str
) -> None:
    store.reset(["SET", "volatile", "1", "PX", str(TTL_MS)])
    with COLUMNS[column](store):
        store.skip(TTL_MS)

        check_deletion(store, column)
    await_keys(store, 1)


@pytest.mark.parametrize("column", [column for column in LIMITS if column != PAUSE_ALL])
@pytest.mark.parametrize(
    "read",
    [
        ("GET", "volatile"),
        ("EVAL_RO", "return redis.call('GET', KEYS[1])", "1", "volatile"),
        ("EVAL", "#!lua flags=no-writes\nreturn redis.call('GET', KEYS[1])", "1", "volatile"),
    ],
    ids=lambda read: read[0],
)
def test_expired_key_is_hidden_from_reads_at_once(
    store: Store, column: str, read: tuple[str, ...]
) -> None:
    """A full disk refuses the read, because the expiry must be logged before it is reported."""
    store.reset(["SET", "volatile", "1", "PX", str(TTL_MS)])
    with Alone(store) as client, ThreadPoolExecutor(1) as thread, COLUMNS[column](store):
        store.skip(TTL_MS)
        answer = thread.submit(client.ask, *read)

        assert not waits(store, answer)
        assert isinstance(answer.result(), NoSpaceError if column == DISK_FULL else NoneType)


@pytest.mark.parametrize("column", [DISK_LOW, PAUSE_WRITE, MAX_CLIENTS])
def test_eviction_continues_unless_writes_are_paused_or_the_disk_is_full(
    store: Store, column: str
) -> None:
    """The other limits either prevent lowering maxmemory, or set their own eviction policy."""
    store.reset(["SET", "volatile", "1", "PX", str(TTL_MS)])
    with ExitStack() as memory:
        with COLUMNS[column](store):
            memory.enter_context(memory_limit(store, "volatile-lru"))

            check_deletion(store, column)
        await_keys(store, 1)


@pytest.mark.parametrize("column", LIMITS)
def test_job_popped_by_a_dead_client_is_requeued_even_if_memory_is_full(
    store: Store, column: str
) -> None:
    store.reset(["RPUSH", "list", "job"])
    with InBatch(store) as client:
        assert client.ask("BLPOP", "list", "0") == [b"list", b"job"]
        with COLUMNS[column](store):
            client.close()

            if column not in STOPS_WRITES:
                await_keys(store, 2)
    await_keys(store, 2)
    assert store.operator.call("LRANGE", "list", "0", "-1") == [b"job"]
