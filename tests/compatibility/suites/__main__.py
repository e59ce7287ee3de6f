"""Runs the test suites of other projects against Redis and against this store, and compares them.

    python -m tests.compatibility.suites                          all suites
    python -m tests.compatibility.suites celery redis/list        one suite, and one part of another
    python -m tests.compatibility.suites kombu --target proxy     only through kv-proxy

differences.toml lists the tests that Redis passes and this store does not. The exit status is 0 if
the results match that list, 1 if they don't, and 2 if the suites can't run on this machine.
"""

import argparse
import shutil
import sys
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from multiprocessing.pool import ThreadPool
from typing import Final

from kvstore.version import REDIS_VERSION
from tests.compatibility.suites.catalog import IN_CI, PARTS, Part
from tests.compatibility.suites.comparison import Comparison
from tests.compatibility.suites.differences import FILE, listed_for, read_differences
from tests.compatibility.suites.downloads import REDIS, SetupError
from tests.compatibility.suites.sandbox import (
    CONTROL,
    LOGS,
    OUR_TARGETS,
    Run,
    check_namespaces,
    run_part,
)

# The tests mostly wait, so this many runs at a time keep two cores busy.
JOBS: Final = 4
EXIT_DIFFERENT, EXIT_CANNOT_RUN, EXIT_INTERRUPTED = 1, 2, 130

# The comparisons of a whole run, by the name of the part and the target.
type Comparisons = Mapping[tuple[str, str], Comparison]


def select_parts(names: Sequence[str]) -> list[Part]:
    """Return the parts that are named themselves or by their suite, or all if ``names`` is empty."""
    return [part for part in PARTS.values() if not names or {part.name, part.suite.name} & {*names}]


def fetch(parts: Sequence[Part]) -> None:
    # pip downloads a source archive from within the Python environment, so that comes first.
    programs = {REDIS, *(part.suite.framework.download for part in parts)}
    with ThreadPool(JOBS) as pool:
        for downloads in (programs, {part.suite.source for part in parts}):
            pool.map(lambda download: download.fetch(), downloads, chunksize=1)


def compare(parts: Sequence[Part], targets: Sequence[str]) -> Comparisons:
    """Run each part at Redis and at the targets, and again where the result is a surprise."""
    differences = read_differences()
    runs: dict[tuple[str, str], list[Run]] = {
        (part.name, target): [] for part in parts for target in (*targets, CONTROL)
    }
    comparisons = {
        (name, target): Comparison(runs[name, CONTROL], ours, listed_for(differences, name, target))
        for (name, target), ours in runs.items()
        if target != CONTROL
    }

    def run(key: tuple[str, str]) -> str:
        name, target = key
        listed = listed_for(differences, name, target)
        skipped = [test for test, difference in listed.items() if difference.outcome == "skipped"]
        began_s = time.monotonic()
        runs[key].append(run_part(PARTS[name], target, len(runs[key]) + 1, skipped))
        results = Counter(runs[key][-1].results.values())
        took_s = time.monotonic() - began_s
        return f"{name} at {target}: {results[True]} pass, {results[False]} fail, {took_s:.0f} s"

    for part in parts:
        shutil.rmtree(LOGS / part.name, ignore_errors=True)
    with ThreadPool(JOBS) as pool:
        for count, progress in enumerate(pool.imap_unordered(run, runs), 1):
            print(f"[{count}/{len(runs)}] {progress}", flush=True)
    # Reruns have the machine to themselves, so that the load of other runs confirms nothing.
    for (name, target), comparison in comparisons.items():
        while comparison.needs_rerun():
            print_findings("To be confirmed", {(name, target): comparison.errors()})
            print(f"[rerun] {run((name, target))}", flush=True)
            if comparison.needs_control_rerun():
                print(f"[rerun] {run((name, CONTROL))}", flush=True)
    return comparisons


def print_findings(heading: str, findings: Mapping[tuple[str, str], Iterable[str]]) -> int:
    """Print the findings of each part and target, and return how many there are."""
    count = 0
    for (name, target), lines in findings.items():
        if lines := list(lines):
            print(f"{heading}: {name} at {target}", *lines, sep="\n    ", flush=True)
            count += len(lines)
    return count


def print_table(comparisons: Comparisons, targets: Sequence[str]) -> None:
    """Print how many tests of each suite pass, and how many are listed as known faults."""
    columns = (f"Redis {REDIS_VERSION}", *targets, "known faults")
    rows: dict[str, Counter[str]] = {}
    for name in dict.fromkeys(name for name, _ in comparisons):
        of_part = {target: comparisons[name, target] for target in targets}
        row = rows.setdefault(PARTS[name].suite.name, Counter())
        row[columns[0]] += len(of_part[targets[0]].counted())
        row.update({target: len(each.passed()) for target, each in of_part.items()})
        listed = (item for each in of_part.values() for item in each.listed.items())
        row[columns[-1]] += len({test for test, difference in listed if difference.known_fault})
    rows["all"] = sum(rows.values(), Counter())
    print(f"\n{'tests that pass':16}", *(f"{column:>12}" for column in columns))
    for suite, row in rows.items():
        print(f"{suite:16}", *(f"{row[column]:12}" for column in columns))
    print()


def report(comparisons: Comparisons, targets: Sequence[str]) -> int:
    """Print the outcome, and return the exit status."""
    print_table(comparisons, targets)
    print_findings("INTERMITTENT", {key: each.warnings() for key, each in comparisons.items()})
    errors = print_findings("FAILED", {key: each.errors() for key, each in comparisons.items()})
    print(f"The list of differences is {FILE}, and the logs are in {LOGS}.")
    print(
        f"suites: {sum(len(each.passed()) for each in comparisons.values())} passed, {errors} failed"
    )
    return EXIT_DIFFERENT if errors else 0


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.compatibility.suites",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="*", metavar="SUITE[/PART]")
    parser.add_argument("--target", choices=OUR_TARGETS, help="run only this one, beside Redis")
    parser.add_argument("--ci", action="store_true", help="run the parts that CI runs")
    options = parser.parse_args(argv)
    if unknown := [name for name in options.names if not select_parts([name])]:
        parser.error(f"there is no suite or part {unknown[0]}. The parts are: {' '.join(PARTS)}")
    parts = select_parts([*options.names, *(IN_CI if options.ci else ())])
    targets = [options.target] if options.target else OUR_TARGETS
    try:
        check_namespaces()
        fetch(parts)
        return report(compare(parts, targets), targets)
    except SetupError as error:
        print(error, file=sys.stderr)
        return EXIT_CANNOT_RUN
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
