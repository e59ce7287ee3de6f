"""The MEMORY subcommands that take no key. They answer from this node's copy of the data.

OVERVIEW and SCAN reply with JSON objects, from which ``kvstore/store/commands/memory_report.py`` builds a
report. The handlers follow the conventions of ``kvstore/node/server_commands/server_commands.py``.
"""

import json
from collections.abc import Callable, Sequence
from typing import Final

from kvstore.errors import BadRequestError
from kvstore.node.access.users import NO_PERMISSIONS_USER
from kvstore.node.client_state.client import Client
from kvstore.node.memory.resident_memory import resident_bytes
from kvstore.node.peers.cluster_query import ClusterQuery
from kvstore.node.server_commands.info import memory_stats
from kvstore.node.server_commands.registration import handles
from kvstore.node.service.service import Service
from kvstore.protocol.arguments import decode_arg, parse_database, parse_int, syntax_error
from kvstore.protocol.replies import OK, Argv, Reply, Verbatim
from kvstore.store.commands.memory_report import PREFIXES_COUNT, Document, summarize_page
from kvstore.store.data.engine.scan_options import parse_cursor
from kvstore.store.data.key_sizes import LARGE_BYTES_MIN, page_of_keys, page_of_large_keys
from kvstore.store.state.memory_budget import data_bytes_max


@handles("MEMORY DOCTOR")
def _diagnose(client: Client, argv: Argv) -> Reply:
    rejection = client.service.write_rejection()
    return Verbatim(f"{rejection or 'There is enough memory. INFO memory has the figures.'}\n")


# ---- OVERVIEW ------------------------------------------------------------------------------------


def _local_counters(service: Service, args: Argv) -> Sequence[bytes]:
    local = service.machine.local
    return [b"%d" % each for each in (local.hits, local.misses, local.removed_counts["evicted"])]


_COUNTERS_QUERY: Final = ClusterQuery("CACHE COUNTERS", _local_counters, reads=True)


def overview(service: Service) -> Document:
    """Return this node's memory use and limit, and the whole cluster's hits and evictions.

    This queries all nodes.
    """
    answers = service.cluster_queries.query_all(_COUNTERS_QUERY)
    hits, misses, evicted = zip(*(map(int, found) for found in answers.found), strict=True)
    lookups_count = sum(hits) + sum(misses)
    return {
        "node_id": service.node.identity.node_id,
        "cluster_level": service.store.cluster_level.level,
        "used_bytes": service.memory.used_bytes,
        "limit_bytes": service.memory.bytes_max or None,
        "data_bytes": service.store.memory_bytes,
        "max_data_bytes": data_bytes_max(service.memory.bytes_max) or None,
        "resident_bytes": resident_bytes(),
        "machine_bytes": service.memory.host_bytes,
        "policy": service.memory.evictor.policy,
        # Evictions go through the log, so every node counts the same ones, and a sum would be too
        # high. The node that has run longest has the fullest count.
        "evicted_keys": max(evicted),
        "hits": sum(hits),
        "misses": sum(misses),
        "hit_rate": sum(hits) / lookups_count if lookups_count else None,
        "uncounted_nodes": [*service.cluster_queries.absent_nodes(answers)],
        "databases": [
            {"database": keys.number, "keys": count}
            for keys in service.store.databases
            if (count := len(keys))
        ],
    }


# ---- SCAN ----------------------------------------------------------------------------------------


@handles("MEMORY SCAN")
def _scan(client: Client, argv: Argv) -> Reply:
    database, position = parse_database(argv[2]), parse_cursor(argv[3])
    options, chosen = _split_off_prefixes(argv[4:])
    stratum, large_bytes = _parse_stratum(options)
    machine = client.service.machine
    with machine.lock:
        keys = machine.store.databases[machine.store.databases.check(database)]
        if stratum == b"LARGE":
            sizes, position = page_of_large_keys(keys, position, large_bytes)
        else:
            sizes, position = page_of_keys(keys, position)
    if stratum == b"SMALL":
        sizes = (size for size in sizes if not size.is_large(large_bytes))
    page = summarize_page(sizes, _read_permission(client, database), chosen)
    return json.dumps({"cursor": position, **page}).encode()


def _split_off_prefixes(options: Argv) -> tuple[Argv, list[str]]:
    """Parse ``[PREFIXES prefix ...]``, the last option of MEMORY SCAN, by which it groups the keys.

    Return the options before it, and the prefixes. Raises BadRequestError.
    """
    for at, option in enumerate(options):
        if option.upper() == b"PREFIXES":
            if not 1 <= len(prefixes := options[at + 1 :]) <= PREFIXES_COUNT:
                raise BadRequestError(f"PREFIXES takes 1 to {PREFIXES_COUNT} prefixes")
            return options[:at], [*map(decode_arg, prefixes)]
    return options, []


def _parse_stratum(options: Argv) -> tuple[bytes, int]:
    """Parse the options ``[LARGE|SMALL bytes]`` of MEMORY SCAN, which filter the keys by size.

    Return the keyword and the size threshold, or (b"", 0) without options. Raises BadRequestError.
    """
    if not options:
        return b"", 0
    if len(options) != 2 or options[0].upper() not in (b"LARGE", b"SMALL"):
        raise syntax_error()
    if (large_bytes := parse_int(options[1])) < LARGE_BYTES_MIN:
        raise BadRequestError(f"the size of a large key must be at least {LARGE_BYTES_MIN} bytes")
    return options[0].upper(), large_bytes


def _read_permission(client: Client, database: int) -> Callable[[bytes], bool] | None:
    """Return a function that tells whether the client may read a key, or None if it may read all.

    The function does not add denials to ACL LOG.
    """
    user = client.user or NO_PERMISSIONS_USER
    if user.is_unrestricted:
        return None
    return (user if user.can_use_database(database) else NO_PERMISSIONS_USER).can_read_key


@handles("MEMORY PURGE")
def _purge(client: Client, argv: Argv) -> Reply:
    client.service.defragmenter.run()
    return OK


@handles("MEMORY MALLOC-STATS")
def _memory_malloc_stats(client: Client, argv: Argv) -> Reply:
    return b"Stats not supported for the current allocator"


@handles("MEMORY OVERVIEW")
def _memory_overview(client: Client, argv: Argv) -> Reply:
    return json.dumps(overview(client.service)).encode()


@handles("MEMORY STATS")
def _memory_stats(client: Client, argv: Argv) -> Reply:
    return memory_stats(client.service)
