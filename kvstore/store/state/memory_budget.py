"""How ``--max-memory`` is divided between the data and a node's caches and buffers.

As in Redis, ``--max-memory`` covers the whole process. A node computes its memory use as the size
of its data, plus the most that the rest of the process can need. It can't use the resident size,
because memory that deletes have freed stays with the process until it is defragmented. A node that
evicted keys by its resident size would delete everything.

Some buffers fill only under load. Each is limited to a fraction of ``--max-memory``, which a
constant named ``..._SHARE`` gives as a divisor: 16 means one sixteenth. The manual says that the
process may exceed ``--max-memory`` by a quarter under load, and these buffers together fit into
that quarter (docs/adr/0036).
"""

import ctypes
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from typing import Final

from kvstore.protocol.limits import SMALL_REQUEST_BYTES
from kvstore.settings.config import Mistake
from kvstore.settings.validation import tiny_memory_warning
from raft.core.limits import WINDOW_BYTES_MAX

# What is set aside for Python, the server's code and a few dozen connections. They really take about
# 45 MiB, and 16 MiB of shared libraries. But a higher value would put full nodes above their limit.
PROCESS_BYTES: Final = 40 << 20
# The largest size of sqlite's page cache for the state file. It is large enough that a save writes
# each page only once, even if it changes the page repeatedly. For example, a million new keys in
# random order touch 30 MB of the index.
CACHE_BYTES_MAX: Final = 64 << 20
_CACHE_SHARE: Final = 16
# A compaction uses three page caches: for the state file, for its copy, and for sorting.
_CACHES_COUNT: Final = 3
# The size limit for the history of recent key changes, which the FOLLOW command replays to clients.
# The history's real memory use is lower, because it shares most values with the keyspace.
RECENT_BYTES_MAX: Final = 32 << 20
_RECENT_SHARE: Final = 32
# How much of --max-memory the data may use depends on its size:
#
# - Up to 82 MiB: all of it. The process's overhead is not counted, because it would not fit.
# - Up to 158 MiB: 82 MiB, plus one eighth of the rest.
# - Above that: all but the process's overhead.
_DATA_ONLY_BYTES_MAX: Final = 82 << 20
_TRANSITION_SHARE: Final = 8
_MARGIN_SHARE: Final = 4  # under load, the process may exceed --max-memory by a quarter
# The cache of Raft log entries gets 1/64 of --max-memory. While a node is slow to apply entries,
# the cache may grow to ``raft.core.log.UNAPPLIED_FACTOR`` times that size.
_LOG_SHARE: Final = 64
# Requests in flight get 1/64 of --max-memory. The share is kept small, since each request is held
# in memory several times.
_REQUESTS_SHARE: Final = 64
_SAVE_SHARE: Final = 32
_KEY_ACCESS_SHARE: Final = 8
_SUBSCRIPTIONS_SHARE: Final = 8
_SUBSCRIPTIONS_BYTES_MIN: Final = 8 << 20  # This is room for more than 10,000 channels.
_TRACKING_SHARE: Final = 16
_SCRIPTS_SHARE: Final = 16
# Even on a full node with a small limit, one subscriber may fall as far behind as its own limit of
# 32 MiB allows.
_CLIENTS_BYTES_MIN: Final = 40 << 20
_CLIENTS_SHARE: Final = 6
_SENDERS_SHARE: Final = 3
_COMMAND_SHARE: Final = 8
_COMMAND_BYTES_MIN: Final = 16 << 20
# Job queue workers may write some data beyond the limit, so that they can drain a full node. That
# allowance is normally 8 MiB or more, which is too much for a tiny --max-memory. So the allowance
# is capped at a quarter of --max-memory.
_RESERVE_SHARE: Final = 4
# While a request is written, a node holds up to this many copies of it.
_REQUEST_COPIES: Final = 7
# A full node takes requests of this size, if its host has the room for them.
_LARGE_REQUEST_BYTES: Final = 16 << 20
_DEFAULT_BYTES_MIN: Final = 8 << 20
_BUFFER_BYTES_MIN: Final = 2 << 20  # smaller buffers would cost speed, and save next to nothing

# The parameters of glibc's mallopt.
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8
# Allocations from this size on use mmap. The short-lived buffers for reads and batches are smaller.
_MMAP_BYTES_MIN: Final = 2 << 20
_TRIM_BYTES_MIN: Final = 4 << 20


def cache_bytes(memory_bytes_max: int) -> int:
    """The size of sqlite's page cache for this ``--max-memory`` (0: no limit)."""
    return min(CACHE_BYTES_MAX, _buffer_bytes(memory_bytes_max, _CACHE_SHARE * _CACHES_COUNT))


def recent_bytes_max(memory_bytes_max: int) -> int:
    """Return the size limit for the recent changes that a node keeps for the change feed."""
    return min(RECENT_BYTES_MAX, memory_bytes_max // _RECENT_SHARE or RECENT_BYTES_MAX)


def _buffer_bytes(memory_bytes_max: int, share: int) -> int:
    return max(memory_bytes_max // share, _BUFFER_BYTES_MIN) if memory_bytes_max else sys.maxsize


def log_cache_bytes(memory_bytes_max: int) -> int:
    """Return the size limit for the newest log entries, which are cached in memory."""
    return min(WINDOW_BYTES_MAX, _buffer_bytes(memory_bytes_max, _LOG_SHARE))


def requests_bytes_max(memory_bytes_max: int) -> int:
    """The budget for large requests in flight; 0: no limit."""
    return memory_bytes_max and _buffer_bytes(memory_bytes_max, _REQUESTS_SHARE)


def save_bytes_max(memory_bytes_max: int) -> int:
    """Return the size limit for each of the two buffers that saving the state to disk needs.

    One holds the names of the keys that have changed since the last save. The other holds the old
    values of keys that change during a save, so that the save sees one point in time.
    """
    return _buffer_bytes(memory_bytes_max, _SAVE_SHARE)


def kept_replies_bytes_max(memory_bytes_max: int) -> int:
    """Return the size limit for the replies that are stored in case clients retry.

    These replies count toward the same memory limit as the keys, and must not crowd them out.
    """
    return _buffer_bytes(memory_bytes_max, _SAVE_SHARE)


def subscriptions_bytes_max(memory_bytes_max: int) -> int:
    """Return the size limit for the pub/sub subscriptions of all nodes.

    They count toward the same memory limit as the keys, and must not crowd them out.
    """
    return max(_buffer_bytes(memory_bytes_max, _SUBSCRIPTIONS_SHARE), _SUBSCRIPTIONS_BYTES_MIN)


def tracking_bytes_max(memory_bytes_max: int) -> int:
    """Return the size limit for the table of the keys that clients may have cached."""
    return _buffer_bytes(memory_bytes_max, _TRACKING_SHARE)


def scripts_bytes_max(memory_bytes_max: int) -> int:
    """Return the size limit for the scripts that a node keeps after EVAL."""
    return _buffer_bytes(memory_bytes_max, _SCRIPTS_SHARE)


def clients_bytes_max(memory_bytes_max: int, used_bytes: int) -> int:
    """Return how much all clients may hold, if the data and the connections take ``used_bytes``.

    Clients may borrow what the data does not use. On a full node they get a part of the margin.
    """
    if not memory_bytes_max:
        return sys.maxsize
    free_bytes = data_bytes_max(memory_bytes_max) - used_bytes
    return max(free_bytes, memory_bytes_max // _CLIENTS_SHARE, _CLIENTS_BYTES_MIN)


def senders_bytes_max(memory_bytes_max: int) -> int:
    """Return how much more the clients may hold that are still sending, as of a transaction."""
    return memory_bytes_max // _SENDERS_SHARE


def key_access_bytes_max(memory_bytes_max: int) -> int:
    """Return the size limit for the LRU and LFU statistics of keys."""
    return _buffer_bytes(memory_bytes_max, _KEY_ACCESS_SHARE)


def _overhead_bytes(memory_bytes_max: int) -> int:
    caches_bytes = min(CACHE_BYTES_MAX, memory_bytes_max // _CACHE_SHARE)
    return PROCESS_BYTES + WINDOW_BYTES_MAX + caches_bytes


def data_bytes_max(memory_bytes_max: int) -> int:
    """Return how much of ``--max-memory`` is left for the data.

    A higher ``--max-memory`` never gives a lower result.
    """
    beyond_bytes = max(0, memory_bytes_max - _DATA_ONLY_BYTES_MAX)
    least_bytes = memory_bytes_max - beyond_bytes + beyond_bytes // _TRANSITION_SHARE
    return max(memory_bytes_max - _overhead_bytes(memory_bytes_max), least_bytes)


def covers_process(memory_bytes_max: int) -> bool:
    """Whether this ``--max-memory`` limits the whole process, and not only the data.

    If the limit is small, some or all of the memory for the interpreter and the caches comes on top
    of the limit.
    """
    return data_bytes_max(memory_bytes_max) + _overhead_bytes(memory_bytes_max) <= memory_bytes_max


def command_margin_bytes(memory_bytes_max: int) -> int:
    """Return how far one write may exceed the data limit while it executes.

    The write's temporary copies of values count toward this margin.
    """
    return max(memory_bytes_max // _COMMAND_SHARE, _COMMAND_BYTES_MIN)


def consumer_reserve_bytes(memory_bytes_max: int) -> int:
    """Return by how many bytes a queue worker may exceed the data limit, to put a job back.

    The result is at most half of ``command_margin_bytes``. The two allowances do not add up.
    """
    return min(memory_bytes_max // _RESERVE_SHARE, command_margin_bytes(memory_bytes_max) // 2)


def peak_bytes(memory_bytes_max: int) -> int:
    """The most memory that the process may use under load, apart from large requests and replies."""
    needed_bytes = data_bytes_max(memory_bytes_max) + _overhead_bytes(memory_bytes_max)
    return max(needed_bytes, memory_bytes_max + memory_bytes_max // _MARGIN_SHARE)


def default_limit_bytes(host_bytes: int) -> int:
    """Return the limit for a node that has ``host_bytes`` and no ``--max-memory``; 0 if unknown.

    Two thirds leave room for the margin under load, for large requests and for the script worker.
    """
    limit_bytes = host_bytes * 2 // 3
    if covers_process(limit_bytes) or not host_bytes:
        return limit_bytes
    return max(limit_bytes - PROCESS_BYTES - WINDOW_BYTES_MAX, _DEFAULT_BYTES_MIN)


def request_room_bytes(
    memory_bytes_max: int, host_bytes: int, data_bytes: int, *, is_cache: bool
) -> int:
    """Return the size of the largest request, transaction or script's writes that fits now.

    All its copies must fit beside the data and the buffers: into ``host_bytes`` if that is known,
    and into a bound that follows from ``--max-memory`` if that covers the process. A cache is always
    full, so only its host counts.
    """
    if not memory_bytes_max:
        return sys.maxsize
    bound_bytes = host_bytes or sys.maxsize
    if covers_process(memory_bytes_max) and not is_cache:
        copies_bytes = _REQUEST_COPIES * _LARGE_REQUEST_BYTES
        extra_bytes = max(copies_bytes, command_margin_bytes(memory_bytes_max))
        bound_bytes = min(bound_bytes, peak_bytes(memory_bytes_max) + extra_bytes)
    used_bytes = data_bytes + _overhead_bytes(memory_bytes_max)
    room_bytes = bound_bytes - used_bytes - used_bytes // _MARGIN_SHARE
    return max(room_bytes // _REQUEST_COPIES, SMALL_REQUEST_BYTES)


def memory_warnings(memory_bytes_max: int, host_bytes: int) -> Iterator[str]:
    """Yield warnings if this ``--max-memory`` can't be honored on a host with ``host_bytes``."""
    if not memory_bytes_max:
        return
    if warning := tiny_memory_warning(memory_bytes_max):
        yield Mistake(warning)
        return
    data_bytes = data_bytes_max(memory_bytes_max)
    if (more_bytes := data_bytes + _overhead_bytes(memory_bytes_max) - memory_bytes_max) > 0:
        covers = (
            "only the data" if data_bytes == memory_bytes_max else f"the data to {_mib(data_bytes)}"
        )
        yield (
            f"--max-memory {_mib(memory_bytes_max)} limits {covers}: the process needs about "
            f"{_mib(more_bytes)} more, for Python and for buffers that fill under load"
        )
    if (needed := peak_bytes(memory_bytes_max)) > host_bytes > 0:
        yield Mistake(
            f"with --max-memory {_mib(memory_bytes_max)}, a node can need up to {_mib(needed)} under "
            f"load. The system allows only {_mib(host_bytes)}, and may then kill the node"
        )


def _mib(size_bytes: int) -> str:
    return f"{-(-size_bytes >> 20)} MiB"


def use_one_malloc_arena() -> None:
    """Let all threads allocate from one heap. Call it before any thread starts.

    glibc has up to eight heaps for each core, and each grows to the peak of its own threads. With
    the GIL, threads seldom allocate at the same time anyway.
    """
    _mallopt(_M_ARENA_MAX, 1)


def unmap_large_buffers_when_freed() -> None:
    """Make glibc allocate large buffers with mmap, so that freeing them returns the memory.

    By default, glibc raises its mmap threshold up to 32 MiB, for speed.
    """
    _mallopt(_M_MMAP_THRESHOLD, _MMAP_BYTES_MIN)
    _mallopt(_M_TRIM_THRESHOLD, _TRIM_BYTES_MIN)


@cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None)


def _mallopt(parameter: int, value: int) -> None:
    with suppress(OSError, AttributeError):  # not every C library has ``mallopt``
        _libc().mallopt(parameter, value)


def release_freed_memory_to_os() -> None:
    """Return freed heap memory to the operating system. By default, glibc keeps much of it."""
    with suppress(OSError, AttributeError):  # other C libraries have no such call
        _libc().malloc_trim(0)
