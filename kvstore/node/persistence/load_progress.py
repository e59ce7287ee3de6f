"""Reports how much of its saved state, or of a backup, a starting node has loaded.

The node answers no client until it has loaded all keys, so it reports its progress in three other
ways. It logs the progress, it answers other members that ask on its peer port, and it keeps the
file ``load-progress`` in its data directory up to date for the cluster manager. That file has one
line with three numbers:

    process id, keys loaded, total keys
"""

import logging
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from kvstore.errors import NoPrimaryError
from kvstore.health.long_steps import Step, StepProgress, loading_text
from kvstore.node.persistence.state_loading import LoadProgress
from kvstore.store.commands.text_protocol import encode_line
from kvstore.system.sd_notify import extend_start_timeout
from raft.util.clock import Clock

log = logging.getLogger(__name__)

FILE_NAME: Final = "load-progress"
LOG_INTERVAL_S: Final = 2.0


@contextmanager
def report_load_progress(
    directory: Path, clock: Clock, check_stop: Callable[[], None] = lambda: None
) -> Iterator[LoadProgress]:
    """Yield a callback that records how many keys are loaded in the file ``load-progress``.

    The file is removed when the ``with`` block ends, and disk errors are ignored. The callback also
    calls ``check_stop``, which may raise an exception to end the load.
    """
    path = directory / FILE_NAME
    logged_s = clock.now_s()

    def report(loaded: int, total: int) -> None:
        nonlocal logged_s
        if loaded:
            check_stop()
        # Do not truncate the file, or a reader might find it empty. Overwriting leaves nothing of
        # the old line, because the numbers only grow.
        with suppress(OSError), open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
            file.write(b"%d %d %d\n" % (os.getpid(), loaded, total))
        if clock.now_s() - logged_s >= LOG_INTERVAL_S:
            logged_s = clock.now_s()
            percent = 100 * loaded // max(total, 1)
            log.info("loading the state percent=%d keys=%d total=%d", percent, loaded, total)
            extend_start_timeout(f"loading the state ({percent}%)")

    def remove() -> None:
        with suppress(OSError):
            path.unlink()

    remove()  # a killed process may have left its progress file behind
    report(0, 1)  # report 0 % at once, because loading the first keys may take a while
    try:
        yield report
    finally:
        remove()


def read_load_progress(directory: Path, pid: int) -> float | None:
    """The share of its keys that the process ``pid`` has loaded; None if it is not loading."""
    with suppress(OSError, ValueError, ZeroDivisionError):
        writer_pid, loaded, total = map(int, (directory / FILE_NAME).read_bytes().split())
        if writer_pid == pid:
            return loaded / total
    return None


def own_load_step(directory: Path) -> StepProgress | None:
    """Return this process's progress in loading its keys, for STATUS; None if not loading."""
    share = read_load_progress(directory, os.getpid())
    return None if share is None else StepProgress(Step.LOADING, share)


def own_loading_text(directory: Path) -> str:
    """Return the message for HTTP clients while this node is still loading its keys."""
    return f"this node {loading_text(read_load_progress(directory, os.getpid()) or 0.0)}"


def loading_reply(directory: Path, member_id: str, request: bytes) -> bytes:
    """Return the error with which a node answers all admin requests while it loads its keys.

    The reply includes the share of the keys that is loaded, which ``share_in_reply`` reads.
    """
    error = {"status": "ERROR", "code": NoPrimaryError.code, "message": "it is loading its data"}
    share = read_load_progress(directory, os.getpid()) or 0.0
    return encode_line(error | {"loading": {member_id: share}})


def share_in_reply(reply: Mapping[str, object], member_id: str) -> float | None:
    """Return the fraction of its keys that a starting member has loaded, as ``reply`` says.

    Returns None if the reply has no such figure for ``member_id``.
    """
    shares = reply.get("loading")
    share = shares.get(member_id) if isinstance(shares, dict) else None
    return share if isinstance(share, float) else None
