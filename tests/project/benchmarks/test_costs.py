"""The parts of ``benchmarks/costs.py`` that need neither valgrind nor strace."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks import costs
from benchmarks.harness import in_process_work
from benchmarks.harness.doc_tables import costs_table
from benchmarks.harness.instruction_counts import parse_counts, run_work
from benchmarks.harness.node_counts import BYTECODE_COUNTER
from benchmarks.harness.recordings import Player, Recording, Step
from benchmarks.harness.systems import ROOT, KVCluster, checkout
from benchmarks.harness.workload import LoadError
from benchmarks.record_jobs import JOBS, WARM_UP_JOBS, cut_recording


@pytest.mark.slow
def test_in_process_benchmark_runs_against_the_current_source() -> None:
    """The benchmark calls internal interfaces, so a refactoring can break it."""
    run_work(ROOT, in_process_work.OPERATIONS)


def test_benchmark_subtracts_its_own_overhead_from_instruction_and_syscall_counts() -> None:
    count = in_process_work.COUNT
    totals = (999_999, 1000, 1000 + 7 * count)
    dumps = [b"events: Ir\nfn=(1) main\n0 3\n\ntotals: %d\n" % total for total in totals]
    mark, call = b"getppid() = 0x1\n", b"brk(0) = 0x1000\n"
    trace = 9 * call + 2 * mark + count * call + mark

    found = parse_counts(2 * dumps, 2 * trace + b"exit_group(0) = ?\n")

    assert found == 2 * [{"instructions": 7, "system_calls": 1}]


def test_benchmark_fails_if_two_runs_differ_by_more_than_one_percent() -> None:
    def rows(instructions: int) -> costs.Rows:
        return {"HSET": {"before": {"instructions": 9}, "after": {"instructions": instructions}}}

    assert "at most 0.90 %" in costs.check_repeats(rows(1000), rows(991))
    with pytest.raises(LoadError, match=r"HSET differ by 1\.1%"):
        costs.check_repeats(rows(1000), rows(989))


def test_benchmark_table_shows_old_and_new_figures_with_their_ratio() -> None:
    sides = {"before": {"sleeps": 8, "commits": 0}, "after": {"sleeps": 4, "commits": 0}}

    row = costs_table({"rows": {"GET": sides}}).splitlines()[-1]

    assert " ".join(row.split()) == "| GET | 8.0 -> 4.0 (0.50) | 0.0 -> 0.0 |"


@pytest.mark.skipif(sys.platform != "linux", reason="the counts need Linux")
def test_cost_benchmark_says_how_to_install_missing_valgrind_and_strace(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(sys, "argv", ["costs", "--only", "HSET", "write"])

    assert costs.main() == 1
    assert capsys.readouterr().err.endswith("apt-get install valgrind strace\n")


def test_benchmark_rejects_an_unknown_git_revision(tmp_path: Path) -> None:
    with pytest.raises(LoadError, match="nor a revision"):
        checkout("no-such-revision", tmp_path / "export")


def test_bytecode_counter_covers_all_threads(tmp_path: Path) -> None:
    """An iteration of an empty loop is three bytecodes: FOR_ITER, STORE_FAST and JUMP_BACKWARD."""
    program = (
        "import pathlib, sys, threading\n"
        "(path,) = pathlib.Path(sys.argv[1]).iterdir()\n"
        "def loop():\n    for _ in range(30_000): pass\n"
        "before = path.read_bytes()\n"
        "thread = threading.Thread(target=loop); thread.start(); loop(); thread.join()\n"
        "print(int.from_bytes(path.read_bytes(), sys.byteorder) - int.from_bytes(before, sys.byteorder))"
    )
    variables = {"PYTHONPATH": str(BYTECODE_COUNTER), "BYTECODE_COUNTS_DIRECTORY": str(tmp_path)}

    output = subprocess.check_output(
        [sys.executable, "-c", program, tmp_path], env=os.environ | variables
    )

    assert int(output) == pytest.approx(2 * 3 * 30_000, rel=0.02)


def test_recorded_traffic_survives_conversion_to_json_and_back() -> None:
    job = [Step(0, [[b"LPUSH", b"\xff\x00"]], [(0, ":1")]), Step(1, [[b"BRPOP"]], [(1, "[$$]")])]

    recording = cut_recording("queue", iter(job * 100), b"LPUSH")
    loaded = Recording.from_json(recording.to_json())

    assert len(recording.warm_up) == WARM_UP_JOBS * len(job)
    assert recording.counted == job * JOBS
    assert loaded.counted[0] == (0, [[b"LPUSH", b"\xff\x00"]], [[0, ":1"]])
    assert loaded.to_json() == recording.to_json()


@pytest.mark.cluster
def test_traffic_recorded_from_redis_gets_the_same_replies_when_replayed(tmp_path: Path) -> None:
    cluster = KVCluster(nodes=1)
    cluster.flags = ("--fsync", "no")
    try:
        cluster.start(tmp_path)
        port = cluster.port
        for library in costs.LIBRARIES:
            recording = costs.REPLAYS[library]()
            with Player(port) as player:
                player.play([*recording.warm_up, *recording.counted])
        with Player(port) as player, pytest.raises(LoadError, match="came None, but :1 was"):
            player.play([Step(0, [[b"GET", b"missing"]], [(0, ":1")])])
    finally:
        cluster.stop()
