"""The simulator's general checks catch planted bugs in ordering and failure handling."""

import re

import pytest

from tests.simulated.whole_system.command import run_simulator
from tests.support.sampling import sample

pytestmark = pytest.mark.proof

# Some mutants of tests/project/mutants/table.py, with the arguments and the check that fails.
SEARCHES = {
    # Mutants that break exactly-once execution.
    "resent-without-resume": ("--seed 17 --only orders,dropped-connections", "at most once"),
    "fence-ends-nothing": ("--seed 17 --only copies,second-start", "order"),
    "fenced-script-applied": ("--seed 17 --only copies,second-start", "at most once"),
    "forwarded-script-runs-twice": ("--seed 19 --only orders,bad-network", "at most once"),
    "batch-command-repeated": ("--seed 17 --only copies,second-start", "at most once"),
    "fenced-sets-applied": ("--seed 18 --only copies,second-start", "at most once"),
    "read-before-a-write-not-kept": ("--seed 17 --only copies,second-start", "at most once"),
    "session-serial-ignored": ("--seed 17 --only copies,second-start", "at most once"),
    "session-revived": ("--seed 17 --only copies,second-start", "at most once"),
    "session-forgotten-serial": ("--seed 17 --only copies,second-start", "at most once"),
    "session-error-not-kept": ("--seed 17 --only copies,second-start", "at most once"),
    "floor-stays": ("--seed 17 --only copies,restore-under-clients", "at most once"),
    # Mutants that break ordering or isolation.
    "reads-without-a-lease": ("--seed 19 --only registers,partition", "linearizability"),
    "watch-forgotten": ("--seed 5 --only transfers,kill", "atomicity"),
    "script-on-another-state": ("--seed 17 --only reports,second-start", "atomicity"),
    "results-of-another-client": ("--seed 35 --only orders,second-start", "durability|order"),
    "failure-spreads": ("--seed 18 --only keycommands,orders,second-start", "availability"),
    "acl-revision-not-compared": ("--seed 17 --only reports,revocation", "order"),
    "revisions-repeat": ("--seed 17 --only reports,restore-under-clients", "order"),
    "level-of-the-primary": ("--seed 35 --only orders,upgrade", "halt"),
    # Mutants that break blocking pops or client-side caches.
    "wait-begun-too-early": ("--seed 19 --only handoffs,partition", "linearizability"),
    "element-seen-on-its-way": ("--seed 17 --only handoffs,second-start", "order"),
    "unread-element-lost": ("--seed 17 --only jobs,second-start", "durability"),
    "unknown-delivery-kept": ("--seed 17 --only jobs,second-start", "durability"),
    "undelivered-element-dropped": ("--seed 44 --only jobs,jitter", "durability"),
    "requeued-element-passed-on": ("--seed 17 --only jobs,dropped-connections", "at most once"),
    "requeued-pop-acknowledged": ("--seed 17 --only copies,second-start", "at most once"),
    "nack-requeues-twice": ("--seed 17 --only copies,second-start", "at most once"),
    "change-told-before-the-reply": ("--seed 18 --only caches,kill", "silence"),
    "cache-kept-without-a-primary": ("--seed 19 --only caches,partition", "silence"),
    # Mutants that break the state that a node saves.
    "sessions-not-saved": ("--seed 17 --only counters,planned-stop", "exit"),
    "session-answers-not-saved": ("--seed 18 --only counters,planned-stop", "exit"),
    "floor-not-saved": ("--seed 17 --only copies,restore-under-clients", "recovery"),
    "pause-not-loaded": ("--seed 17 --only reports,forgotten-pause", "halt|order"),
    "parts-not-saved": ("--seed 44 --only reports,large-value-on-a-slow-link", "halt|equal data"),
    "flush-forgets-sets": ("--seed 37 --only reports,crash-at-a-step", "exit|recovery"),
    "flush-sees-later-writes": ("--seed 36 --only orders,backup-under-load", "recovery"),
    # Mutants that only racing clients can see.
    "watch-misses-a-key-that-came-and-went": ("--seed 7 --races 200", "serial order"),
    "watch-misses-a-swap": ("--seed 7 --races 200", "serial order"),
    "watch-misses-an-expired-field": ("--seed 7 --races 200", "serial order"),
    "transaction-shares-one-revision": ("--seed 7 --races 200", "serial order"),
    "script-sees-an-unlogged-expiry": ("--seed 7 --races 200", "serial order"),
}


@pytest.mark.parametrize("name", sample(SEARCHES, every=len(SEARCHES)))
def test_cluster_simulation_catches_each_deliberately_planted_bug(name: str) -> None:
    """Up to 30 seeds are tried, because any change of the product changes a seed's interleaving."""
    search, check = SEARCHES[name]

    done = run_simulator(
        f"{search} --length full --mutant {name} --count 30 --jobs 1 --exit-first --no-shrink"
    )

    assert done.returncode == 1, done.stdout
    assert re.search(rf'^FAILED check "({check})", at ', done.stdout, re.MULTILINE), done.stdout
    assert f"--mutant {name} --log" in done.stdout


@pytest.mark.exhaustive
@pytest.mark.parametrize("search", sorted({search for search, _ in SEARCHES.values()}))
def test_simulator_raises_no_false_alarm_when_no_bug_is_planted(search: str) -> None:
    """A seed that fails without a mutant would seem to catch every mutant."""
    done = run_simulator(f"{search} --length full --no-shrink")

    assert done.returncode == 0, done.stdout
