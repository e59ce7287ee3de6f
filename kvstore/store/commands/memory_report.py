"""Builds the report on what fills the memory, for ``kv-cluster memory`` and the status page.

A node keeps no state for a report. Each MEMORY SCAN returns the totals of one page of keys
(``summarize_page``), and the caller adds them up (``build_report``).

Rule 1: all large keys are examined, and only the small keys are estimated from a sample, separately
for each database. A purely random sample would be far off if a few keys held most of the data.

Rule 2: building a report takes bounded memory, however many keys and prefixes there are.

Rule 3: a prefix's row counts all keys that begin with it. If one scan can't tell that number, it
only chooses the prefixes, and a second scan counts their keys.

Rule 4: the code holds few lists, dicts and tuples at a time. Many of them would trigger Python's
garbage collector, which pauses the node.

Key names are decoded to ``str``. A byte that is not UTF-8 becomes a lone surrogate (PEP 383). This
module does no I/O.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from heapq import heappush, heappushpop, nlargest
from operator import itemgetter
from typing import Any, Final

from kvstore.protocol.arguments import decode_arg, encode_arg
from kvstore.protocol.replies import Argv
from kvstore.store.commands.key_prefixes import (
    PREFIX_CHARS_MAX,
    Usage,
    UsageTable,
    choose_significant,
    compact,
    ends_in_separator,
    longest_match,
    nest,
    prefix_of,
)
from kvstore.store.data.key_sizes import LARGE_BYTES_MIN, PAGE_KEYS, KeySize
from kvstore.version import CHOSEN_PREFIXES_LEVEL

# How many keys to sample. If a prefix has 1 % of all keys, its estimate is then accurate to about
# 10 %.
SAMPLE_KEYS: Final = 50_000
SAMPLE_S_MAX: Final = 1.5
# After SAMPLE_S_MAX, sampling stops as soon as it has this fraction of the keys that it planned to
# examine.
_LATE_SHARE: Final = 0.1
# Large keys are all examined, and the others only sampled. A key is large if it holds at least
# 1/_LARGE_KEYS_MAX of all data, so there can't be more than _LARGE_KEYS_MAX of them.
_LARGE_KEYS_MAX: Final = 20_000
LARGEST_COUNT: Final = 10
PREFIXES_COUNT: Final = 20
_TRACKED_PREFIXES_MAX: Final = 10_000
_COMPACTED_PREFIXES_MAX: Final = 2000

Document = dict[str, Any]  # a JSON object
Ask = Callable[[Argv], Document]  # sends a MEMORY subcommand, and returns its reply
# A progress callback. It gets the number of keys examined so far, and the planned total.
Progress = Callable[[int, int], object]


# ---- On the node ---------------------------------------------------------------------------------


def summarize_page(
    sizes: Iterable[KeySize], may_read: Callable[[bytes], bool] | None, chosen: Sequence[str]
) -> Document:
    """Build the reply to MEMORY SCAN: the totals of one page of keys, and its largest keys.

    The keys are grouped by type and by whether they have a TTL. Each group has three lists of equal
    length: the prefixes, the number of keys with each prefix, and their total bytes.

    ``may_read`` tells whether the user may read a key; None allows all keys. Other keys are counted
    too, but under the prefix null, to hide their names.

    If prefixes are ``chosen``, each key counts under the longest of them that it begins with.
    """
    counts: defaultdict[tuple[str, bool], Counter[str | None]] = defaultdict(Counter)
    totals: defaultdict[tuple[str, bool], Counter[str | None]] = defaultdict(Counter)
    largest: list[tuple[int, KeySize]] = []  # a heap
    for size in sizes:
        key, type_name, size_bytes, has_ttl, _ = size
        prefix = None
        if may_read is None or may_read(key):
            name = decode_arg(key[:PREFIX_CHARS_MAX])
            prefix = longest_match(name, chosen) if chosen else _guess_prefix(name, size)
            (heappush if len(largest) < LARGEST_COUNT else heappushpop)(largest, (size_bytes, size))
        counts[type_name, has_ttl][prefix] += 1
        totals[type_name, has_ttl][prefix] += size_bytes
    return {
        "groups": [
            {
                "type": type_name,
                "has_ttl": has_ttl,
                "prefixes": [*by_prefix],
                "keys": [*by_prefix.values()],
                "bytes": [*totals[type_name, has_ttl].values()],
            }
            for (type_name, has_ttl), by_prefix in counts.items()
        ],
        "largest_keys": [
            {
                "key": decode_arg(key),
                "type": type_name,
                "bytes": size_bytes,
                "has_ttl": has_ttl,
                "length": length,
            }
            for _, (key, type_name, size_bytes, has_ttl, length) in sorted(largest, reverse=True)
        ],
    }


def _guess_prefix(name: str, size: KeySize) -> str:
    # A large key whose name is a single word, like Celery's queue ``celery``, gets a row of its own.
    return name if name.isalpha() and size.is_large(LARGE_BYTES_MIN) else prefix_of(name)


# ---- At the caller -------------------------------------------------------------------------------


class _Tally:
    """Totals by type and by prefix."""

    def __init__(self) -> None:
        self.types = UsageTable()
        self.prefixes = UsageTable()
        self.is_compacted = False
        # The keys that the user may not read. They are not grouped by prefix, which would reveal
        # their names.
        self.unreadable = Usage()

    def add_group(self, group: Document) -> None:
        """Add the usage of a group of keys of one type, as ``summarize_page`` reports it."""

        def usage(count: int, size_bytes: int) -> Usage:
            return Usage(count, size_bytes, *(() if group["has_ttl"] else (count, size_bytes)))

        self.types.add(group["type"], usage(sum(group["keys"]), sum(group["bytes"])))
        usages = map(usage, group["keys"], group["bytes"])
        for prefix, found in zip(group["prefixes"], usages, strict=True):
            if prefix is None:
                self.unreadable = self.unreadable.plus(found)
            else:
                self.prefixes.add(prefix, found)
        self._limit_prefixes()

    def add(self, other: _Tally, factor: float) -> None:
        """Add the totals of another tally, multiplied by ``factor``."""
        self.types.add_all(other.types, factor)
        self.prefixes.add_all(other.prefixes, factor)
        self.is_compacted |= other.is_compacted
        self.unreadable = self.unreadable.plus(other.unreadable, factor)
        self._limit_prefixes()

    def can_count(self, chosen: Iterable[str]) -> bool:
        """Return whether the tally tells how many keys begin with each of these prefixes."""
        return not self.is_compacted and (
            "" not in self.prefixes or all(map(ends_in_separator, chosen))
        )

    def _limit_prefixes(self) -> None:
        if len(self.prefixes) > _TRACKED_PREFIXES_MAX:
            compact(self.prefixes, _COMPACTED_PREFIXES_MAX)
            self.is_compacted = True


class _Scan:
    """Scans the databases for one report, and accumulates the results."""

    def __init__(self, ask: Ask, on_page: Callable[[int], object], chosen: Sequence[str]) -> None:
        """``on_page`` is called after each page, with the number of keys examined so far."""
        self._ask = ask
        self._on_page = on_page
        self._prefix_options = [b"PREFIXES", *map(encode_arg, chosen)] if chosen else []
        self.tally = _Tally()
        self.databases: defaultdict[int, Usage] = defaultdict(Usage)
        self.largest_keys: list[Document] = []
        self.examined_count = 0
        self.is_sample = False

    def scan_all(self, database: int) -> None:
        """Examine every key of a database."""
        self._add(database, self._run_pass(database, [])[0])

    def sample(
        self, database: int, keys_count: int, large_bytes: int, is_enough: Callable[[float], bool]
    ) -> None:
        """Examine all large keys of a database, and extrapolate the small keys from a sample.

        Sampling stops once ``is_enough(number of keys sampled)`` returns True.
        """
        large, _ = self._run_pass(database, [b"LARGE", b"%d" % large_bytes])
        self._add(database, large)
        small, is_complete = self._run_pass(database, [b"SMALL", b"%d" % large_bytes], is_enough)
        factor = (
            1 if is_complete else (keys_count - large.types.total.keys) / small.types.total.keys
        )
        self._add(database, small, max(1, factor))
        self.is_sample |= not is_complete

    def _run_pass(
        self, database: int, options: Argv, is_enough: Callable[[float], bool] = lambda _: False
    ) -> tuple[_Tally, bool]:
        """Scan a database with MEMORY SCAN, and add up the memory that the replies report.

        Stop early once ``is_enough(number of keys examined)`` is true. Return the totals, and
        whether the end of the database was reached.
        """
        options = [*options, *self._prefix_options]
        tally, cursor, before = _Tally(), 0, self.examined_count
        while True:
            page = self._ask([b"MEMORY", b"SCAN", b"%d" % database, b"%d" % cursor, *options])
            for group in page["groups"]:
                tally.add_group(group)
            self._add_largest({"database": database, **key} for key in page["largest_keys"])
            cursor, count = page["cursor"], round(tally.types.total.keys)
            self.examined_count = before + count
            self._on_page(self.examined_count)
            if not cursor or is_enough(count):
                return tally, not cursor

    def _add_largest(self, keys: Iterable[Document]) -> None:
        # Remove duplicates. Large and small keys are scanned in two passes, so a key that shrinks
        # in between can be reported twice.
        unique = {(key["database"], key["key"]): key for key in (*self.largest_keys, *keys)}
        self.largest_keys = nlargest(LARGEST_COUNT, unique.values(), itemgetter("bytes"))

    def _add(self, database: int, tally: _Tally, factor: float = 1) -> None:
        self.tally.add(tally, factor)
        self.databases[database] = self.databases[database].plus(tally.types.total, factor)


def build_report(
    ask: Ask, progress: Progress, now_s: Callable[[], float], *, scans_all: bool
) -> Document:
    """Return the memory report: the fields of MEMORY OVERVIEW, plus totals of the keys.

    The totals are estimated from a sample unless ``scans_all`` is set. Exceptions from ``ask`` and
    ``progress`` propagate.
    """
    overview = ask([b"MEMORY", b"OVERVIEW"])
    counts = {row["database"]: row["keys"] for row in overview["databases"]}
    share = 1 if scans_all else SAMPLE_KEYS / max(1, sum(counts.values()))
    quotas = {
        number: min(count, max(PAGE_KEYS, round(share * count))) for number, count in counts.items()
    }
    planned_count = sum(quotas.values())
    large_bytes = max(LARGE_BYTES_MIN, overview["data_bytes"] // _LARGE_KEYS_MAX)

    def stops_at(quota: int, until_s: float) -> Callable[[float], bool]:
        return lambda count: count > quota * (_LATE_SHARE if now_s() > until_s else 1)

    def scan_databases(chosen: Sequence[str]) -> _Scan:
        until_s = now_s() + SAMPLE_S_MAX
        scan = _Scan(ask, lambda count: progress(count, max(count, planned_count)), chosen)
        for number, count in counts.items():
            if scans_all or count <= PAGE_KEYS:
                scan.scan_all(number)
            else:
                scan.sample(number, count, large_bytes, stops_at(quotas[number], until_s))
        return scan

    scan = scan_databases(())
    chosen = choose_significant(scan.tally.prefixes, PREFIXES_COUNT)
    can_recount = overview.get("cluster_level", 0) >= CHOSEN_PREFIXES_LEVEL
    if chosen and can_recount and not scan.tally.can_count(chosen):
        scan = scan_databases(chosen)
        # The exact figures may show that a prefix is small, or has only the keys of its child.
        chosen = [
            each
            for each in choose_significant(scan.tally.prefixes, PREFIXES_COUNT)
            if each in chosen
        ]
    return overview | {
        "is_sample": scan.is_sample,
        "examined_keys": scan.examined_count,
        "all_examined_from_bytes": large_bytes if scan.is_sample else 0,
        "total": _fields(scan.tally.types.total),
        "databases": _rows("database", scan.databases),
        "types": _rows("type", scan.tally.types),
        "prefixes": [
            {"prefix": prefix, "depth": depth, **_fields(usage)}
            for prefix, depth, usage in nest(scan.tally.prefixes, chosen)
        ],
        "unreadable": _fields(scan.tally.unreadable),
        "largest_keys": scan.largest_keys,
    }


def _rows[GroupT](column: str, groups: Mapping[GroupT, Usage]) -> list[Document]:
    """Turn the memory usage of each group of keys into a report row, the largest first.

    ``column`` is the field that holds the group's name. Groups without keys are left out.
    """
    rows: list[Document] = [
        {column: name, **_fields(usage)} for name, usage in groups.items() if usage.keys
    ]
    return sorted(rows, key=itemgetter("bytes"), reverse=True)


def _fields(usage: Usage) -> dict[str, int]:
    return {name: round(number) for name, number in usage._asdict().items()}
