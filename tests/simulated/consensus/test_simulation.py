"""Runs the simulated cluster with many seeds: no invariant breaks, and all expected events occur.

A failure names its seed, and the command that prints its trace. The mutants in
``tests/project/mutants/table.py`` show that the simulation notices bugs.
"""

import faulthandler
import multiprocessing
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from functools import cache
from multiprocessing.pool import AsyncResult, Pool

import pytest

from tests.simulated.consensus.simulator import run
from tests.support.program import ROOT
from tests.support.sampling import sample

SEEDS = range(200)
SEEDS_PER_TEST = 10
# A simulation that still runs after this long prints its stack, before pytest's timeout.
STACK_S = 900

Histories = Callable[[int], AsyncResult[Counter[str]]]

# The minimum count of each event over all seeds. An event that never happens is not tested.
POLICY_EXPECTED = {
    "entries held back from a spare": 10_000,
    "batches sent to a spare": 3000,
    "appends pipelined": 10_000,
    "commits sent alone to a subscriber": 10_000,
    "commits sent alone to others": 5000,
    "subscriptions expired": 200,
    "early campaigns": 50,
}
EXPECTED = {
    **POLICY_EXPECTED,
    "elections": 400,
    "lulls": 200,
    "leaders lost in the calm": 100,
    "leaders at once after a start of all": 150,
    "stands at once after a start": 500,
    "lulls of a mere majority": 80,
    **{f"away: {way}": 20 for way in ("alone", "deaf", "down", "mute")},
    "steps down": 150,
    "truncated": 50,
    "crashes": 800,
    "pauses": 300,
    "write lost": 30,
    "write kept in part": 30,
    "write torn": 20,
    "write torn, but whole": 8,
    "disk errors": 10,
    "disks lost": 30,
    "way given for a disk": 20,
    "lost": 1000,
    "duplicated": 1000,
    "evidence": 250,
    "answers": 20_000,
    "writes proposed together": 2000,
    "writes to collections": 2000,
    "entries left half applied": 1000,
    "crash halfway through an entry": 30,
    "saves that wait for an entry": 1000,
    "reads halfway through an entry": 5,
    "asked again": 1500,
    "answered as the first time": 100,
    "reads": 6000,
    "proposed: PURGE": 100,
    "proposed: LEVEL": 20,
    "proposed: CLOCK": 10,
    "clocks set wrong": 100,
    "lives checked: gone": 200,
    "lives checked: there": 500,
    "upgrades": 100,
    "downgrades": 80,
    "halts": 80,
    "commands that not all know": 100,
    "clusters restored": 20,
    "clusters founded anew": 15,
    "sessions forked": 300,
    "SerialReusedError": 150,
    "AnswerForgottenError": 50,
    "reads that need a stamp": 30,
    "reads on followers": 2000,
    "questions as good as a round": 500,
    "plain writes on followers": 1000,
    "writes for the next leader": 300,
    "sent: Proposal": 10_000,
    "sent: ProposalReply": 5000,
    "pipelined: NoSpaceError": 200,
    "pipelined: done": 10_000,
    "pipelined: unknown": 800,
    "pipelined: BusyError": 500,
    "long commands joined": 3000,
    "states saved halfway through a long command": 1500,
    "parts: REFUSED": 1000,
    "parts: MISSING": 200,
    "sessions closed": 30,
    "batches: commands executed": 600,
    "batches: fast-path SETs": 200,
    "batches: replies replayed": 200,
    "batches: replies lost": 50,
    "batches: refused with RESUME": 200,
    "batches: refused with EXPIRED": 50,
    "batches: outcome unknown": 20,
    "registers linearizable": 300,
    "counters checked": 80,
    "expiring keys checked": 200,
    "too many writes wait for a majority; try again": 80,
    "the leadership is being handed over; try again": 50,
    "entries on disk": 3000,
    "read in vain": 50,
    "applied from disk": 800,
    "reads by lease": 3000,
    "old leases waited for": 3000,
    "leaders mistaken for dead": 15,
    "states compared": 3000,
    "differing states found": 80,
    "differing states found in the calm": 60,
    "stopped by a majority that differs": 1,
    "states saved": 3000,
    "flushes given up": 5,
    "logs compacted": 2000,
    "chunks": 400,
    "snapshots installed": 100,
    "snapshots given up": 10,
    "logs emptied": 60,
    "logs kept": 1,
    "crash with a state received": 4,
    "crash with a state in place": 4,
    "crash with a log to empty": 1,
    "joins": 100,
    "change refused": 200,
    "removals": 30,
    "removals heard": 30,
    "leader removes itself": 5,
    "learners dropped": 10,
    "addresses mistyped": 10,
    "moves": 30,
    "a witness leads": 100,
    "a witness leads, and alone has all that is committed": 3,
    "a witness was asked": 2000,
    "positions sent to a witness": 50,
    "witnesses that come later": 15,
    "transfers": 40,
    "transfers refused": 150,
    "transfers to the dead": 1,
    "leaders given up early": 500,
    "leaders taken back after a ping": 20,
    "automatic transfers: slow": 8,
    "automatic transfers: cut link": 2,
    "automatic transfers: preferred": 10,
    "steps down after a failed transfer": 8,
    "TimeoutNow while writing": 10,
    "ticks with a stalled log": 1000,
    **{f"cut: {shape}": 20 for shape in ("ring", "chain", "split", "swizzle", "bridge", "one way")},
    **{f"cut: {shape}": 15 for shape in ("deaf", "mute", "one alone", "one link", "flapping")},
}


@pytest.fixture(scope="module")
def processes() -> Iterator[Pool]:
    # Use "fork", because "spawn" leaves a resource tracker process running until pytest ends. Lower
    # the priority, so that the real clusters of other tests get the processor first.
    with multiprocessing.get_context("fork").Pool(initializer=os.nice, initargs=(5,)) as pool:
        yield pool


def _history(seed: int) -> Counter[str]:
    faulthandler.dump_traceback_later(STACK_S)
    try:
        return run(seed)
    finally:
        faulthandler.cancel_dump_traceback_later()


@pytest.fixture(scope="module")
def histories(processes: Pool) -> Histories:
    """Return a function that starts a seed's simulation in the background, once for each seed."""
    return cache(lambda seed: processes.apply_async(_history, (seed,)))


@pytest.mark.proof
@pytest.mark.parametrize("first", sample(SEEDS[::SEEDS_PER_TEST], every=20, offset=11))
def test_simulation_of_many_seeds_breaks_no_invariant(histories: Histories, first: int) -> None:
    """Under any faults, Raft's safety properties hold (paper, figure 3), and clients see one store."""
    for history in [histories(seed) for seed in SEEDS[first : first + SEEDS_PER_TEST]]:
        history.get()


@pytest.mark.proof
def test_simulation_reaches_every_branch_of_the_default_replication_policy(
    histories: Histories,
) -> None:
    missing = set(POLICY_EXPECTED)
    for seed in SEEDS:
        missing -= {*+histories(seed).get()}
        if not missing:
            break

    assert not missing


@pytest.mark.proof
@pytest.mark.exhaustive
def test_simulation_seeds_cover_every_expected_event(histories: Histories) -> None:
    happened: Counter[str] = Counter()
    for history in [histories(seed) for seed in SEEDS]:
        happened += history.get()

    assert {
        what: happened[what] for what, least in EXPECTED.items() if happened[what] < least
    } == {}


@pytest.mark.proof
@pytest.mark.parametrize("seed", sample([5, 161], every=2, offset=1))
def test_simulation_is_deterministic_for_a_given_seed(seed: int) -> None:
    """Two processes with different hash seeds print the same trace, so a failure can be replayed."""
    command = [sys.executable, "-m", "tests.simulated.consensus", "--seed", str(seed)]
    histories = {
        subprocess.check_output(command, cwd=ROOT, env={**os.environ, "PYTHONHASHSEED": hash_seed})
        for hash_seed in ("1", "4")
    }

    assert len(histories) == 1
