"""Reports the commands that scripts call, for statistics, MONITOR and key access (LRU/LFU).

The subprocess that runs a batch of scripts records their calls (``CallRecorder``). After the
scripts' results, it sends the server a report. The report consists of these rows, of which empty
ones are omitted:

    CALLS "hits misses [name count]*"   keyspace hits and misses, and the calls of each command
    ERROR name code refused count       failed calls; refused is 1 if rejected before running
    PASSED code count                   errors that a script passed on to its client
    KEYS database key*                  the keys that were accessed
    CALL request database arg*          one executed call; sent only while a client runs MONITOR
    LOG level text                      one message of redis.log

Rule 1: the calls are counted only when the scripts' log entry is applied. So a script that has to
run again is not counted twice.
Rule 2: keys and arguments are recorded only up to a limit. Observing a script must never break it.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from logging import DEBUG, INFO, WARNING
from typing import Final, NamedTuple, Protocol

from kvstore.errors import KVError
from kvstore.protocol.replies import Argv
from kvstore.protocol.resp import error_text
from kvstore.store.commands.registry import full_command_name, lookup
from kvstore.store.state.entry_payload import decode_argvs, encode_argvs

# The most bytes of accessed keys that one batch records, including each key's overhead. That is
# over 100,000 keys.
OBSERVED_KEYS_BYTES_MAX: Final = 8 * 1024 * 1024
# The most bytes of call arguments that one batch records for MONITOR.
ARGV_BYTES_MAX: Final = 1024 * 1024
_OVERHEAD_BYTES: Final = 50
# The most messages of redis.log that one batch records. The node writes them between requests.
LOG_LINES_MAX: Final = 100
# The node's log level for each of LOG_DEBUG, LOG_VERBOSE, LOG_NOTICE and LOG_WARNING.
_LOG_LEVELS: Final = {b"0": DEBUG, b"1": DEBUG, b"2": INFO, b"3": WARNING}
# The script worker reports how often each command was called. A count this high is refused as
# malformed, so that an absurd number can't break /metrics.
COUNT_MAX: Final = 10**12

# The size limit for the text in which the script worker reports its call counts.
_COUNTS_BYTES_MAX: Final = 16 * 1024

# A call's database and arguments.
Call = tuple[int, Argv]
_NO_CALLS: Final[Mapping[int, Sequence[Call]]] = {}


class CallReport(NamedTuple):
    """Statistics and details of the ``redis.call`` commands that a batch of scripts has made."""

    hits: int = 0
    misses: int = 0
    counts: Sequence[tuple[str, int]] = ()  # (command name, count)
    errors: Sequence[tuple[str, str, bool, int]] = ()  # (name, error code, was refused, count)
    # (error code, count) of the errors that a script got from ``redis.call`` and passed on to its
    # client.
    propagated: Sequence[tuple[str, int]] = ()
    keys: Sequence[tuple[int, Sequence[bytes]]] = ()  # accessed keys, by database
    # The calls to show to MONITOR clients, by the index of their request in the batch.
    monitored: Mapping[int, Sequence[Call]] = _NO_CALLS
    logged: Sequence[tuple[int, bytes]] = ()  # (log level, message) of each ``redis.log``


class ScriptObserver(Protocol):
    """Receives reports of script activity. Called on any thread; must not block."""

    @property
    def wants_argv(self) -> bool:
        """Whether scripts must report each call's arguments, because a client here runs MONITOR."""

    def record_calls(self, calls: CallReport) -> None:
        """Count the calls of scripts that ran on this node."""

    def feed_monitors(self, calls: Iterable[Call]) -> None:
        """Send the calls of a local client's script to MONITOR clients."""

    def record_latency(self, began_s: float, count: int, write_index: int) -> None:
        """Record how long a local client waited for a script request of ``count`` commands.

        ``write_index`` is the index of the log entry with the request's writes, or 0 if it wrote
        nothing.
        """


# ---- Inside the worker ----


class CallRecorder:
    """Records the calls of the current script batch."""

    def __init__(self) -> None:
        # the number of calls, by command name
        self.counts: defaultdict[str, int] = defaultdict(int)
        self.request_index = 0  # the running request's index in the batch
        self.touches = True  # whether the running request updates the LRU/LFU data of keys
        self._errors: defaultdict[tuple[str, str, bool], int] = defaultdict(int)
        self._propagated: defaultdict[str, int] = defaultdict(int)
        # the error of the running script's last failed call
        self._last_error: KVError | None = None
        self._keys: defaultdict[int, list[bytes]] = defaultdict(list)
        self._keys_bytes_left = 0
        self._monitored: list[Argv] = []
        self._monitored_bytes_left = 0
        self._logged: list[Argv] = []

    def begin_batch(self, *, wants_argv: bool) -> None:
        """Clear the previous batch's records."""
        for noted in (self.counts, self._errors, self._propagated, self._keys, self._monitored):
            noted.clear()
        self._logged.clear()
        self._keys_bytes_left = OBSERVED_KEYS_BYTES_MAX
        self._monitored_bytes_left = ARGV_BYTES_MAX if wants_argv else 0

    def record_error(self, name: str, error: KVError, *, was_refused: bool) -> None:
        """Record a ``redis.call`` that ended in an error.

        ``was_refused`` means that a check rejected the command before it ran. Such a call is also
        added to the command's call count here, because ``record_call`` sees only the calls that
        ran.
        """
        self.counts[name] += was_refused
        self._errors[name, error.resp_code, was_refused] += 1
        self._last_error = error

    def record_call(self, name: str, database: int, accessed_keys: Argv, argv: Argv) -> None:
        """Count an executed call. Record its keys and arguments too, up to a size limit."""
        self.counts[name] += 1
        if self.touches or name == "TOUCH":
            for key in accessed_keys:
                self._keys_bytes_left -= len(key) + _OVERHEAD_BYTES
                if self._keys_bytes_left < 0:
                    break
                self._keys[database].append(key)
        if self._monitored_bytes_left <= 0:
            return
        size_bytes = sum(map(len, argv)) + _OVERHEAD_BYTES * len(argv)
        if size_bytes <= self._monitored_bytes_left:
            self._monitored_bytes_left -= size_bytes
            self._monitored.append([b"CALL", b"%d" % self.request_index, b"%d" % database, *argv])

    def record_log(self, level: int, text: bytes) -> None:
        """Record a message of ``redis.log``, up to a limit."""
        if len(self._logged) == LOG_LINES_MAX:
            text = b"(further lines are left out)"
        if len(self._logged) <= LOG_LINES_MAX:
            self._logged.append([b"LOG", b"%d" % level, text])

    def record_lookup(self, database: int, key: bytes) -> None:
        """Record an access to a key that the running call does not name, as by a pattern of SORT."""
        self._keys_bytes_left -= len(key) + _OVERHEAD_BYTES
        if self.touches and self._keys_bytes_left >= 0:
            self._keys[database].append(key)

    def end_script(self, reply: bytes) -> None:
        """Record whether the script has passed an error from ``redis.call`` on to its client.

        The error statistics then count that error once, as in Redis, and not once for the call and
        again for the script.
        """
        error, self._last_error = self._last_error, None
        if error is not None and reply.startswith(
            b"-" + error_text(error).encode("utf-8", "backslashreplace")
        ):
            self._propagated[error.resp_code] += 1

    def encode_rows(self, hits: int, misses: int) -> Iterator[Argv]:
        """Yield the report of the recorded calls, which the worker sends to the server process.

        The module docstring has the format.
        """
        # The CALLS row is sent after every batch of scripts, so it must be cheap. One long argument
        # is faster to encode than many short ones, so join all counts.
        counts = " ".join([f"{name} {count}" for name, count in self.counts.items()])
        yield [b"CALLS", f"{hits} {misses} {counts}".encode()]
        for (name, code, was_refused), count in self._errors.items():
            yield [b"ERROR", name.encode(), code.encode(), b"%d" % was_refused, b"%d" % count]
        for code, count in self._propagated.items():
            yield [b"PASSED", code.encode(), b"%d" % count]
        for database, keys in self._keys.items():
            yield [b"KEYS", b"%d" % database, *keys]
        yield from self._monitored
        yield from self._logged


# ---- In the server ----


def decode_call_report(rows: Sequence[Argv]) -> CallReport:
    """Decode the worker's report. Raises MALFORMED_MESSAGE_ERRORS."""
    (kind, text), *others = rows
    if kind != b"CALLS" or len(text) > _COUNTS_BYTES_MAX:
        raise ValueError("the call report must start with a CALLS row")
    hits, misses, counts = _parse_counts(text)
    if not others:  # the common case
        return CallReport(hits, misses, counts)
    errors: list[tuple[str, str, bool, int]] = []
    propagated: list[tuple[str, int]] = []
    keys: list[tuple[int, Sequence[bytes]]] = []
    monitored: defaultdict[int, list[Call]] = defaultdict(list)
    logged: list[tuple[int, bytes]] = []
    for kind, *args in others:
        match kind:
            case b"ERROR":
                name, code, refused, count = args
                errors.append(
                    (_parse_name(name), code.decode("ascii"), refused != b"0", _parse_count(count))
                )
            case b"PASSED":
                code, count = args
                propagated.append((code.decode("ascii"), _parse_count(count)))
            case b"KEYS":
                keys.append((_parse_count(args[0]), args[1:]))
            case b"CALL":
                request_index, database, *argv = args
                # ``lookup`` raises for an unknown command. MONITOR must not show such a command,
                # because its text might be a password.
                lookup(argv)
                monitored[int(request_index)].append((_parse_count(database), argv))
            case b"LOG" if len(args) == 2 and args[0] in _LOG_LEVELS:
                logged.append((_LOG_LEVELS[args[0]], args[1]))
            case _:
                raise ValueError(f"unknown row in the call report: {kind!r:.50}")
    return CallReport(hits, misses, counts, errors, propagated, keys, monitored, logged)


@lru_cache(maxsize=100)  # the same scripts repeat the same calls
def _parse_counts(text: bytes) -> tuple[int, int, Sequence[tuple[str, int]]]:
    hits, misses, *pairs = text.split()
    counts = zip(map(_parse_name, pairs[::2]), map(_parse_count, pairs[1::2]), strict=True)
    return _parse_count(hits), _parse_count(misses), [*counts]


def _parse_name(arg: bytes) -> str:
    """Return a command's full name, such as CONFIG|GET. An invalid name gives "UNKNOWN"."""
    return full_command_name(arg.split(b"|"))


def _parse_count(arg: bytes) -> int:
    count = int(arg)
    if not 0 <= count < COUNT_MAX:
        raise ValueError(f"{arg!r:.50} is not a valid count")
    return count


# ---- From the primary to the client's node ----


def encode_monitored_calls(calls: Iterable[Call]) -> bytes:
    """Encode a forwarded script's calls, for MONITOR clients at the node that forwarded it.

    They travel in the log entry that answers the request
    (``kvstore/store/state/forwarded_script_entries.py``).
    """
    return encode_argvs(0, [[b"%d" % database, *argv] for database, argv in calls])


def decode_monitored_calls(text: bytes) -> Iterator[Call]:
    return ((int(database), argv) for database, *argv in decode_argvs(text)[1])
