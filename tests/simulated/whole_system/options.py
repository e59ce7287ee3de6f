"""The simulator's command line. It is parsed before the product is imported."""

import argparse
import os

from tests.project.mutants.table import MUTANTS
from tests.simulated.whole_system.planted_bugs import PLANTED_BUGS

MUTANTS_BY_NAME = {each.name: each for each in (*MUTANTS, *PLANTED_BUGS)}

COMMAND = "python -m tests.simulated.whole_system"
DESCRIPTION = """\
Runs the whole program on a simulated kernel: nodes, proxies and clients, while faults strike. The
seed picks the settings, the clients and the faults, and always gives the same run."""
EPILOG = f"""\
examples:
  {COMMAND} --seed 1 --count 8           eight seeds, on all cores
  {COMMAND} --count 8 --only jobs,kill   workers, while nodes are killed
  {COMMAND} --count 8 --races 100        clients that race, while nothing fails
  {COMMAND} --seed 5 --log               all that happens in one run

A brief seed takes about 15 s, and a full one up to a minute. docs/TESTING_GUIDE.md says more.
Exit status: 0 if no seed has failed, 1 if one has, 2 if the simulator can't run here."""


def _parse_numbers(text: str) -> list[int]:
    return [int(each) for each in text.split(",")]


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        COMMAND, None, DESCRIPTION, EPILOG, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--seed", type=int, default=1, metavar="N", help="the first seed (default: 1)")
    add("--count", type=int, default=1, metavar="M", help="how many seeds (default: 1)")
    add(
        "--jobs",
        type=int,
        default=len(os.sched_getaffinity(0)),
        metavar="N",
        help="how many at a time (default: one for each core)",
    )
    add(
        "--only",
        type=lambda text: text.split(","),
        default=(),
        metavar="NAME,...",
        help="seeds with these kinds of workload or fault, such as jobs,kill",
    )
    add(
        "--parts",
        type=_parse_numbers,
        metavar="N,...",
        help="only these workloads and faults of the seed; 0 for none",
    )
    add(
        "--interleaving",
        type=int,
        default=0,
        metavar="N",
        help="the same plan, with other orders of threads and packets",
    )
    add(
        "--length",
        choices=("brief", "full"),
        default="",
        help="a brief run has short faults, and no checks of recovery (default: every fourth seed is full)",
    )
    add(
        "--races",
        type=int,
        default=0,
        metavar="N",
        help="play N rounds of racing clients for each seed, in place of its workloads and faults",
    )
    add("--log", action="store_true", help="print every event and log line")
    add(
        "--mutant",
        metavar="NAME",
        help="plant this bug of tests/project/mutants/table.py or tests/simulated/whole_system/planted_bugs.py",
    )
    add("-x", "--exit-first", action="store_true", help="stop at the first seed that fails")
    add("--no-shrink", action="store_true", help="print a failure as it was found")
    add(
        "--reach",
        choices=("counts", "names"),
        nargs="?",
        const="counts",
        help="count the functions that were called; 'names' lists the others",
    )
    options = parser.parse_args()
    if options.count < 1 or options.jobs < 1:
        parser.error("--count and --jobs must be at least 1")
    if options.races < 0 or (options.races and (options.only or options.parts)):
        parser.error("--races needs a positive number, and goes with neither --only nor --parts")
    if options.log and options.count > 1:
        parser.error("--log is for one seed: leave out --count")
    if options.mutant not in (None, *MUTANTS_BY_NAME):
        parser.error(f"--mutant: there is no {options.mutant!r}; --help says where they are listed")
    return options
