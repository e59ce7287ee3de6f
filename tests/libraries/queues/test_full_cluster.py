"""A queue whose workers are down fills a cluster. When they return, every accepted job runs.

Celery and RQ need the consumer reserve for that. On a full Redis 7.0 their workers exit at the start.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager
from dataclasses import replace
from pathlib import Path
from typing import Final

import pytest

from kvstore.settings.address import Address
from tests.libraries.queues.projects import LIBRARIES, Process, Project
from tests.limits.cells import is_refusal
from tests.limits.columns import COLUMNS, DISK_LOW, NOEVICTION, memory_limit
from tests.limits.servers import Store, running_store
from tests.support.cluster import ANSWER_S, eventually

pytestmark = [pytest.mark.cluster, pytest.mark.proof]

DELAYED: Final = "bullmq-delayed"
QUEUES: Final = {
    DELAYED: replace(LIBRARIES["bullmq"], environ={"DELAY_MS": "1"}),
    **{name: LIBRARIES[name] for name in ("bullmq", "celery", "rq")},
}
EARLY_JOBS: Final = 20  # before the limit is set: a backlog
JOBS_MAX: Final = 1000
OTHER_DATA_BYTES: Final = 1 << 20  # the reserve is a share of the limit
FREE_BYTES: Final = 5000


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    with running_store(tmp_path_factory.mktemp("cluster"), nodes=3) as store:
        yield store


def limit(store: Store, column: str) -> AbstractContextManager[object]:
    """The disk's alarm, or a memory limit that a few more jobs reach."""
    if column == DISK_LOW:
        return COLUMNS[column](store)
    return memory_limit(store, bytes_max=int(store.info("memory")["used_memory"]) + FREE_BYTES)


def accepted(producer: Process) -> set[int]:
    lines = producer.output_lines()
    return {int(line.split()[1]) for line in lines if line.startswith("accepted ")}


def was_refused(program: Process) -> bool:
    return is_refusal(program.output_lines())


@pytest.mark.parametrize("column", [NOEVICTION, DISK_LOW])
@pytest.mark.parametrize(
    "name",
    [DELAYED, *(pytest.param(n, marks=pytest.mark.exhaustive) for n in QUEUES if n != DELAYED)],
)
def test_queue_when_it_has_filled_the_cluster_then_every_accepted_job_runs(
    store: Store, programs: Path, tmp_path: Path, name: str, column: str
) -> None:
    if missing := QUEUES[name].missing():
        pytest.skip(missing)
    store.reset(["SETRANGE", "other", str(OTHER_DATA_BYTES), "x"])
    secondaries = (Address(*node.address) for node in store.nodes[1:])
    project = Project(QUEUES[name], programs, tmp_path, *secondaries)

    with project.produce() as producer:
        producer.send(range(EARLY_JOBS))
        eventually(lambda: len(accepted(producer)) == EARLY_JOBS, "the first jobs are accepted")
        with limit(store, column):
            producer.send(range(EARLY_JOBS, JOBS_MAX))
            eventually(lambda: was_refused(producer), "the producer is refused")
            with project.work():
                eventually(
                    lambda: set(project.done()) >= accepted(producer), "all jobs run", ANSWER_S
                )

    assert set(project.done()) == accepted(producer)
