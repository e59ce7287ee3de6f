"""Figures about memory, for INFO and MEMORY STATS.

``used_memory`` is what ``--max-memory`` counts. Python does not tell what its allocator holds, so there are no
``allocator_*``. Scripts have a process of their own, so there is no ``used_memory_lua``.
"""

from __future__ import annotations

import os
import resource
from collections.abc import Mapping
from functools import lru_cache
from typing import Final

from kvstore.protocol.replies import Double, Reply
from kvstore.service.service import Service
from kvstore.state.libraries import decode_libraries
from kvstore.state.memory import physical_bytes
from kvstore.state.store import LIBRARIES
from raft.util.libc import IS_LINUX

_UNITS: Final = ("B", "K", "M", "G", "T")
_PAGE_BYTES: Final = resource.getpagesize()
_TOTAL_BYTES: Final = physical_bytes()


def memory(service: Service) -> Mapping[str, object]:
    """The section Memory."""
    used_bytes, data_bytes = service.memory.used_bytes, service.store.memory_bytes
    peak_bytes = max(service.statistics.memory_peak_bytes, used_bytes)
    resident = resident_bytes()
    # What the limit counts beside the data is the same from the start on.
    beside_bytes = used_bytes - data_bytes
    stream = service.replicas.stream
    backlog_bytes = 0 if stream is None else stream.kept_bytes
    return {
        **_shown("used_memory", used_bytes),
        **_shown("used_memory_rss", resident),
        **_shown("used_memory_peak", peak_bytes),
        "used_memory_peak_perc": f"{100 * used_bytes / max(peak_bytes, 1):.2f}%",
        "used_memory_overhead": beside_bytes,
        "used_memory_startup": beside_bytes,
        "used_memory_dataset": data_bytes,
        "used_memory_dataset_perc": f"{100 if data_bytes else 0:.2f}%",
        **_shown("total_system_memory", _TOTAL_BYTES),
        **_shown("maxmemory", service.settings.memory_bytes_max),
        "maxmemory_policy": service.settings.memory_policy,
        **_scripts(service),
        "mem_fragmentation_ratio": f"{resident / max(used_bytes, 1):.2f}",
        "mem_fragmentation_bytes": resident - used_bytes,
        "mem_not_counted_for_evict": 0,
        "mem_replication_backlog": backlog_bytes,
        "mem_total_replication_buffers": backlog_bytes,  # replicas are sent what is there
        "mem_clients_slaves": 0,
        "mem_cluster_links": 0,
        "active_defrag_running": 0,
        "lazyfree_pending_objects": 0,
        "lazyfreed_objects": 0,
    }


def _scripts(service: Service) -> Mapping[str, object]:
    libraries = service.store.system_text(LIBRARIES) or b""
    scripts_count, scripts_bytes = service.scripts.cache.usage()
    libraries_count, functions_count = _counts(libraries)
    return {
        "used_memory_scripts_eval": scripts_bytes,
        "number_of_cached_scripts": scripts_count,
        "number_of_functions": functions_count,
        "number_of_libraries": libraries_count,
        "used_memory_functions": len(libraries),
        **_shown("used_memory_scripts", scripts_bytes + len(libraries)),
    }


@lru_cache(maxsize=1)
def _counts(text: bytes) -> tuple[int, int]:
    """How many libraries this is, and how many functions they have."""
    libraries = decode_libraries(text)
    return len(libraries), sum(len(library.functions) for library in libraries)


def resident_bytes() -> int:
    """The memory that this process takes, with all that is not data."""
    try:
        _, pages, *_ = read_at_once("/proc/self/statm").split()
    except OSError:  # no file can be opened now, or this is macOS: it has taken this at most
        size = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return size << 10 if IS_LINUX else size
    return int(pages) * _PAGE_BYTES


def read_at_once(path: str) -> bytes:
    """A short text of the system, in a quarter of the time that a file of Python takes. Raises OSError."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        return os.read(fd, 4096)
    finally:
        os.close(fd)


def _shown(name: str, size_bytes: int) -> Mapping[str, object]:
    """A size, and the same for people."""
    size, power = float(size_bytes), 0
    while size >= 1024 and power < len(_UNITS) - 1:
        size, power = size / 1024, power + 1
    text = f"{size:.2f}{_UNITS[power]}" if power else f"{size_bytes}B"
    return {name: size_bytes, f"{name}_human": text}


def memory_stats(service: Service) -> dict[bytes, Reply]:
    """MEMORY STATS, with those of Redis' figures that mean something here."""
    store, total_bytes = service.store, service.memory.used_bytes
    peak_bytes = max(service.statistics.memory_peak_bytes, total_bytes)
    return {
        b"peak.allocated": peak_bytes,
        b"total.allocated": total_bytes,
        b"overhead.total": total_bytes - store.memory_bytes,
        b"keys.count": len(store),
        b"keys.bytes-per-key": store.memory_bytes // max(len(store), 1),
        b"dataset.bytes": store.memory_bytes,
        b"dataset.percentage": Double(100 * store.memory_bytes / max(total_bytes, 1)),
        b"peak.percentage": Double(100 * total_bytes / max(peak_bytes, 1)),
        b"allocator.resident": resident_bytes(),
    }
