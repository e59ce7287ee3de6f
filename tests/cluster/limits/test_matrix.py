"""The limits matrix: each request of ``rows.py`` under each resource limit of ``columns.py``.

A request must run completely, or be refused or delayed without changing the state. Which of these is
correct follows from what Redis does: see ``differences.py``.

    python -m pytest -n 0 -m "" tests/cluster/limits -k noeviction
"""

import re
import shutil
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

import pytest

from kvstore.store.commands.registry import COMMANDS
from tests.cluster.limits.cells import Cell, Runner, is_refusal
from tests.cluster.limits.columns import (
    COLUMNS,
    DISK_LOW,
    LIMITS,
    MAX_CLIENTS,
    NOEVICTION,
    PAUSE_WRITE,
    REDIS_COLUMNS,
    memory_limit,
)
from tests.cluster.limits.differences import as_in_redis, expected, patterns
from tests.cluster.limits.paths import OTHER_PATHS, OverHttp
from tests.cluster.limits.redis_verdicts import ask_redis, recorded
from tests.cluster.limits.rows import ATOMIC_ROWS, BLOCKING_ROWS, COMMAND_ROWS, JOB_ROWS, ROWS, Row
from tests.cluster.limits.servers import Store, normalized, running_redis, running_store
from tests.support.sampling import each_value, sample

# These commands reply with a file, and a node delays repeated full syncs by up to a minute.
WITHOUT_ROW = {"BACKUP", "PSYNC", "SYNC"}
# Write commands whose rows change no key: session commands, messages, and forms without the writing option.
CHANGES_NO_KEY = re.compile(r"(SESSION|ONCE|S?PUBLISH) .*|.* (HELP|GET u8 0|ALPHA|KM)")
# Reads and writes whose rows end in an error even without a limit.
FAILS_ANYWAY = re.compile(
    r"OBJECT FREQ .*|SESSION DO .*|ONCE (FROM|BATCH|RESUME|POSITIONS|RESUBSCRIBE).*"
)
PARTS = 4  # Each column's rows are split into this many parts, of which CI runs one.
# CI sends only these rows over the other paths. `make exhaustive` adds all but ``COMMAND_ROWS``.
SAMPLE = re.compile(
    r"(MULTI|EVAL|MULTI command EVAL): (delete, add|add, delete)|BullMQ: finish|Celery: (add|ack.*)"
    r"|EVAL_RO: read|BLMOVE: .*|BLPOP: blocks"
)


def run(runner: Runner, rows: Sequence[Row], column: str) -> Mapping[Row, Cell]:
    return {row: cell for row in rows if (cell := runner.cell(row, column))}


def check(cells: Mapping[Row, Cell], column: str) -> None:
    right = partial(expected, column=column)
    wrong = [
        f"{row.name}: {verdict}, not {' or '.join(sorted(right(row)))}: {evidence}"
        for row, (verdict, evidence) in cells.items()
        if verdict not in right(row)
    ]
    assert cells
    if wrong:
        pytest.fail("\n".join([f"{len(wrong)} of {len(cells)} cells:", *wrong]), pytrace=False)


# ---- The rows ------------------------------------------------------------------------------------


def test_every_command_and_subcommand_is_tested_at_the_resource_limits() -> None:
    declared = {
        f"{spec.name} {subcommand}".strip()
        for spec in COMMANDS.values()
        for subcommand in spec.subcommands or [""]
    }
    named = {" ".join(row.name.split()[:count]) for row in COMMAND_ROWS for count in (1, 2)}

    assert declared - named == WITHOUT_ROW


def test_every_request_tested_on_a_full_node_has_a_reference_reply_from_redis() -> None:
    """After adding a row, run ``python -m tests.cluster.limits.redis_verdicts``."""
    assert len({row.name for row in ROWS}) == len(ROWS)
    assert {row.like or row.name for row in ROWS} == set(recorded())


@pytest.mark.proof
@pytest.mark.cluster
@pytest.mark.skipif(not shutil.which("redis-server"), reason="apt-get install redis-server")
@pytest.mark.parametrize(
    "columns",
    [(NOEVICTION, PAUSE_WRITE), pytest.param(REDIS_COLUMNS, marks=pytest.mark.exhaustive)],
    ids=["sample", "all"],
)
def test_real_redis_still_refuses_the_same_requests_as_in_the_recording(
    tmp_path: Path, columns: Sequence[str]
) -> None:
    with running_redis(tmp_path) as redis:
        if not redis.info("server")["redis_version"].startswith("7.0."):
            pytest.skip("the verdicts are those of Redis 7.0")

        found = ask_redis(redis, columns)

    assert found == {name: {at: row[at] for at in columns} for name, row in recorded().items()}


# ---- Alone, at the primary -----------------------------------------------------------------------


@pytest.fixture(scope="module")
def runner(store: Store) -> Runner:
    return Runner(store)


@pytest.mark.proof
def test_requests_tested_on_a_full_node_succeed_on_a_healthy_node(runner: Runner) -> None:
    """A row that fails or changes nothing even without a limit would test nothing."""
    failing, idle = [], []
    for row in ROWS:
        initial, outcome = runner.unlimited(row)
        spec = COMMANDS.get(row.name.split()[0]) if row in COMMAND_ROWS else None
        has_error = any(str(reply).startswith("-") for reply in outcome.replies if reply != -1)
        if has_error and (not spec or spec.is_for_store) and not FAILS_ANYWAY.fullmatch(row.name):
            failing.append((row.name, outcome.replies))
        is_write = spec and "write" in spec.flags and not CHANGES_NO_KEY.fullmatch(row.name)
        if is_write and outcome.data == initial:
            idle.append(row.name)

    assert (failing, idle) == ([], [])


@pytest.mark.proof
@pytest.mark.parametrize("part", sample(range(PARTS), every=PARTS))
@pytest.mark.parametrize("column", LIMITS)
def test_request_runs_fully_or_not_at_all_when_a_resource_limit_is_reached(
    runner: Runner, column: str, part: int
) -> None:
    """The offset depends on the column, so that a single part still covers every row somewhere."""
    first = (part + LIMITS.index(column)) % PARTS

    check(run(runner, ROWS[first::PARTS], column), column)


@pytest.mark.proof
@pytest.mark.parametrize("column", LIMITS)
def test_list_of_differences_from_redis_at_resource_limits_has_no_stale_entry(
    runner: Runner, column: str
) -> None:
    def differs(row: Row) -> bool:
        cell = runner.cell(row, column)
        return cell is not None and cell.verdict not in as_in_redis(row, column)

    assert not [
        pattern
        for pattern in patterns(column)
        if not any(differs(row) for row in ROWS if re.fullmatch(pattern, row.name))
    ]


# ---- On the other request paths ------------------------------------------------------------------


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    """Yield a cluster of one primary and one secondary."""
    with running_store(tmp_path_factory.mktemp("pair"), nodes=2) as store:
        yield store


@pytest.fixture(scope="module")
def runners(store: Store, pair: Store) -> Mapping[str, Runner]:
    return {
        name: Runner(pair if node else store, path, node)
        for name, (path, node) in OTHER_PATHS.items()
    }


@pytest.mark.proof
@pytest.mark.parametrize("column", [NOEVICTION, DISK_LOW])
@pytest.mark.parametrize("name", sample([name for name in OTHER_PATHS if name != "http"], every=7))
def test_popped_job_can_be_requeued_on_a_node_without_free_space(
    store: Store, pair: Store, name: str, column: str
) -> None:
    """Only the connection that popped a job may put it back, so HTTP is left out."""
    path, node = OTHER_PATHS[name]
    server = pair if node else store
    server.reset(["SETRANGE", "other", "100000", "x"], ["RPUSH", "jobs", "a", "b"])
    limit = (
        memory_limit(server, bytes_max=50_000) if column == NOEVICTION else COLUMNS[column](server)
    )

    with path(server, node) as worker, limit:
        requests = ["RPUSH", "jobs", "new"], ["LPOP", "jobs"], *[["RPUSH", "jobs", "a"]] * 3
        replies = [normalized(worker.exchange([request])[0]) for request in requests]

    assert replies[1:4] == [b"a", 2, 3]
    assert is_refusal(replies[0]) and is_refusal(replies[4])


PATHS_AND_COLUMNS = [
    (name, column)
    for name, (path, _) in OTHER_PATHS.items()
    for column in LIMITS
    if (path, column) != (OverHttp, MAX_CLIENTS)  # Each HTTP request is a new client.
]


@pytest.mark.proof
@pytest.mark.parametrize(
    "is_sample", [True, pytest.param(False, marks=pytest.mark.exhaustive)], ids=["sample", "rest"]
)
@pytest.mark.parametrize("cell", each_value(PATHS_AND_COLUMNS), ids="-".join)
def test_resource_limits_apply_equally_however_a_request_is_sent(
    runners: Mapping[str, Runner], cell: tuple[str, str], is_sample: bool
) -> None:
    path, column = cell
    rows = [
        row
        for row in (*ATOMIC_ROWS, *JOB_ROWS, *BLOCKING_ROWS)
        if OTHER_PATHS[path][0].takes(row) and bool(SAMPLE.fullmatch(row.name)) == is_sample
    ]

    check(run(runners[path], rows, column), column)
