"""CONFIG GET, SET, REWRITE and RESETSTAT.

The parameter table is in ``kvstore/handlers/config_parameters.py``. Flags and --config FILE
(``kvstore/settings/config.py``) give a node's startup values.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Mapping, Sequence
from typing import Final

from kvstore.errors import BadRequestError, NotYetKnownError
from kvstore.handlers import cluster_config
from kvstore.handlers.config_parameters import FOR_ALL_NODES, PARAMETERS, Put, checked, value_of
from kvstore.handlers.subcommands import Subcommand, Subcommands
from kvstore.protocol.arguments import printable, syntax_error
from kvstore.protocol.glob_patterns import glob_match
from kvstore.protocol.replies import OK, Argv, Reply
from kvstore.service.client import Client
from kvstore.service.cluster_query import Question
from kvstore.service.redis_config import NEWER_NAMES
from kvstore.service.service import Service

log = logging.getLogger(__name__)

VALUE_BYTES_MAX: Final = 1024  # every node stores every value


def _get(client: Client, argv: Argv) -> Reply:
    """CONFIG GET. As in Redis, a name that is not a pattern is echoed as the client spelled it."""
    found: dict[str, bytes] = {}
    for word in argv[2:]:
        name = printable(word).lower()
        if name in PARAMETERS:
            found.setdefault(name, word)
        elif re.search(rb"[*?[]", word):
            for each in PARAMETERS:
                if each not in found and glob_match(word.lower(), each.encode()):
                    found[each] = each.encode()
    if any(_newer_name(name) in FOR_ALL_NODES for name in found):
        client.service.proposals.catch_up_soon()
    return {word: value_of(client.service, name) for name, word in found.items()}


def _newer_name(name: str) -> str:
    return NEWER_NAMES.get(name, name)


def _set(client: Client, argv: Argv) -> Reply:
    """CONFIG SET. Either all new values take effect, or none."""
    service = client.service
    puts: dict[str, Put] = {}
    for_all: dict[str, bytes | None] = {}  # None: each node's own value
    for name, value in _new_values(service, argv).items():
        newer = _newer_name(name)
        new: bytes | None
        try:
            new = PARAMETERS[newer].complete(service, value)
            puts[newer] = checked(service, newer, new)
        except ValueError as error:
            # If "default" is itself a valid value, as for proc-title-template, it is taken
            # literally.
            own = service.live_settings.own.get(newer)
            if own is None or value.lower() != b"default":
                raise _failed(name, str(error)) from None
            puts[newer], new = checked(service, newer, own), None
        if newer in FOR_ALL_NODES:
            for_all[newer] = new
    if for_all and _change_everywhere(client, for_all):
        puts = {name: put for name, put in puts.items() if name not in for_all}
    with service.live_settings.changing:
        for put in puts.values():
            put()
    return OK


def _change_everywhere(client: Client, new: Mapping[str, bytes | None]) -> bool:
    """Set values on all nodes. Returns False if a member is too old, so that they must stay local."""
    try:
        if cluster_config.change(client.service, new):
            by = client.user.name if client.user else ""
            names, host = " ".join(new), client.link.address
            log.info("settings of all nodes changed names=%s by=%s from=%s", names, by, host)
    except NotYetKnownError:
        return False
    return True


def _new_values(service: Service, argv: Argv) -> dict[str, bytes]:
    if len(argv) % 2:
        raise syntax_error()
    new: dict[str, bytes] = {}
    for word, value in zip(argv[2::2], argv[3::2], strict=True):
        name = printable(word).lower()
        if name not in PARAMETERS:
            raise BadRequestError(
                f"Unknown option or number of arguments for CONFIG SET - '{printable(word)}'"
            )
        if PARAMETERS[name].set is None and value_of(service, name) != value:
            raise _failed(printable(word), PARAMETERS[name].why_not)
        if name in new:
            raise _failed(printable(word), "duplicate parameter")
        if len(value) > VALUE_BYTES_MAX:
            raise _failed(printable(word), f"a value has {VALUE_BYTES_MAX} bytes at most")
        new[name] = value
    return new


def _failed(name: str, why: str) -> BadRequestError:
    return BadRequestError(f"CONFIG SET failed (possibly related to argument '{name}') - {why}")


def _reset_here(service: Service, words: Argv) -> Sequence[bytes]:
    """Reset the same statistics as Redis. LATENCY and SLOWLOG keep their entries."""
    replicas = service.replicas
    service.statistics.reset()
    service.saves.count = 0
    replicas.full_count = replicas.partial_count = replicas.partial_error_count = 0
    with service.machine.lock:
        moment = service.store.moment
        moment.hits = moment.misses = 0
        moment.lost_counts.update(expired=0, evicted=0)
    return []


_RESET: Final = Question("RESETSTAT", _reset_here)


def _reset_statistics(client: Client, argv: Argv) -> Reply:
    client.service.all_nodes.ask(_RESET)
    return OK


def _rewrite(client: Client, argv: Argv) -> Reply:
    """CONFIG REWRITE: nothing to write, as cluster-wide settings are always persisted."""
    if names := cluster_config.forgotten_names(client.service):
        raise BadRequestError(
            f"{', '.join(names)}: the new value holds until this node stops. To keep it, set it where "
            "the node is started. All else that CONFIG SET has changed is kept"
        )
    return OK


config: Final = Subcommands(
    "CONFIG",
    Subcommand(
        "GET <pattern> [<pattern> ...]",
        -3,
        "Returns the settings that match, with their values.",
        _get,
    ),
    Subcommand(
        "SET <name> <value> [<name> <value> ...]",
        -4,
        "Changes settings, most of them permanently and on all nodes. The value default undoes that.",
        _set,
    ),
    Subcommand(
        "REWRITE",
        2,
        "Answers OK if a restart undoes nothing that CONFIG SET has changed.",
        _rewrite,
    ),
    Subcommand("RESETSTAT", 2, "Resets the counters of INFO at all nodes.", _reset_statistics),
)
