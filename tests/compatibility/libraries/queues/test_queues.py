"""Task queue libraries work with real workers and producers, and notice no failover."""

from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

from kvstore.settings.address import Address
from kvstore.text.progress_reports import silent
from tests.compatibility.libraries.queues.projects import LATE, LIBRARIES, Project
from tests.support.processes.cluster import Cluster, eventually
from tests.support.sampling import selected_values

KILLS = 4
TASKS = 40  # The tasks that each library sends around each kill of the primary.
GIVE_UP_S = 60.0

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


# ---- One library at a time -----------------------------------------------------------------------


@pytest.fixture
def project(
    request: pytest.FixtureRequest,
    programs: Path,
    tmp_path: Path,
    cluster: Cluster,
    primary: Address,
) -> Project:
    """Return a project on an empty store. Its worker and producer each use a secondary."""
    if missing := request.param.missing():
        pytest.skip(missing)
    for_workers, for_producers = map(cluster.address, cluster.secondaries())
    return Project(request.param, programs, tmp_path, for_workers, for_producers)


@pytest.mark.parametrize("project", LIBRARIES.values(), ids=LIBRARIES, indirect=True)
def test_task_queue_library_runs_its_documented_example(project: Project) -> None:
    """The assertions are in the library's program in ``programs/``."""
    with project.work():
        project.show()


@pytest.mark.parametrize("project", [LATE], ids=["celery"], indirect=True)
def test_task_of_a_killed_worker_is_redelivered_to_another_worker(project: Project) -> None:
    """With late acknowledgment, Celery redelivers a task after its visibility timeout."""
    with project.produce() as producer:
        with project.work() as worker:
            producer.send([1])
            eventually(lambda: project.done()[1] == 1, "the task has begun")
            assert worker
            worker.kill()
        with project.work():
            eventually(lambda: project.done()[1] == 2, "it has begun again")


# ---- All at once, while primaries die ------------------------------------------------------------


class Run:
    """A project's producer and worker, which run until the exit stack ``until`` closes."""

    def __init__(self, project: Project, until: ExitStack) -> None:
        self._project = project
        self._producer = until.enter_context(project.produce())
        worker = until.enter_context(project.work())
        self._programs = [self._producer, worker] if worker else [self._producer]
        self._sent = 0

    def send(self, count: int) -> None:
        self._producer.send(range(self._sent, self._sent + count))
        self._sent += count

    def done(self) -> Counter[int]:
        return self._project.done()

    def is_done(self) -> bool:
        return len(self.done()) == self._sent

    def processes(self) -> set[psutil.Process]:
        return set().union(*(program.family() for program in self._programs))

    def errors(self) -> list[str]:
        """Return the output lines of the producer and the worker that mention an error."""
        return [
            line for program in self._programs for line in program.output_lines() if "Error" in line
        ]


@dataclass(frozen=True)
class Outcome:
    """The result of running one library's project through the failovers."""

    done: Counter[int]  # How many times each task ran.
    ended: set[psutil.Process]  # Long-lived processes that exited during the run.
    errors: list[str]


@pytest.fixture(scope="module")
def outcomes(
    request: pytest.FixtureRequest,
    programs: Path,
    tmp_path_factory: pytest.TempPathFactory,
    cluster: Cluster,
) -> dict[str, Outcome]:
    """Run all selected libraries at once against secondaries, while killing the primary."""
    victim = cluster.primary()
    cluster.ask(victim, "FLUSHALL")
    nodes = [cluster.address(node_id) for node_id in cluster.others(victim)]

    with ExitStack() as until:
        runs = {
            name: Run(Project(library, programs, tmp_path_factory.mktemp(name), *nodes), until)
            for name, library in LIBRARIES.items()
            if name in selected_values(request, "name") and not library.missing()
        }
        in_time = list(runs.values())

        def do(count: int, meanwhile: Callable[[], None] = lambda: None) -> None:
            """Send tasks to each project and wait. Drop a late project; its test will fail."""
            for run in in_time:
                run.send(count)
            meanwhile()
            with suppress(AssertionError):
                eventually(lambda: all(run.is_done() for run in in_time), "all is done", GIVE_UP_S)
            in_time[:] = [run for run in in_time if run.is_done()]

        # RQ forks for each task, so only the processes seen in both samples are expected to last.
        do(1)
        processes = {run: run.processes() for run in runs.values()}
        do(1)
        for run, before in processes.items():
            before &= run.processes()

        for _ in range(KILLS):
            do(TASKS, meanwhile=lambda: cluster.kill(victim))
            cluster.heal()
            cluster.manager.failover(to=victim, report=silent)

        return {
            name: Outcome(run.done(), processes[run] - run.processes(), run.errors())
            for name, run in runs.items()
        }


@pytest.mark.parametrize("name", LIBRARIES)
def test_no_task_is_lost_or_done_twice_when_primaries_die(
    name: str, outcomes: dict[str, Outcome]
) -> None:
    if missing := LIBRARIES[name].missing():
        pytest.skip(missing)

    outcome = outcomes[name]

    assert outcome.done == Counter(range(2 + KILLS * TASKS))
    assert not outcome.ended
    assert not outcome.errors
