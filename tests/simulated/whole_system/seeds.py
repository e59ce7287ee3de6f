"""Runs the seeds that the command line names, and shrinks and explains a failure."""

import argparse
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.kernel.disks import NamespaceError
from tests.simulated.whole_system.options import COMMAND
from tests.simulated.whole_system.reach import describe_reach
from tests.simulated.whole_system.runs import Job, Result, run_jobs
from tests.simulated.whole_system.scenario import FAULTS, WORKLOADS, Plan, name_of, play, play_races

SHRINK_RUNS_MAX = 24


class Run(NamedTuple):
    """Everything that determines a run, and so is needed to replay it."""

    plan: Plan
    only: Sequence[str] = ()
    length: str = ""
    interleaving: int = 0
    race_count: int = 0

    def to_job(self, name: int) -> Job:
        def main() -> str:
            if self.race_count:
                play_races(self.plan, self.race_count)
            else:
                play(self.plan)
            return "played to its end"

        return Job(main, self.plan.seed + (self.interleaving << 32), name)

    def __str__(self) -> str:
        text = f"--seed {self.plan.seed}"
        text += f" --only {','.join(self.only)}" if self.only else ""
        text += f" --length {self.length}" if self.length else ""
        if self.race_count:
            text += f" --races {self.race_count}"
        elif self.plan.parts != Plan.pick(self.plan.seed, self.only, self.length).parts:
            text += f" --parts {','.join(map(str, self.plan.parts)) or 0}"
        return f"{text} --interleaving {self.interleaving}" if self.interleaving else text


def main(options: argparse.Namespace) -> int:
    names = [name_of(each) for each in (*WORKLOADS, *FAULTS)]
    if unknown := [name for name in options.only if name not in names]:
        print(f"{COMMAND}: --only: there is no {unknown[0]!r}. Choose from these.")
        print(f"Workloads: {', '.join(map(name_of, WORKLOADS))}")
        print(f"Faults: {', '.join(map(name_of, FAULTS))}")
        return 2
    plan = Plan.pick(options.seed, options.only, options.length)
    if missing := [number for number in options.parts or () if number and number not in plan.parts]:
        print(
            f"{COMMAND}: --parts: seed {plan.seed} has no part {missing[0]}. Its plan is:\n{plan}"
        )
        return 2
    history.is_printed = options.log
    try:
        return _run_seeds(options)
    except NamespaceError as error:
        print(f"{COMMAND}: {error}")
        return 2
    except KeyboardInterrupt:
        print(f"\n{COMMAND}: interrupted")
        return 130


def _run_seeds(options: argparse.Namespace) -> int:
    def pick_run(seed: int) -> Run:
        plan = Plan.pick(seed, options.only, options.length)
        plan = plan if options.parts is None else plan.with_parts(options.parts)
        plan = plan.with_parts(()) if options.races else plan
        return Run(plan, options.only, options.length, options.interleaving, options.races)

    seeds = range(options.seed, options.seed + options.count)
    if options.log:
        print(pick_run(options.seed).plan, flush=True)
    counts, reached, failed = Counter(), set(), []
    results = run_jobs((pick_run(seed).to_job(seed) for seed in seeds), options.jobs)
    for result in results:
        run = pick_run(result.name)
        verdict = "FAILED" if result.failures else "passed"
        counts[verdict] += 1
        reached.update(result.reached)
        failed += [(run, result)] * (verdict == "FAILED")
        _print_result(run, result, verdict)
        if failed and options.exit_first:
            results.close()
    if options.reach:
        print(*describe_reach(reached, names_the_rest=options.reach == "names"), sep="\n")
    if failed:
        history.is_printed = False
        run, result = min(failed, key=lambda each: each[1].cpu_s)
        if not (options.no_shrink or options.log or options.parts or options.races):
            run, result = _shrink(run, result, options.jobs)
            print("This is the smallest run that has failed in the same way:")
        flags = f" --mutant {options.mutant}" if options.mutant else ""
        print(f"\n{run.plan}", *result.summary, f"FAILED {result.failures[-1]}", sep="\n")
        print(f"Replay it, with all log lines: {COMMAND} {run}{flags} --log")
    print(f"seeds: {counts['passed']} passed, {counts['FAILED']} failed")
    return 1 if failed else 0


def _print_result(run: Run, result: Result, verdict: str) -> None:
    times = f"simulated={result.simulated_s:.0f}s cpu={result.cpu_s:.0f}s"
    length = "brief" if run.plan.setup.is_brief else "full"
    counts = Counter(result.call_counts)
    calls = f"calls={counts.total()}"
    for kind in "excused", "held":
        calls += f" {kind}={counts[kind] / max(1, counts.total()):.0%}"
    print(
        f"seed={run.plan.seed} {verdict} trace={result.trace} {length} {times} {calls}", flush=True
    )
    if result.failures:
        print(f"    {str(result.failures[0]).replace(chr(10), ' ')[:400]}", flush=True)


def _shrink(run: Run, result: Result, job_count: int) -> tuple[Run, Result]:
    """Drop ever smaller groups of workloads and faults, as long as the same check fails."""
    check, runs_left = result.failures[-1].check, SHRINK_RUNS_MAX
    print(
        f"Shrinking seed {run.plan.seed}, in {runs_left} runs at most (--no-shrink skips that):",
        flush=True,
    )
    size, at, interleaving = max(1, len(run.plan.parts) // 2), 0, run.interleaving
    while runs_left > 0 and run.plan.parts:
        # The last faults are the least likely to matter.
        numbers = [*run.plan.parts][::-1]
        if at >= len(numbers):
            if size == 1:
                if len(numbers) <= 2:
                    break
                # Try another interleaving, since a part may matter only for its timing.
                interleaving += 1
            size, at = max(1, size // 2), 0
        starts = range(at, len(numbers), size)[: min(job_count, runs_left)]
        tries = [
            run._replace(
                plan=run.plan.with_parts(numbers[:i] + numbers[i + size :]),
                interleaving=interleaving,
            )
            for i in starts
        ]
        jobs = [each.to_job(index) for index, each in enumerate(tries)]
        results = sorted(run_jobs(jobs, job_count), key=lambda each: each.name)
        runs_left, at = runs_left - len(tries), starts[-1] + size
        for start, smaller, its in zip(starts, tries, results, strict=True):
            if its.failures and its.failures[-1].check == check:
                run, result, at = smaller, its, start
                print(f"    it still fails with {run}", flush=True)
                break
    return run, result
