"""The simulator's seeds pass, replay exactly, catch planted bugs, and reach most of the product."""

import re

import pytest

from tests.simulated.whole_system.command import run_simulator
from tests.simulated.whole_system.limits import Limit
from tests.simulated.whole_system.planted_bugs import PLANTED_BUGS
from tests.simulated.whole_system.scenario import FAULTS, WORKLOADS, Plan, name_of
from tests.simulated.whole_system.workloads.tenants import Tenants
from tests.support.pages import anchors
from tests.support.program import ROOT

pytestmark = pytest.mark.proof

SCREEN_LINES = 35
# The seeds that CI runs, each with its workloads and faults. The seed picks the setup.
CI_SEEDS = {
    18: (
        "sessions,registers,orders,jobs,caches,"
        "hang,partition,hang-at-a-step,hang,partition,cut-link,kill"
    ),
    17: (  # This seed's disks honor RWF_DSYNC.
        "orders,counters,transfers,watchers,"
        "power-cut,crash-at-a-step,power-cut,failed-sync,power-cut,power-cut,lost-files"
    ),
    7: (
        "locks,streamreaders,reports,"
        "wrong-clock,failure-of-an-idle-primary,wrong-clock,end-of-all-nodes,wrong-clock,end-of-a-child-process"
    ),
    19: (  # This seed has a load balancer.
        "copies,jobs,orders,handoffs,"
        "second-start,dropped-connections,jitter,bad-network,restart-of-a-proxy,pause-of-an-application"
    ),
    189: (  # This seed has a learner.
        "subscribers,replies,replicas,locks,"
        "upgrade,planned-stop,rolling-restart,failovers,removal,address-of-another-cluster"
    ),
    93: (  # This seed has slow processors and scheduled backups.
        "crowd,registers,questions,"
        "stall-of-all-nodes,endless-batch-job,network-blip,rude-clients,wrong-password,misconfigured-client"
    ),
    2: (  # This seed has a witness and small disks.
        "sessions,keycommands,jobs,subscribers,"
        "flood-of-data,other-files-fill-a-disk,slow-disk,edit-of-the-users,revocation,forgotten-pause"
    ),
    57: (  # This seed has lease reads.
        "registers,caches,counters,"
        "partition,cut-links,large-value-on-a-slow-link,spike-of-sizes,boot-before-the-address,newcomer-that-cannot-be-dialled"
    ),
    208: (  # This seed gets a full run, with scheduled backups.
        "sessions,orders,jobs,watchers,locks,"
        "lag-beyond-the-log,crash-in-a-snapshot,restore-under-clients,backup-under-load,kill"
    ),
    # In the next seeds, a protective mechanism could overreact to a small disturbance.
    418: "orders,briefly-filled-disk",
    1440: "jobs,death-of-a-worker",
    66: "orders,deploy",
    171: "orders,machine-without-lua",
    62: "orders,network-blip,partition,hang,partition,network-blip,hang",
    # In the next seeds, clients reconnect during a stall, or the nodes close idle clients.
    5: "threads,workers,kill,hang,partition",  # The proxies have a pool.
    # The proxies have a pool, and round trips are the longest.
    203: "visitors,hang,kill,hang,hang,partition,hang",
    35: "threads,workers,visitors,kill,hang",  # The proxies have no pool.
    103: "races,kill,hang,lag-beyond-the-log",
    9: "mixes,kill,hang,dropped-connections,failovers,partition",
}
# For each planted bug: the CI seed that catches it, and the check that fails.
CATCHES = {
    "proxy-forgets-idle-connections": (66, "forgotten"),
    "batch-misses-its-wake-up": (66, "wake-up"),
    "popped-element-is-not-watched": (1440, "client deadline"),
    "borrower-is-closed-as-idle": (203, "availability"),
    "busy-client-is-closed-as-idle": (35, "availability"),
    "resume-forgets-its-progress": (19, "availability"),
    "no-early-failover": (18, "wait"),
    "cluster-time-follows-the-wall-clock": (7, "expiry"),
    "log-not-synced": (17, "durability|status|at most once|order|halt|exit"),
}


def traces_in(output: str) -> dict[str, str]:
    return dict(re.findall(r"^seed=(\d+) \w+ trace=([0-9a-f]{16}) ", output, re.MULTILINE))


def run_ci_seed(seed: int, flags: str = "--no-shrink"):
    return run_simulator(f"--seed {seed} --only {CI_SEEDS[seed]} {flags}")


@pytest.mark.parametrize("seed", CI_SEEDS)
def test_whole_system_simulation_passes_for_each_ci_seed(seed: int) -> None:
    done = run_ci_seed(seed)

    assert done.returncode == 0, done.stdout
    assert re.search(
        rf"^seed={seed} passed .* calls=\d{{3,}} excused=\d+% ", done.stdout, re.MULTILINE
    )


@pytest.mark.exhaustive
def test_cluster_with_small_disks_keeps_making_backups_after_a_restore() -> None:
    done = run_simulator("--seed 1808 --only sessions,restore-under-clients --no-shrink")

    assert done.returncode == 0, done.stdout


@pytest.mark.exhaustive
def test_writes_return_once_old_backups_are_deleted_from_a_full_disk() -> None:
    done = run_simulator("--seed 145040 --no-shrink")

    assert done.returncode == 0, done.stdout


def test_ci_seeds_cover_every_workload_and_fault() -> None:
    """A workload or fault that does not fit its seed's setup is silently left out of the plan."""
    plans = [Plan.pick(seed, only.split(",")) for seed, only in CI_SEEDS.items()]

    names = {name_of(part) for plan in plans for part in plan.parts.values()}
    assert names == {*map(name_of, (*WORKLOADS, Tenants, *FAULTS))}
    assert {plan.setup.has_pool for plan in plans} == {True, False}
    assert {plan.setup.is_brief for plan in plans} == {True, False}


@pytest.mark.parametrize("name", [each.name for each in PLANTED_BUGS])
def test_simulator_seeds_used_in_ci_catch_each_planted_bug(name: str) -> None:
    seed, check = CATCHES[name]

    done = run_ci_seed(seed, f"--no-shrink --mutant {name}")

    assert re.search(rf'^FAILED check "({check})", at ', done.stdout, re.MULTILINE), done.stdout


def test_simulator_seed_replays_with_the_same_trace() -> None:
    """The second run is a separate process, and uses ``--log`` as the printed replay command does."""
    first, again = (run_simulator(f"--seed 1009 {flag}") for flag in ("--no-shrink", "--log"))

    assert [*traces_in(first.stdout)] == ["1009"]
    assert traces_in(again.stdout) == traces_in(first.stdout)


def test_each_limitation_that_the_simulator_tolerates_is_documented() -> None:
    for limit in Limit:
        page, _, anchor = limit.section.partition("#")
        assert anchor in anchors((ROOT / page).read_text()), limit


@pytest.mark.exhaustive
@pytest.mark.timeout(3600)
def test_forty_simulator_runs_cover_three_quarters_of_the_request_handling_functions() -> None:
    done = run_simulator("--seed 1 --count 40 --reach --no-shrink")

    counts = re.findall(
        r"^kvstore/(?:node/)?(\w+) +(\d+) of +(\d+) functions", done.stdout, re.MULTILINE
    )
    assert len(traces_in(done.stdout)) == 40, done.stdout
    assert done.returncode == 0, done.stdout
    assert [name for name, *_ in counts] == [
        "connections",
        "execution",
        "client_state",
        "service",
        "feeds",
        "scripts",
        "proxy",
        "failover",
    ]
    assert [name for name, called, total in counts if int(called) < 0.75 * int(total)] == []


@pytest.mark.exhaustive
def test_simulator_reports_a_planted_bug_with_a_short_history_and_a_replay_command() -> None:
    """The search uses one job, or the machine's load would decide which seed fails first."""
    done = run_simulator("--count 8 --jobs 1 -x --only orders,kill --mutant resent-without-resume")

    report = done.stdout.rpartition("\n\n")[2].splitlines()
    replay = run_simulator(report[-2].partition("tests.simulated.whole_system ")[2])
    assert done.returncode == replay.returncode == 1
    assert len(report) <= SCREEN_LINES
    assert re.fullmatch(r"parts: \d+ orders(, \d+ kill){1,2}", report[2])
    assert report[-3].startswith('FAILED check "at most once"')
    assert report[-3] in replay.stdout


def test_simulator_rejects_an_unknown_workload_name_and_lists_the_valid_ones() -> None:
    done = run_simulator("--only job")

    assert done.returncode == 2
    assert "there is no 'job'" in done.stdout
    assert "jobs" in done.stdout


def test_simulator_refuses_to_replay_a_step_that_the_seed_does_not_have() -> None:
    """Otherwise a mistyped replay command would pass, and the bug would seem fixed."""
    done = run_simulator("--seed 1 --parts 99")

    assert done.returncode == 2
    assert "seed 1 has no part 99" in done.stdout
