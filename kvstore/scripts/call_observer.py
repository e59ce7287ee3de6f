"""What scripts call, for those who count it, watch it, or keep the keys that are used.

The process of the scripts notes it while a turn runs (``CallNotes``). These rows follow what the jobs of the
turn came to, and those that say nothing are left out:

    CALLS "hits misses [name count]*"   the keys that reads have found or not, and what scripts have called
    ERROR name word refused count       of these, the calls that ended in an error; 1: they were refused
    PASSED word count                   the errors of calls that their scripts have returned as their own
    KEYS database key*                  the keys that were used
    CALL job database word*             each call that was carried out, while somebody says MONITOR

Rule 1: what a turn has called counts when its entry is applied. So it counts once, however often it has run.
Rule 2: keys and words are noted up to a limit. That a cache or a person looks on may break no script.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Final, NamedTuple, Protocol

from kvstore.commands.key_stats import used_keys
from kvstore.commands.registry import full_name_of, lookup
from kvstore.errors import KVError
from kvstore.protocol.command_spec import Command
from kvstore.protocol.replies import Argv
from kvstore.protocol.resp import error_text
from kvstore.state.entry_payload import decode_words, encode_words

KEYS_BYTES_MAX: Final = 1024 * 1024  # of a turn, with what each one takes beside its name
WORDS_BYTES_MAX: Final = 1024 * 1024  # the same: the calls for MONITOR
_OVERHEAD_BYTES: Final = 50
COUNT_MAX: Final = 10**12  # Python would add up larger ones too, but /metrics could not show them

_COUNTS_BYTES_MAX: Final = 16 * 1024  # of what says how often each command was called

# The database and the words of a call.
Call = tuple[int, Argv]
_NOTHING: Final[Mapping[int, Sequence[Call]]] = {}


class Calls(NamedTuple):
    """What the scripts of a turn have called."""

    hits: int = 0
    misses: int = 0
    counts: Sequence[tuple[str, int]] = ()  # the name of a command, and how often
    errors: Sequence[tuple[str, str, bool, int]] = ()  # name, first word, was refused, how often
    passed: Sequence[tuple[str, int]] = ()  # the first word of an error, and how often
    keys: Sequence[tuple[int, Sequence[bytes]]] = ()  # that were used, by database
    shown: Mapping[int, Sequence[Call]] = _NOTHING  # by the number of the job


class Observer(Protocol):
    """Whoever wants to know what scripts do. Any thread may say it, and must not wait for that."""

    @property
    def wants_words(self) -> bool:
        """Whether somebody says MONITOR at this node."""

    def note(self, calls: Calls) -> None:
        """Scripts that ran at this node have called these."""

    def show(self, calls: Iterable[Call]) -> None:
        """A script of a client at this node has called these."""

    def note_time(self, duration_s: float, count: int, *, has_written: bool) -> None:
        """A client at this node has waited so long for a job with so many commands."""


# ---- Inside the process --------------------------------------------------------------------------


class CallNotes:
    """What the scripts of the present turn have called."""

    def __init__(self) -> None:
        self.counts: defaultdict[str, int] = defaultdict(int)  # by name
        self.job = 0  # the number of the one that runs
        self.touches = True  # whether keys are in use by it
        self._errors: defaultdict[tuple[str, str, bool], int] = defaultdict(int)
        self._passed: defaultdict[str, int] = defaultdict(int)
        self._last_error: KVError | None = None  # of a call of the present script
        self._keys: defaultdict[int, list[bytes]] = defaultdict(list)
        self._keys_bytes_left = 0
        self._shown: list[Argv] = []
        self._shown_bytes_left = 0

    def begin_turn(self, *, wants_words: bool) -> None:
        """Forget the last one."""
        for noted in (self.counts, self._errors, self._passed, self._keys, self._shown):
            noted.clear()
        self._keys_bytes_left = KEYS_BYTES_MAX
        self._shown_bytes_left = WORDS_BYTES_MAX if wants_words else 0

    def note_error(self, name: str, error: KVError, *, was_refused: bool) -> None:
        """A call has ended in an error. ``counts`` has it already, unless it was refused."""
        self.counts[name] += was_refused
        self._errors[name, error.resp_code, was_refused] += 1
        self._last_error = error

    def note_details(self, database: int, command: Command, argv: Argv) -> None:
        """A call was carried out."""
        if self._keys_bytes_left > 0 and (self.touches or command.name == "TOUCH"):
            for key in used_keys(command, argv):
                self._keys_bytes_left -= len(key) + _OVERHEAD_BYTES
                if self._keys_bytes_left < 0:
                    break
                self._keys[database].append(key)
        if self._shown_bytes_left <= 0:
            return
        size_bytes = sum(map(len, argv)) + _OVERHEAD_BYTES * len(argv)
        if size_bytes <= self._shown_bytes_left:
            self._shown_bytes_left -= size_bytes
            self._shown.append([b"CALL", b"%d" % self.job, b"%d" % database, *argv])

    def end_script(self, reply: bytes) -> None:
        """As in Redis, an error that a script passes on is one error, though two commands have failed."""
        error, self._last_error = self._last_error, None
        if error is not None and reply.startswith(
            b"-" + error_text(error).encode("utf-8", "backslashreplace")
        ):
            self._passed[error.resp_code] += 1

    def rows(self, hits: int, misses: int) -> Iterator[Argv]:
        """All of it: see above."""
        # The pipe takes as long for each word as for a short text, and this goes through it each time.
        counts = " ".join([f"{name} {count}" for name, count in self.counts.items()])
        yield [b"CALLS", f"{hits} {misses} {counts}".encode()]
        for (name, word, was_refused), count in self._errors.items():
            yield [b"ERROR", name.encode(), word.encode(), b"%d" % was_refused, b"%d" % count]
        for word, count in self._passed.items():
            yield [b"PASSED", word.encode(), b"%d" % count]
        for database, keys in self._keys.items():
            yield [b"KEYS", b"%d" % database, *keys]
        yield from self._shown


# ---- At the server -------------------------------------------------------------------------------


def read_calls(rows: Sequence[Argv]) -> Calls:
    """What these rows say. Raises NONSENSE: see ``kvstore/scripts/worker_process.py``."""
    (kind, text), *others = rows
    if kind != b"CALLS" or len(text) > _COUNTS_BYTES_MAX:
        raise ValueError("scripts have to say first how much they have called")
    hits, misses, counts = _read_counts(text)
    if not others:  # as nearly always
        return Calls(hits, misses, counts)
    errors: list[tuple[str, str, bool, int]] = []
    passed: list[tuple[str, int]] = []
    keys: list[tuple[int, Sequence[bytes]]] = []
    shown: defaultdict[int, list[Call]] = defaultdict(list)
    for kind, *words in others:
        match kind:
            case b"ERROR":
                name, word, refused, count = words
                errors.append((_name(name), word.decode("ascii"), refused != b"0", _count(count)))
            case b"PASSED":
                word, count = words
                passed.append((word.decode("ascii"), _count(count)))
            case b"KEYS":
                keys.append((_count(words[0]), words[1:]))
            case b"CALL":
                job, database, *argv = words
                lookup(argv)  # what is no command might be a password
                shown[int(job)].append((_count(database), argv))
            case _:
                raise ValueError(f"scripts can't have called {kind!r:.50}")
    return Calls(hits, misses, counts, errors, passed, keys, shown)


@lru_cache(maxsize=100)  # the same scripts call the same
def _read_counts(text: bytes) -> tuple[int, int, Sequence[tuple[str, int]]]:
    hits, misses, *pairs = text.split()
    counts = zip(map(_name, pairs[::2]), map(_count, pairs[1::2]), strict=True)
    return _count(hits), _count(misses), [*counts]


def _name(word: bytes) -> str:
    """A command, with its subcommand if it has one. Made-up names have no place among the counts."""
    return full_name_of(word.split(b"|"))


def _count(word: bytes) -> int:
    count = int(word)
    if not 0 <= count < COUNT_MAX:
        raise ValueError(f"{word!r:.50} is no count")
    return count


# ---- From the primary to the node whose client has sent the script ---------------------------------


def encode_shown(calls: Iterable[Call]) -> bytes:
    """Calls as the log holds them, in the answer to a job: see ``kvstore/state/forwarded_scripts.py``."""
    return encode_words(0, [[b"%d" % database, *argv] for database, argv in calls])


def decode_shown(text: bytes) -> Iterator[Call]:
    """The opposite."""
    return ((int(database), argv) for database, *argv in decode_words(text)[1])
