"""Runs many long simulations on all processors: ``make sim``.

    python -m tests.simulated.consensus.batch --seeds 1000 --steps 20000

It prints how often each event happened, which code of the Raft core was never reached, and the
command that replays each failure. Coverage is measured only for the first seeds, as it is slow.
"""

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
TRACED_CHUNK = 5  # The number of runs whose coverage one process measures.

# Patterns for the lines of the Raft core that no simulated run can reach. Coverage leaves them out.
UNREACHABLE = [
    # The driver passes the core only messages that the core handles.
    r'raise TypeError\(f"not a message for the core',
    # The core never asks the log for an entry outside its range.
    "if not self.first_index - 1 <= index <= self.last_index:",
    # These lines need a disk that loses synced data. test_paper_rules.py tests them.
    r"if reply.round > progress.matched_round:",
    "def _record_lost_entries|def alarms|def _lost_entries_message",
    # These lines need a message that violates the protocol. test_paper_rules.py tests them.
    "if self.leader_id not in .None, sender.:|if message.prev_index >= base and",
    "if entry.index <= self.log.commit_index:|if reply.match_index > self.log.last_index or",
    # The simulator delivers no partial messages, and never tells the core that a disk is full.
    "def is_term_durable|def on_partial_message|def voters_with_disk_space",
    # A leader that commits its own removal has just heard from voters, so it has a successor.
    "if transferees := self.list_transferees",
    # Only a real node calls these methods, or decodes a malformed membership.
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
    """Run some seeds. Return their number, the counts of events, and the text of each failure.

    If the task names a directory, record coverage there. That needs a fresh process, because the
    core must be imported after the measurement has started.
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
    """Run all seeds. Return 1 if one fails, or if some code of the Raft core was never reached."""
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
