"""A script or transaction that crosses a memory limit midway runs completely or not at all.

Each command adds a known number of bytes, so a test can choose which command crosses the limit. The
hard limit is ``--max-memory`` plus ``command_margin_bytes``.
"""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Final

import pytest

from kvstore.errors import OutcomeUnknownError
from kvstore.store.state.memory_budget import command_margin_bytes
from tests.cluster.limits.cells import is_refusal
from tests.cluster.limits.columns import COLUMNS, DISK_LOW, NOEVICTION, memory_limit
from tests.cluster.limits.paths import Alone, InBatch, InSession
from tests.cluster.limits.rows import FORMS, Row, split
from tests.cluster.limits.servers import Store, normalized
from tests.support.processes.cluster import eventually

pytestmark = pytest.mark.slow

COMMANDS_COUNT: Final = 3
LIMIT_BYTES: Final = 1 << 20
MARGIN_BYTES: Final = command_margin_bytes(LIMIT_BYTES)
SMALL_BYTES: Final = 100_000

# Each kind of script and transaction is sent plainly. MULTI and EVAL are also sent in sessions.
CASES: Final = (
    *((form, Alone) for form in FORMS),
    *(("MULTI", InSession), ("MULTI", InBatch), ("EVAL", InBatch)),
)
each_case = pytest.mark.parametrize(
    ("form", "path"), CASES, ids=[f"{form}-{path.__name__}" for form, path in CASES]
)
each_position = pytest.mark.parametrize("position", range(1, COMMANDS_COUNT + 1))


def growing(form: str, size_bytes: int) -> Row:
    """Return a row that pops from a list, and then creates several values of this size."""
    commands = [["SETRANGE", f"new{n}", str(size_bytes - 1), "x"] for n in range(COMMANDS_COUNT)]
    return FORMS[form](form, [["LPOP", "list"], *commands])


def sizes(store: Store) -> list[int]:
    """Return the lengths of the list and of the values that ``growing`` creates."""
    return store.call_all(["LLEN", "list"], *(["STRLEN", f"new{n}"] for n in range(COMMANDS_COUNT)))


@contextmanager
def free_memory(store: Store, free_bytes: int) -> Iterator[None]:
    """Set maxmemory, and fill the memory until about ``free_bytes`` are left."""
    with memory_limit(store, bytes_max=LIMIT_BYTES):
        left_bytes = LIMIT_BYTES - int(store.info("memory")["used_memory"])
        store.operator.call("SETRANGE", "ballast", str(left_bytes - free_bytes), "x")
        yield


@each_case
@each_position
def test_script_or_transaction_that_crosses_maxmemory_midway_completes(
    store: Store, form: str, path: type[Alone], position: int
) -> None:
    row = growing(form, SMALL_BYTES)
    store.reset(*row.setup)
    with path(store) as client, free_memory(store, position * SMALL_BYTES - SMALL_BYTES // 2):
        replies = normalized(client.exchange(row.requests))

        assert is_refusal(normalized(store.operator.ask("SET", "more", "1")))
    assert not is_refusal(replies)
    assert sizes(store) == [1, *[SMALL_BYTES] * COMMANDS_COUNT]


@each_case
@each_position
def test_script_or_transaction_that_crosses_the_hard_memory_limit_has_no_effect(
    store: Store, form: str, path: type[Alone], position: int
) -> None:
    """``pcall`` can't catch this error. A script with ``allow-oom`` is exempt and completes."""
    size_bytes = int(MARGIN_BYTES / (position - 0.25))
    row = growing(form, size_bytes)
    store.reset(*row.setup)
    with path(store) as client, free_memory(store, SMALL_BYTES):
        state_hash = store.state_hash()

        replies = normalized(client.exchange(row.requests))

        if "allow-oom" in form:
            assert sizes(store) == [1, *[size_bytes] * COMMANDS_COUNT], replies
            return
        assert sizes(store) == [2, *[0] * COMMANDS_COUNT], replies
        assert client.changes_hash or store.state_hash() == state_hash
    assert "OOM" in str(replies)


@each_case
def test_script_or_transaction_may_slightly_exceed_maxmemory(
    store: Store, form: str, path: type[Alone]
) -> None:
    size_bytes = MARGIN_BYTES // (COMMANDS_COUNT + 2)
    row = growing(form, size_bytes)
    store.reset(*row.setup)
    with path(store) as client, free_memory(store, SMALL_BYTES):
        replies = normalized(client.exchange(row.requests))

    assert sizes(store) == [1, *[size_bytes] * COMMANDS_COUNT], replies


@pytest.mark.parametrize("form", ["MULTI", "EVAL", "EVAL pcall", "MULTI command EVAL"])
def test_script_or_transaction_may_reuse_the_memory_that_it_frees(store: Store, form: str) -> None:
    """The new value exceeds the hard limit unless the deleted value's memory is counted as free."""
    size_bytes = MARGIN_BYTES + 2 * LIMIT_BYTES
    row = FORMS[form](form, split(f"DEL large; SETRANGE new {size_bytes - 1} x; DEL string"))
    store.reset(["SETRANGE", "large", str(size_bytes - 1), "x"], ["SET", "string", "x" * 1000])
    with Alone(store) as client, memory_limit(store, bytes_max=size_bytes + LIMIT_BYTES):
        replies = normalized(client.exchange(row.requests))

    found = store.call_all(["STRLEN", "new"], ["EXISTS", "large", "string"])
    assert found == [size_bytes, 0], replies


@pytest.mark.parametrize(
    ("add", "command"),
    [
        ("ZADD", "ZUNIONSTORE new 2 source source"),
        ("ZADD", "ZRANGESTORE new source 0 -1"),
        ("SADD", "SUNIONSTORE new source source"),
        ("RPUSH", "SORT source ALPHA STORE new"),
        ("RPUSH", "COPY source new"),
    ],
)
def test_command_that_stores_a_large_result_succeeds_if_enough_memory_is_free(
    store: Store, add: str, command: str
) -> None:
    store.reset()
    count, score = 0, "1" if add == "ZADD" else ""
    while (store.operator.call("MEMORY", "USAGE", "source") or 0) < MARGIN_BYTES // 5:
        members = (f"{score} {count + n:0100}" for n in range(1000))
        store.operator.call(add, "source", *" ".join(members).split())
        count += 1000
    used_bytes = int(store.info("memory")["used_memory"])

    with memory_limit(store, bytes_max=used_bytes + LIMIT_BYTES):
        assert store.operator.ask(*command.split()) in (count, 1)


@pytest.mark.parametrize(
    ("column", "size_bytes"),
    [(NOEVICTION, 1), (DISK_LOW, 1), ("ceiling", 2 * MARGIN_BYTES)],
)
def test_write_refused_at_a_limit_can_be_retried_with_the_same_sequence_number(
    store: Store, column: str, size_bytes: int
) -> None:
    store.reset()
    session = str(store.operator.call("SESSION", "OPEN"))
    request = "SESSION", "DO", session, "1", "1", "SETRANGE", "new", str(size_bytes - 1), "x"
    with COLUMNS[column](store) if column in COLUMNS else free_memory(store, SMALL_BYTES):
        assert is_refusal(normalized(store.operator.ask(*request)))

    assert store.operator.ask(*request) == size_bytes


@pytest.mark.parametrize("form", ["MULTI", "EVAL"])
def test_script_or_transaction_that_hits_a_full_disk_completes_once_space_is_freed(
    store: Store, form: str
) -> None:
    """The request is already queued for the Raft log, so it can no longer be refused."""
    row = growing(form, 1)
    store.reset(*row.setup)
    state_hash = store.state_hash()
    with Alone(store) as client, ThreadPoolExecutor(1) as thread:
        with store.failing_log_writes() as failure:
            answer = thread.submit(client.exchange, row.requests)
            eventually(lambda: failure.called, "the write fails")

            assert store.state_hash() == state_hash
        reply = answer.result()[-1]

    assert isinstance(reply, list | OutcomeUnknownError)
    eventually(lambda: sizes(store) == [1, *[1] * COMMANDS_COUNT], "it is applied")
