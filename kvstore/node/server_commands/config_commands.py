"""CONFIG GET, SET, REWRITE and RESETSTAT.

The parameter table is in ``kvstore/node/server_commands/config_parameters.py``. Flags and --config FILE
(``kvstore/settings/config.py``) give a node's startup values.
"""

import logging
import re
from collections.abc import Sequence
from typing import Final

from kvstore.errors import BadRequestError
from kvstore.node.client_state.client import Client
from kvstore.node.peers.cluster_query import ClusterQuery
from kvstore.node.server_commands import replicated_config
from kvstore.node.server_commands.config_parameters import (
    FOR_ALL_NODES,
    PARAMETERS,
    ApplyChange,
    current_value,
    prepare_change,
    shown_value,
)
from kvstore.node.server_commands.registration import handles
from kvstore.node.service.service import Service
from kvstore.protocol.arguments import printable, syntax_error
from kvstore.protocol.glob_patterns import glob_match
from kvstore.protocol.replies import OK, Argv, Reply
from kvstore.settings.noop_redis_settings import ALIASES

log = logging.getLogger(__name__)

# The size limit of a CONFIG SET value. It is small because the values are replicated to all nodes.
SETTING_BYTES_MAX: Final = 1024


@handles("CONFIG GET")
def _config_get(client: Client, argv: Argv) -> Reply:
    """CONFIG GET. As in Redis, a name that is not a pattern is echoed as the client spelled it."""
    found: dict[str, bytes] = {}
    for arg in argv[2:]:
        name = printable(arg).lower()
        if name in PARAMETERS:
            found.setdefault(name, arg)
        elif re.search(rb"[*?[]", arg):
            for each in PARAMETERS:
                if each not in found and glob_match(arg.lower(), each.encode()):
                    found[each] = each.encode()
    if any(_canonical_name(name) in FOR_ALL_NODES for name in found):
        client.service.proposer.try_catch_up()
    # Hide the master's address from a client of kv-proxy, which must see a standalone server.
    hidden = ("replicaof",) if client.is_proxied else ()
    return {
        arg: b"" if _canonical_name(name) in hidden else shown_value(client.service, name)
        for name, arg in found.items()
    }


def _canonical_name(name: str) -> str:
    return ALIASES.get(name, name)


@handles("CONFIG SET")
def _config_set(client: Client, argv: Argv) -> Reply:
    """CONFIG SET. Either all new values take effect, or none."""
    service = client.service
    appliers: dict[str, ApplyChange] = {}
    # The new values of cluster-wide settings. None restores each node's startup value.
    for_all: dict[str, bytes | None] = {}
    for name, value in _parse_new_values(service, argv).items():
        newer = _canonical_name(name)
        new: bytes | None
        try:
            new = PARAMETERS[newer].complete(service, value)
            appliers[newer] = prepare_change(service, newer, new)
        except ValueError as error:
            # The value is invalid. But ``CONFIG SET name default`` is allowed, and restores the
            # value that the node was started with. (If "default" is a valid value of the setting,
            # it is taken literally and never gets here.)
            own = service.runtime_config.startup_values.get(newer)
            if own is None or value.lower() != b"default":
                raise _set_failed_error(name, str(error)) from None
            appliers[newer], new = prepare_change(service, newer, own), None
        if newer in FOR_ALL_NODES:
            for_all[newer] = new
    if for_all and replicated_config.set_cluster_wide(service, for_all):
        by = client.user.name if client.user else ""
        names, host = " ".join(for_all), client.socket.origin
        log.info("settings of all nodes changed names=%s by=%s from=%s", names, by, host)
    with service.runtime_config.lock:
        for name, apply in appliers.items():
            if name not in for_all:
                apply()
    return OK


def _parse_new_values(service: Service, argv: Argv) -> dict[str, bytes]:
    if len(argv) % 2:
        raise syntax_error()
    new: dict[str, bytes] = {}
    for arg, value in zip(argv[2::2], argv[3::2], strict=True):
        name = printable(arg).lower()
        if name not in PARAMETERS:
            raise BadRequestError(
                f"Unknown option or number of arguments for CONFIG SET - '{printable(arg)}'"
            )
        if PARAMETERS[name].set is None and current_value(service, name) != value:
            raise _set_failed_error(printable(arg), PARAMETERS[name].immutable_reason)
        if name in new:
            raise _set_failed_error(printable(arg), "duplicate parameter")
        if len(value) > SETTING_BYTES_MAX:
            raise _set_failed_error(
                printable(arg), f"a value has {SETTING_BYTES_MAX} bytes at most"
            )
        new[name] = value
    return new


def _set_failed_error(name: str, reason: str) -> BadRequestError:
    return BadRequestError(f"CONFIG SET failed (possibly related to argument '{name}') - {reason}")


def _reset_local_stats(service: Service, args: Argv) -> Sequence[bytes]:
    """Reset the same statistics as Redis. LATENCY and SLOWLOG keep their entries."""
    replicas = service.redis_replicas
    service.machine.slow_log.command_times.reset()
    service.statistics.reset()
    service.access.denial_counts.clear()
    service.rdb_saver.count = 0
    replicas.full_count = replicas.partial_count = replicas.partial_error_count = 0
    with service.machine.lock:
        context = service.store.context
        context.local.hits = context.local.misses = context.local.expired_fields_count = 0
        context.local.removed_counts.update(expired=0, evicted=0)
    return []


_RESET_QUERY: Final = ClusterQuery("RESETSTAT", _reset_local_stats)


@handles("CONFIG RESETSTAT")
def _reset_statistics(client: Client, argv: Argv) -> Reply:
    client.service.cluster_queries.query_all(_RESET_QUERY)
    return OK


@handles("CONFIG REWRITE")
def _rewrite(client: Client, argv: Argv) -> Reply:
    """CONFIG REWRITE: write nothing, because cluster-wide settings are always persisted.

    It fails if a setting was changed on this node only, because a restart would lose that change.
    """
    if names := replicated_config.unpersisted_names(client.service):
        raise BadRequestError(
            f"{', '.join(names)}: the new value holds until this node stops. To keep it, set it where "
            "the node is started. All else that CONFIG SET has changed is kept"
        )
    return OK
