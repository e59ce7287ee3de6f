"""Feeds mutated input to every part of the product that parses bytes: ``make fuzz``.

    python -m tests.fuzzing --target all --seconds 120 --seed 7
    python -m tests.fuzzing --target log --input fuzz-log-7-1234.bin    # replays a failure

``tests/fuzzing/targets.py`` lists the targets and their required behavior. If a target fails, the
fuzzer saves the input to a file, prints the command that replays it, and exits with status 1.

Fuzzing is coverage-guided: an input that reaches a new line of the product is kept, and half of the
later inputs are mutations of kept ones. Targets that start a node in another process are unguided.
"""

import argparse
import random
import sys
import time
import traceback
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, Final, NamedTuple

from tests.fuzzing.targets import TARGETS, Target
from tests.support.program import sources

PRODUCT: Final = frozenset(map(str, sources()))
# The fraction of inputs that are mutations of earlier inputs which reached new lines.
_KEPT_SHARE: Final = 0.5


class Finding(NamedTuple):
    """An input that made a target fail, with the error."""

    number: int  # counts the executions of the target
    data: bytes
    error: BaseException


class Outcome(NamedTuple):
    """The result of fuzzing one target."""

    executions: int
    seconds: float
    finding: Finding | None
    kept: int = 0  # how many inputs reached a new line
    lines: int = 0  # how many lines of the product were reached


class Coverage:
    """Records which lines of the given files this thread executes inside ``watching``."""

    def __init__(self, files: Iterable[str] = PRODUCT) -> None:
        self._files = frozenset(files)
        self._missing: dict[CodeType, set[int]] = {}  # each function's lines not reached yet
        self.lines = 0

    @contextmanager
    def watching(self) -> Iterator[None]:
        before = sys.gettrace()
        sys.settrace(self._on_call)
        try:
            yield
        finally:
            sys.settrace(before)

    def _on_call(self, frame: FrameType, _event: str, _argument: Any) -> Any:
        code = frame.f_code
        missing = self._missing.get(code)
        if missing is None:
            if code.co_filename not in self._files:
                return None
            missing = self._missing[code] = {line for _, _, line in code.co_lines() if line}
            missing.discard(code.co_firstlineno)
        # For speed, stop tracing a function once all of its lines have been reached.
        return self._on_line if missing else None

    def _on_line(self, frame: FrameType, event: str, _argument: Any) -> Any:
        missing = self._missing[frame.f_code]
        if event == "line" and frame.f_lineno in missing:
            missing.remove(frame.f_lineno)
            self.lines += 1
        return self._on_line


def make_input(target: Target, seed: int, number: int, kept: Sequence[bytes] = ()) -> bytes:
    """Return the input for one execution. The same arguments always give the same input."""
    rng = random.Random(f"{target.name}/{seed}/{number}")
    if kept and rng.random() < _KEPT_SHARE:
        return target.change(rng, rng.choice(kept))
    return target.make(rng)


def fuzz(
    target: Target,
    seed: int,
    *,
    seconds: float = 3600.0,
    executions: int | None = None,
    coverage: Coverage | None = None,
) -> Outcome:
    """Run an open target until it fails, or until the time or the executions are used up."""
    coverage = coverage or Coverage()
    kept: list[bytes] = []

    def outcome(executed: int, finding: Finding | None) -> Outcome:
        return Outcome(executed, time.monotonic() - began_s, finding, len(kept), coverage.lines)

    began_s = time.monotonic()
    for number in count():
        if time.monotonic() - began_s >= seconds or number == executions:
            break
        data, lines = make_input(target, seed, number, kept), coverage.lines
        try:
            with coverage.watching():
                target.run(data)
        except Exception as error:  # noqa: BLE001 - whatever it is, it is the finding
            return outcome(number + 1, Finding(number, data, error))
        if coverage.lines > lines and not target.is_live:
            kept.append(data)
    try:
        target.check()
    except Exception as error:  # noqa: BLE001 - whatever it is, it is the finding
        return outcome(number, Finding(number, b"", error))
    return outcome(number, None)


def report(target: Target, seed: int, finding: Finding, directory: Path) -> None:
    """Save the input, and print how to replay the failure."""
    number, data, error = finding
    traceback.print_exception(error)
    path = directory / f"fuzz-{target.name}-{seed}-{number}.bin"
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)
    print(f"FAILED {target.name} seed={seed} execution={number}: {type(error).__name__}: {error}")
    print(f"  replay: python -m tests.fuzzing --target {target.name} --input {path}", flush=True)


def main(argv: Sequence[str]) -> int:
    """Fuzz each target for an equal share of the time. Return 1 if a target fails."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.fuzzing", description=__doc__.split("\n")[0]
    )
    parser.add_argument("--target", default="all", choices=[*TARGETS, "all"])
    parser.add_argument("--seconds", type=float, default=120.0, help="for all targets together")
    parser.add_argument("--seed", type=int, help="default: the time of day")
    parser.add_argument("--input", type=Path, help="take one input from this file")
    parser.add_argument(
        "--findings", type=Path, default=Path(), help="directory for failing inputs"
    )
    options = parser.parse_args(argv)
    names = list(TARGETS) if options.target == "all" else [options.target]
    if options.input is not None:
        if len(names) > 1:
            parser.error("--input needs one --target")
        with TARGETS[names[0]]() as target:
            target.run(options.input.read_bytes())
            target.check()
        print(f"ok {names[0]}")
        return 0

    seed = int(time.time()) if options.seed is None else options.seed
    failed = False
    for name in names:
        with TARGETS[name]() as target:
            outcome = fuzz(target, seed, seconds=options.seconds / len(names))
            if outcome.finding is not None:
                report(target, seed, outcome.finding, options.findings)
                failed = True
            rate = outcome.executions / max(outcome.seconds, 1e-9)
            state = "FAILED" if outcome.finding else "ok"
            print(
                f"{state:6} {name:12} seed={seed} executions={outcome.executions} "
                f"seconds={outcome.seconds:.1f} per_second={rate:.0f} "
                f"lines={outcome.lines} kept={outcome.kept}",
                flush=True,
            )
    return int(failed)
