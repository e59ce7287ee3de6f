"""The command line of the Raft simulator. ``--help`` explains the lines of a trace.

    python -m tests.simulated.consensus --seed 7                  prints the trace of seed 7
    python -m tests.simulated.consensus --seed 7 --steps 20000    prints a longer one
    python -m tests.simulated.consensus --seed 0 --count 100      runs 100 seeds, and prints totals

``history.py`` describes the phases of a run. ``invariants.py`` and ``clients.py`` list the checks.
"""

import argparse
import sys
from collections import Counter
from collections.abc import Callable
from unittest.mock import patch

from raft.core import chunks
from tests.simulated.consensus.health import short_times
from tests.simulated.consensus.history import STEPS, History
from tests.simulated.consensus.invariants import InvalidRunError, ViolationError
from tests.support.states import small_blocks

# A valid run has at least one client answer per this many steps. Five answers are usual.
STEPS_PER_ANSWER_MAX = 400
# The limit on unfinished chunked writes. It holds only a few of the simulated long writes.
BEGUN_BYTES_MAX = 600

LEGEND = """\
what printed lines mean, where they don't say it:
  a->b term 3: append 7.3=SET_r0.0_v4@12#2 after 6.3, commit 5, round 9
      entry 7 of term 3 is "SET r0.0 v4", the second write of session 12; round counts heartbeats
  7.3=SET_r0.0_v4+INCR_n0.0
      an entry that holds the writes of several clients
  b->a term 3: holds up to 7
      b's disk has the leader's log up to entry 7
  a has no entry 4 for b
      a has dropped it from its log, and sends its state instead: "the first chunk of state 123"
  client 2 hears 5 at (7, 1), revision 9
      the answer to the second command of entry 7, whose first has number 0
  b->a term 3: proposes 2 in stream 1: SET_p9_5
      b hands the leader a write of its own client, the second time that it hands any over in term 3
  8.3=mark 2 of 5a43
      what follows are those writes; 5a43 is b since its last start
  9.3=part at 40 of 7be1
      of a long write, from its byte 40 on. Its "end" does a command, a "drop" gives it up
  a allows read 91 at 7
      a may answer this read once it has applied entry 7
  cut: ring a b c, for 31.0
      for 31 ticks. "one alone" reaches nobody, "deaf" hears nobody, nobody hears "mute"
  a crashes; of what was not synced: kept in part
      the disk keeps the first entries of the last write; "torn": some of its sectors
  the state of a differs
      a reports a wrong state hash until it restarts
keys that begin with r are registers, with n counters; those with t expire; p9 belongs to connection 9;
those with b are written in batch sessions
"""


def run(
    seed: int, trace: Callable[[str], None] | None = None, *, steps: int = STEPS
) -> Counter[str]:
    """Run one seed, with ``steps`` steps under faults, and return how often each kind of event
    happened.

    Raises ViolationError, whose text has the command that replays the run. Raises InvalidRunError
    if clients got too few answers to prove anything.
    """
    history = History(seed, trace)
    replay = f"replay: python -m tests.simulated.consensus --seed {seed} --steps {steps}"
    try:
        with (
            small_blocks(),
            short_times(),
            patch.object(chunks, "INCOMPLETE_BYTES_MAX", BEGUN_BYTES_MAX),
        ):
            happened = history.run(steps)
    except Exception as error:  # Any exception would crash a real node.
        raise ViolationError(
            f"seed={seed} step={history.steps} time={history.now:.2f}: "
            f"{type(error).__name__} {error}\n{replay}"
        ) from error
    if happened["answers"] < steps // STEPS_PER_ANSWER_MAX:
        answers = f"{happened['answers']} answers in {steps} steps are too few"
        raise InvalidRunError(f"seed={seed}: {answers}\n{replay}")
    return happened


def _print(line: str) -> None:
    sys.stdout.write(line + "\n")


def _parsed() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.simulated.consensus",
        description="A cluster in a simulated world.",
        epilog=LEGEND,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--seed", type=int, required=True, help="the history, or the first one")
    parser.add_argument("--count", type=int, help="run that many, and print only sums")
    parser.add_argument("--steps", type=int, default=STEPS, help="how long the storms last")
    return parser.parse_args()


def main() -> int:
    """Run the seeds. Return 1 if one fails, and 2 if one has too few client answers."""
    args = _parsed()
    trace = _print if args.count is None else None
    happened: Counter[str] = Counter()
    status = 0
    for seed in range(args.seed, args.seed + (args.count or 1)):
        try:
            happened += run(seed, trace, steps=args.steps)
        except ViolationError as error:
            _print(str(error))
            return 1
        except InvalidRunError as error:
            _print(f"invalid: {error}")
            status = 2
    for what, times in sorted(happened.items()):
        _print(f"{times:8d} {what}")
    return status
