"""Fuzzes each target for about half a second, and checks that the fuzzer reports failures.

``make fuzz`` runs for longer.
"""

import random
import re
from pathlib import Path

import pytest

import raft.transport.frames
from tests.fuzzing.runner import Coverage, fuzz, main
from tests.fuzzing.targets import TARGETS, Target

SEED = 20261124


@pytest.mark.proof
@pytest.mark.parametrize(
    "kind",
    [
        pytest.param(kind, id=kind.name, marks=[pytest.mark.cluster] * kind.is_live)
        for kind in TARGETS.values()
    ],
)
def test_fuzz_target_handles_mutated_input_without_a_failure(kind: type[Target]) -> None:
    """The table at the top of ``tests/fuzzing/targets.py`` says what counts as a failure."""
    with kind() as target:
        outcome = fuzz(target, SEED, executions=target.executions)

    if outcome.finding is not None:
        number, data, error = outcome.finding
        raise AssertionError(f"seed={SEED} execution={number}: {data.hex()}") from error
    assert outcome.executions == target.executions


class Lock(Target):
    """A target that fails for only one word, and checks each letter on a separate line."""

    name = "lock"

    def make(self, rng: random.Random) -> bytes:
        return rng.randbytes(4)

    def run(self, data: bytes) -> None:
        if data[:1] == b"f":
            if data[1:2] == b"u":
                if data[2:3] == b"z":
                    raise AssertionError("open")
                return
            return


@pytest.mark.proof
def test_coverage_guided_fuzzing_finds_an_input_that_unguided_fuzzing_misses() -> None:
    """Without coverage feedback, finding the word would take about 16 million random tries."""
    with Lock() as target:
        guided = fuzz(target, 1, executions=60_000, coverage=Coverage([__file__]))
        unguided = fuzz(target, 1, executions=60_000, coverage=Coverage([]))

    assert guided.finding is not None
    assert guided.finding.data[:3] == b"fuz"
    assert guided.kept >= 2
    assert unguided.finding is None


def test_fuzzer_saves_a_failing_input_and_prints_how_to_replay_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def trusting(data: bytes, offset: int) -> list[object]:
        raise KeyError(data[offset])

    monkeypatch.setattr(raft.transport.frames, "decode_entries", trusting)
    options = ["--target", "frames", "--seconds", "20", "--seed", "1", "--findings", str(tmp_path)]

    assert main(options) == 1

    output = capsys.readouterr().out
    replay = re.search(r"replay: python -m tests\.fuzzing (--target frames --input \S+)", output)
    assert replay is not None, output
    with pytest.raises((KeyError, IndexError)):
        main(replay[1].split())
    monkeypatch.undo()
    assert main(replay[1].split()) == 0
