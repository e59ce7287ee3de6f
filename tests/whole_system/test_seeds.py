"""The simulator's seeds pass, replay exactly, reach most of the product, and explain a failure."""

from __future__ import annotations

import re

import pytest

from tests.whole_system.command import run_simulator

pytestmark = pytest.mark.proof

SCREEN_LINES = 35


def traces_in(output: str) -> dict[str, str]:
    return dict(re.findall(r"^seed=(\d+) \w+ trace=([0-9a-f]{16}) ", output, re.MULTILINE))


@pytest.mark.parametrize("seed", [6, 20])
def test_seed_passes_and_gives_the_same_trace_again(seed: int) -> None:
    """The second time it runs in another process, at other addresses, and as a replay does."""
    first, again = (run_simulator(f"--seed {seed} {flag}") for flag in ("--no-shrink", "--log"))

    assert first.returncode == 0, first.stdout
    assert [*traces_in(first.stdout)] == [str(seed)]
    assert traces_in(again.stdout) == traces_in(first.stdout)


@pytest.mark.exhaustive
@pytest.mark.timeout(3600)
def test_forty_seeds_pass_and_call_three_quarters_of_each_package() -> None:
    done = run_simulator("--seed 1 --count 40 --reach --no-shrink")

    counts = re.findall(r"^kvstore/(\w+) +(\d+) of +(\d+) functions", done.stdout, re.MULTILINE)
    assert done.returncode == 0, done.stdout
    assert [name for name, *_ in counts] == [
        "server",
        "service",
        "feeds",
        "scripts",
        "proxy",
        "failover",
    ]
    assert [name for name, called, total in counts if int(called) < 0.75 * int(total)] == []


@pytest.mark.exhaustive
def test_planted_bug_gives_a_shrunk_history_of_one_screen_and_the_command_that_replays_it() -> None:
    """With several jobs, the machine's load would decide which seed fails first."""
    done = run_simulator("--count 8 --jobs 1 -x --only orders,kill --mutant resent-without-resume")

    report = done.stdout.rpartition("\n\n")[2].splitlines()
    replay = run_simulator(report[-2].partition("tests.whole_system ")[2])
    assert done.returncode == replay.returncode == 1
    assert len(report) <= SCREEN_LINES
    assert re.fullmatch(r"parts: \d+ orders(, \d+ kill){1,2}", report[2])
    assert report[-3].startswith('FAILED check "at most once"')
    assert report[-3] in replay.stdout


def test_unknown_kind_of_part_is_refused_with_the_kinds_that_exist() -> None:
    done = run_simulator("--only job")

    assert done.returncode == 2
    assert "there is no 'job'" in done.stdout
    assert "jobs" in done.stdout


def test_part_that_the_seed_lacks_is_refused() -> None:
    """Or a mistyped replay would pass, like a bug that is fixed."""
    done = run_simulator("--seed 1 --parts 99")

    assert done.returncode == 2
    assert "seed 1 has no part 99" in done.stdout
