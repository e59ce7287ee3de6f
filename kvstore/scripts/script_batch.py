"""``ScriptBatch``: the requests that the worker runs at a time, with their encoding and results.

The message format is in ``kvstore/scripts/worker_protocol.py``. ``kvstore/scripts/scheduler.py``
decides when a batch runs, and commits its writes.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Final

from kvstore.access.users import NOBODY, User
from kvstore.commands import registry
from kvstore.commands.dispatch import check
from kvstore.errors import BadRequestError
from kvstore.protocol.command_spec import Command
from kvstore.protocol.replies import Argv, EncodedReply, Reply
from kvstore.scripts.call_observer import Calls, read_calls
from kvstore.scripts.script_cache import sha_of
from kvstore.scripts.script_request import Job
from kvstore.state.entry_payload import Envelope, Write, enclosed, in_words
from kvstore.state.slow_log import SlowLog
from kvstore.state.transactions import Basis

# The commands that name or include a script.
_WITH_CODE: Final = frozenset(("EVAL", "EVALSHA", "EVAL_RO", "EVALSHA_RO", "SCRIPT"))


class End:
    """The commit status of a batch, for the next batch that overlaps with it."""

    def __init__(self) -> None:
        self.left = 0, b""  # the revision and last id that the worker reached
        # Set when the entry is applied, or is known to be a no-op.
        self.has_come = threading.Event()
        self.is_as_left = False  # the entry brought the store to the worker's revision


class Turn:
    """Script requests that run together, and their results."""

    def __init__(
        self, jobs: Sequence[Job], basis: Basis, term: int, before: End | None = None
    ) -> None:
        self.jobs = jobs
        self.rest: Sequence[Job] = ()  # requests that there was no time for
        self.began_s = time.monotonic()
        self.basis = basis
        self.term = term  # the term when the scripts started
        self.before = before  # of the batch that this one overlaps with, if any
        self.end = End()
        self.is_torn = False  # the store differs from the state that the scripts ran on
        self.steps_s: list[Sequence[float]] = []  # each step's worker time, by request
        self.replies: list[Sequence[Reply] | None] = []
        self.writes: list[list[Write]] = []  # by request
        self.messages: list[list[Argv]] = []  # PUBLISH commands, by request
        self.calls = Calls()  # of all scripts

    def read(self, results: Sequence[Argv]) -> None:
        """Validate and store the worker's results: a script may have escaped the sandbox.

        Raises MALFORMED_MESSAGE_ERRORS.
        """
        rest: Iterator[Argv] = iter(results)
        _, revision, last_id, *ends = next(rest)
        self.end.left = int(revision), last_id
        done = len(ends) // 2
        if self.jobs and not done:
            raise ValueError
        self.jobs, self.rest = self.jobs[:done], self.jobs[done:]
        for job, count, times in zip(self.jobs, ends[::2], ends[1::2], strict=True):
            replies = next(rest)
            has_changed = replies[0] == b""  # a watched key
            steps_us = [*map(int, times.split())]
            is_whole = len(replies) == sum(job.steps[: len(steps_us)]) and steps_us
            if not (job.watched if has_changed else is_whole):
                raise ValueError
            self.steps_s.append([step_us / 1e6 for step_us in steps_us])
            self.replies.append(None if has_changed else [EncodedReply(r) for r in replies])
            writes: list[Write] = []
            messages: list[Argv] = []
            for words in islice(rest, int(count)):
                write = enclosed(words)
                if "primary" in _check(write, job.user).flags:
                    messages.append(write[1])
                else:
                    writes.append(write)
            self.writes.append(writes)
            self.messages.append(messages)
        self.calls = read_calls([*rest])

    def tell_slow(self, slow_log: SlowLog) -> None:
        """Add the slow steps and their commands to the slow log."""
        for job, steps_s in zip(self.jobs, self.steps_s, strict=False):  # empty after a conflict
            for step, took_s in enumerate(steps_s):
                if took_s >= slow_log.slower_than_s:
                    slow_log.note(took_s, job.of_step(step), job.address, job.client_name)


def step_of(jobs: Sequence[Job], number: int) -> tuple[int, int]:
    """Convert a step's index in the batch to (request index, step within the request)."""
    for place, job in enumerate(jobs):
        if number < len(job.steps):
            return place, number
        number -= len(job.steps)
    return len(jobs) - 1, len(jobs[-1].steps) - 1  # out of range, but some step must take the blame


class Orders:
    """Encodes requests for the worker, and collects the scripts and keys that they name."""

    def __init__(self, jobs: Sequence[Job]) -> None:
        self.scripts: dict[bytes, bytes | None] = {}  # by SHA-1; None: no request includes the code
        self.called: list[bytes] = []  # the code that came with EVAL
        self.keys: dict[tuple[int, bytes], None] = {}  # the declared keys, deduplicated
        self._jobs = jobs
        self._commands = [[self._order(*write) for write in job.run] for job in jobs]
        for job in jobs:
            self.keys |= dict.fromkeys(job.watched)

    def _order(self, envelope: Envelope, argv: Argv) -> Argv:
        command = registry.lookup(argv)
        if command.name in _WITH_CODE:
            argv, code = _with_sha(command.name, argv)
            if code is not None or argv[1] not in self.scripts:
                self.scripts[argv[1]] = code
            if code is not None and command.name != "SCRIPT":
                self.called.append(code)
        for key in registry.keys_of(command, argv):
            self.keys[envelope.database, key] = None
        return in_words((envelope, argv))

    def rows(
        self, find_user: Callable[[str], User | None], *, has_blocked_clients: bool
    ) -> Iterator[Argv]:
        """Yield the requests' rows, with each user's current permissions. The flag is for this node."""
        users = {name: find_user(name) for name in {job.user.name for job in self._jobs}}
        for job, run in zip(self._jobs, self._commands, strict=True):
            job.user = users[job.user.name] or NOBODY
            head = [b"%d" % job.protocol, b" ".join([b"%d" % count for count in job.steps])]
            head += [job.user.rights.encode("utf-8", "surrogateescape"), b"%d" % job.touches]
            head.append(b"%d" % (job.has_blocked_clients if job.name else has_blocked_clients))
            for (database, key), version in job.watched.items():
                head += (b"%d" % database, key, b"%d" % version)
            yield head
            yield from run


def _with_sha(name: str, argv: Argv) -> tuple[Argv, bytes | None]:
    """Rewrite a script command to name its SHA-1. Also returns the code, if it was included."""
    if name == "SCRIPT":  # LOAD
        return [argv[0], sha_of(argv[2])], argv[2]
    if name in ("EVALSHA", "EVALSHA_RO"):
        return [argv[0], argv[1].lower(), *argv[2:]], None
    by_sha = b"EVALSHA" if name == "EVAL" else b"EVALSHA_RO"
    return [by_sha, sha_of(argv[1]), *argv[2:]], argv[1]


def _check(write: Write, user: User) -> Command:
    """Return a write's spec. Raises BadRequestError unless this user's script could have made it."""
    envelope, argv = write
    command = check(argv)
    is_allowed = (command.is_for_store and command.name != "SESSION") or "primary" in command.flags
    if not is_allowed or envelope.once is not None:
        raise BadRequestError(f"{command.name} is not a write that a script can make")
    if not user.may_all and user.denial(command, argv) is not None:
        raise BadRequestError(f"{command.name} is not permitted for this user")
    return command
