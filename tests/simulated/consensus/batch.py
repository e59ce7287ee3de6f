"""Runs many long histories on all processors: ``make sim``.

    python -m tests.simulated.consensus.batch --seeds 1000 --steps 20000

It goes on after a failure. In the end it prints how often each kind of thing has happened, which
lines and branches of Raft's core no history has taken, and the command that replays each failure.
The exit status is 1 if a history failed, or if a line was not taken.

Measuring coverage makes a history four times as long, so that only the first ones are measured.
"""

from __future__ import annotations

from tests.support import missing_dependencies  # noqa: F401  # first: it explains errors

# isort: split
import argparse
import multiprocessing
import os
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence

import coverage

from tests.support.program import ROOT

CORE = [
    *(
        f"raft/core/{name}.py"
        for name in ("consensus", "election_timer", "leadership", "learners", "log", "membership")
    ),
    "raft/requests/read_index.py",
]
TRACED_CHUNK = 5  # histories that one process measures

# Lines that are only taken if the driver or the core is wrong, each with the reason.
UNREACHABLE = [
    r'raise TypeError\(f"not a message for the core',  # the driver handles other messages itself
    # The core asks the log for no entry that it does not have.
    "if not self.first_index - 1 <= index <= self.last_index:",
    # Only a disk that forgets what it synced gets here; tests/raft/core/test_paper_rules.py simulates one.
    r"if reply.round > progress.matched_round:",
    "def _record_lost_entries|def alarms|def _lost_entries_message",
    # Messages that no server sends which keeps to the protocol; tests/raft/core/test_paper_rules.py makes them
    # up.
    "if self.leader_id not in .None, sender.:|if message.prev_index >= base and",
    "if entry.index <= self.log.commit_index:|if reply.match_index > self.log.last_index or",
    # The simulation has no signs of life but whole messages, and no disk that runs full.
    "def is_term_durable|def on_partial_message|def voters_with_disk_space",
    # A leader's removal is committed by voters that have just answered, so it has a successor.
    "if transferees := self.list_transferees",
    # Questions that only a real node asks, and bytes that are no membership.
    "def new_id|def silent_ticks|def added_or_moved|def reason_not_to_add|def just_ended|except .TypeError, AttributeError",
]


def _data(directory: str, suffix: str | None = None) -> coverage.Coverage:
    files = [str(ROOT / name) for name in CORE]
    measured = coverage.Coverage(
        data_file=f"{directory}/taken", data_suffix=suffix, branch=True, include=files
    )
    for pattern in UNREACHABLE:
        measured.exclude(pattern)
    return measured


def _run(task: tuple[Sequence[int], int, str]) -> tuple[int, Counter[str], list[str]]:
    """Run some histories; returns how many, what happened, and the text of each failure.

    With a directory, it measures their coverage. This needs a process of its own, in which the core
    is imported only after measuring has begun.
    """
    seeds, steps, directory = task
    measured = _data(directory, suffix=f"{seeds[0]}") if directory else None
    if measured:
        measured.start()
    from tests.simulated.consensus.invariants import InvalidRunError, ViolationError
    from tests.simulated.consensus.simulator import run

    counts: Counter[str] = Counter()
    failures = []
    for seed in seeds:
        try:
            counts += run(seed, steps=steps)
        except (ViolationError, InvalidRunError) as failure:
            failures.append(str(failure))
    if measured:
        measured.stop()
        measured.save()
    return len(seeds), counts, failures


def _results(
    args: argparse.Namespace, directory: str
) -> Iterator[tuple[int, Counter[str], list[str]]]:
    context = multiprocessing.get_context("spawn")
    seeds = range(args.first_seed, args.first_seed + args.seeds)
    traced, others = seeds[: args.traced], seeds[args.traced :]
    chunks = [traced[i : i + TRACED_CHUNK] for i in range(0, len(traced), TRACED_CHUNK)]
    with context.Pool(args.jobs, maxtasksperchild=1) as pool:
        yield from pool.imap_unordered(_run, [(chunk, args.steps, directory) for chunk in chunks])
    with context.Pool(args.jobs) as pool:
        yield from pool.imap_unordered(_run, [([seed], args.steps, "") for seed in others])


def _parsed() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.simulated.consensus.batch", description="Many simulated histories."
    )
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--seeds", type=int, default=1000)
    parser.add_argument("--steps", type=int, default=20_000, help="how long each storm lasts")
    parser.add_argument("--traced", type=int, default=100, help="measure the coverage of so many")
    parser.add_argument("--jobs", type=int, default=os.cpu_count())
    return parser.parse_args()


def main() -> int:
    """Run all histories; returns 1 if one fails, or if a line of the core was not taken."""
    args = _parsed()
    began = time.monotonic()
    counts: Counter[str] = Counter()
    failures: list[str] = []
    ended = 0
    with tempfile.TemporaryDirectory(prefix="sim-") as directory:
        for done, happened, failed in _results(args, directory):
            counts += happened
            failures += failed
            ended += done
            if failed or ended % 50 < done:
                sys.stdout.write("\n".join([*failed, f"{ended} of {args.seeds} seeds\n"]))
                sys.stdout.flush()
        for what, times in sorted(counts.items()):
            sys.stdout.write(f"{times:12,d} {what}\n")
        percent = 100.0
        if args.traced:
            measured = _data(directory)
            measured.combine([directory])
            percent = measured.report(show_missing=True)
    verdict = f"{len(failures)} of {args.seeds} seeds failed or were invalid"
    sys.stdout.write(f"{verdict}, in {time.monotonic() - began:.0f} s\n")
    for failure in failures:
        sys.stdout.write(f"{failure}\n")
    return 1 if failures or percent < 100 else 0


if __name__ == "__main__":
    sys.exit(main())
