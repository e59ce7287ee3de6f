"""Runs the server with automatic garbage collection off, to report its reference cycles.

On ``SIGNAL`` it collects the cycles and prints ``PREFIX`` followed by a JSON object, which has the
total size of the strings that they held and the number of objects of each type.
"""

import gc
import json
import runpy
import signal
import sys
import threading
from collections import Counter
from pathlib import Path
from typing import Final

PREFIX: Final = "cyclic garbage: "
SCRIPT: Final = Path(__file__).resolve()
SIGNAL: Final = signal.SIGURG  # the server does not use this signal


def collect_garbage() -> dict[str, object]:
    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.collect()
    gc.set_debug(0)
    counts = Counter(getattr(each, "__qualname__", type(each).__qualname__) for each in gc.garbage)
    held = {id(each): each for each in gc.get_referents(*gc.garbage)}.values()
    held_bytes = sum(len(each) for each in held if isinstance(each, bytes | bytearray | str))
    del held
    gc.garbage.clear()
    gc.collect()
    return {"held_bytes": held_bytes, "objects": counts}


def report_on_signal() -> None:
    while signal.sigwait([SIGNAL]):
        sys.stderr.write(f"{PREFIX}{json.dumps(collect_garbage())}\n")


if __name__ == "__main__":
    gc.disable()
    # Start the reporter thread with all signals blocked, so it can't take the server's signals.
    unchanged = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    threading.Thread(target=report_on_signal, name="garbage-reporter", daemon=True).start()
    signal.pthread_sigmask(signal.SIG_SETMASK, {*unchanged, SIGNAL})
    sys.path[0] = str(SCRIPT.parents[3])
    from tests.support.processes.route_switching_server import install_switches

    install_switches()
    runpy.run_module("kv_store_server", run_name="__main__")
