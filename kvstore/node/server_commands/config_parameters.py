"""The table of parameters for CONFIG GET and CONFIG SET.

There are three kinds of parameters:

- real settings: the fields of ``Settings`` that have a Redis name;
- Redis parameters that only report what this store does, such as ``appendonly``;
- Redis parameters that have no effect (``kvstore/settings/noop_redis_settings.py``).

``kvstore/node/server_commands/replicated_config.py`` replicates new values to all nodes.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

from kvstore.node.in_place_of_redis.disposable_store import is_persistent
from kvstore.node.server_commands.advertised_master import advertised_status
from kvstore.node.server_commands.discovery_commands import (
    guaranteed_copies,
    is_serving_primary,
    known_primary,
)
from kvstore.node.service.service import Service
from kvstore.settings.buffer_limits import format_limits, parse_limits
from kvstore.settings.config import BY_REDIS_NAME
from kvstore.settings.noop_redis_settings import ALIASES, FIXED, IMMUTABLE, SETTABLE, explain_unkept
from kvstore.settings.redis_values import (
    INT32_MAX,
    YES_OR_NO,
    ValueParser,
    enum_parser,
    parse_bytes,
    parse_number,
)
from kvstore.settings.rows import Scope, Setting

ApplyChange = Callable[[], None]


class Parameter(NamedTuple):
    """One CONFIG parameter's getter and setter."""

    get: Callable[[Service], object]
    # Validates a new value and returns a function that applies it, or raises ValueError. It is None
    # if the parameter can't change at runtime.
    set: Callable[[Service, bytes], ApplyChange] | None = None
    immutable_reason: str = IMMUTABLE
    # Turns a partial value into a full one, by taking the missing parts from the current value. For
    # example, CONFIG SET client-output-buffer-limit may name only one class of clients. Raises
    # ValueError.
    complete: Callable[[Service, bytes], bytes] = lambda service, text: text
    # What CONFIG GET shows if ``get`` returns "", because the node has derived the value itself.
    get_derived: Callable[[Service], object] | None = None


def _parameter_of(row: Setting) -> Parameter:
    """Return the CONFIG parameter for one declared setting of ``Settings``."""

    def get(service: Service) -> str:
        return row.type.show(getattr(service.settings, row.field))

    def change(service: Service, text: bytes) -> ApplyChange:
        value = row.parse(str(row.type.from_redis(text)))
        if row.check is not None:
            row.check(service.settings, value)
        return lambda: service.apply_settings(replace(service.settings, **{row.field: value}))

    reason = f"{row.flag} sets it when the node starts" if row.help else IMMUTABLE
    return Parameter(get, None if row.scope is Scope.START else change, reason)


# ---- Parameters that describe this store's guarantees ------------------------------------------


def _no_change() -> None:
    """Do nothing. Setters return this when they accept a value that changes nothing."""


def _accept_as_noop_if(is_satisfied: object, reason: str) -> ApplyChange:
    """Handle CONFIG SET of a parameter that can't be changed.

    If the store already does what the value asks for (``is_satisfied``), return a function that
    does nothing. Otherwise raise ValueError with ``reason``.
    """
    if not is_satisfied:
        raise ValueError(reason)
    return _no_change


def _guarantee(
    get: Callable[[Service], str], weakest: str, flag: str, parse: ValueParser = YES_OR_NO
) -> Parameter:
    """Return a parameter such as ``appendonly``, which reports a guarantee but can't change it.

    CONFIG SET replies OK and does nothing, unless the new value asks for more than the node
    provides. ``weakest`` is the value that asks for no guarantee, and is always accepted. ``flag``
    is the startup option that turns the guarantee off, and is named in the error.

    For example, a node that was started with --in-memory accepts ``appendonly no``, but refuses
    ``appendonly yes``.
    """

    def accept(service: Service, text: bytes) -> ApplyChange:
        is_satisfied = parse(text) == weakest or get(service) != weakest
        return _accept_as_noop_if(is_satisfied, f"this node was started with {flag}")

    return Parameter(get, accept)


def _change_memory_limit(service: Service, text: bytes) -> ApplyChange:
    """Handle a new ``maxmemory``. An empty text restores the default. From a client, it means 0."""
    row = BY_REDIS_NAME["maxmemory"]
    limit_bytes = row.parse(str(row.type.from_redis(text))) if text else None
    return lambda: service.apply_settings(replace(service.settings, memory_bytes_max=limit_bytes))


def _accept_max_bulk_len(service: Service, text: bytes) -> ApplyChange:
    limit_bytes = service.settings.request_bytes_max
    reason = f"a request has at most {limit_bytes} bytes here (--max-request-bytes)"
    return _accept_as_noop_if(parse_bytes(text, 1024 * 1024) <= limit_bytes, reason)


def _accept_query_buffer_limit(service: Service, text: bytes) -> ApplyChange:
    is_enforced = parse_bytes(text, 1024 * 1024) >= service.settings.request_bytes_max
    return _accept_as_noop_if(is_enforced, "lower --max-request-bytes instead")


def _merge_buffer_limits(service: Service, text: bytes) -> bytes:
    """Return client-output-buffer-limit for all client classes, updated with those in ``text``."""
    limits = parse_limits(text)
    # The limits that ``text`` omits keep their current values, so this node must be up to date.
    # Otherwise setting ``normal`` here could undo a change to ``pubsub`` that was just made through
    # another node.
    service.proposer.try_catch_up()
    normal = limits.get("normal")
    if (
        normal
        and (normal.hard_bytes or normal.soft_bytes)
        and normal != service.settings.buffer_limits.get("normal")
    ):
        raise ValueError(
            "normal clients share one limit here, beyond which stalled ones are closed"
        )
    return format_limits({**service.settings.buffer_limits, **limits}).encode()


def _accept_empty_requirepass(service: Service, text: bytes) -> ApplyChange:
    return _accept_as_noop_if(not text, "use ACL SETUSER default >PASSWORD, or --password-file")


def _get_replica_read_only(service: Service) -> str:
    """Return "no" if secondaries accept writes.

    StackExchange.Redis sends no write to a replica that reports "yes".
    """
    return "no" if service.serves_as_secondary else "yes"


def _accept_replica_read_only(service: Service, text: bytes) -> ApplyChange:
    return _accept_as_noop_if(
        YES_OR_NO(text) == "yes" or service.serves_as_secondary, "writes go to the primary"
    )


def _get_replicaof(service: Service) -> str:
    """Return the value of ``replicaof``: the master's "host port", or "" on the master itself."""
    status = advertised_status(service)
    primary = None if is_serving_primary(status) else known_primary(status)
    return f"{primary.host} {primary.port}" if primary else ""


def _guaranteed_replicas(service: Service) -> int:
    """Return how many other nodes are sure to have stored a write before its client gets OK."""
    is_sure = service.settings.replication == "quorum"
    return guaranteed_copies(service.node.membership) if is_sure else 0


def _accept_min_replicas(service: Service, text: bytes) -> ApplyChange:
    sure = _guaranteed_replicas(service)
    reason = f"a write is answered when {sure} others have it: for more use WAIT"
    return _accept_as_noop_if(parse_number(text, 0, INT32_MAX) <= sure, reason)


def _ignored_parameter(name: str, parser: ValueParser, default: str) -> Parameter:
    """Return a parameter without effect, whose value tools can set and read back."""

    def check(service: Service, text: bytes) -> ApplyChange:
        return partial(service.runtime_config.ignored.__setitem__, name, parser(text))

    def get(service: Service) -> str:
        return service.runtime_config.ignored.get(name, default)

    # Only a client's new value is refused. One that a redis.conf or an earlier version has stored
    # must still load.
    def refuse_promise(service: Service, text: bytes) -> bytes:
        if (value := parser(text)) != get(service) and (reason := explain_unkept(name, value)):
            raise ValueError(reason)
        return text

    return Parameter(get, check, complete=refuse_promise)


def _yes_or_no(value: object) -> str:
    return "yes" if value else "no"


def _fixed_parameter(value: str, reason: str) -> Parameter:
    return Parameter(lambda _: value, immutable_reason=reason)


# ---- The table ---------------------------------------------------------------------------------

_FROM_ROWS: Final = {name: _parameter_of(row) for name, row in BY_REDIS_NAME.items()}
_TLS: Final = _FROM_ROWS["tls-cert-file"].immutable_reason
_OWN: Final[dict[str, Parameter]] = {
    **_FROM_ROWS,
    # The following parameters report what this store does. Client libraries read some of them on
    # every connect.
    "appendonly": _guarantee(
        lambda s: _yes_or_no(is_persistent(s.settings)), "no", '--in-memory, or with save ""'
    ),
    "appendfsync": _guarantee(
        lambda s: s.settings.fsync, "no", "--fsync no", enum_parser("everysec", "always", "no")
    ),
    "databases": Parameter(lambda s: s.store.databases.count),
    "requirepass": Parameter(lambda s: "", _accept_empty_requirepass),
    "protected-mode": _guarantee(
        lambda s: _yes_or_no(s.settings.redis.is_protected), "no", "protected-mode no"
    ),
    "proto-max-bulk-len": Parameter(lambda s: s.settings.request_bytes_max, _accept_max_bulk_len),
    "client-query-buffer-limit": Parameter(
        lambda s: s.settings.request_bytes_max, _accept_query_buffer_limit
    ),
    "client-output-buffer-limit": _FROM_ROWS["client-output-buffer-limit"]._replace(
        complete=_merge_buffer_limits
    ),
    "maxmemory": _FROM_ROWS["maxmemory"]._replace(
        set=_change_memory_limit,
        complete=lambda _, text: text or b"0",
        get_derived=lambda s: s.memory.bytes_max,
    ),
    "replicaof": Parameter(_get_replicaof),
    "replica-read-only": Parameter(_get_replica_read_only, _accept_replica_read_only),
    "min-replicas-to-write": Parameter(_guaranteed_replicas, _accept_min_replicas),
    "unixsocketperm": _FROM_ROWS["unixsocketperm"]._replace(
        immutable_reason="the group of the directory says who may connect"
    ),
    "bind": _FROM_ROWS["bind"]._replace(
        get=lambda s: " ".join((s.settings.host, *s.settings.redis.more_hosts))
    ),
    "replica-serve-stale-data": _guarantee(
        lambda s: _yes_or_no(s.settings.replica_reads == "stale"), "yes", "--replica-reads stale"
    ),
    "dir": _FROM_ROWS["dir"]._replace(get=lambda s: s.settings.redis_files.save_dir.absolute()),
    "dbfilename": Parameter(
        lambda s: s.settings.redis_files.dbfilename, immutable_reason="can't set protected config"
    ),
    "tls-port": Parameter(lambda s: s.settings.port if s.settings.tls else 0, None, _TLS),
    "tls-cluster": Parameter(lambda s: _yes_or_no(s.settings.tls), None, _TLS),
    "tls-replication": Parameter(lambda s: _yes_or_no(s.settings.tls), None, _TLS),
    **{name: _ignored_parameter(name, *row) for name, row in SETTABLE.items()},
    **{name: _fixed_parameter(*row) for name, row in FIXED.items()},
}
PARAMETERS: Final[Mapping[str, Parameter]] = dict(
    sorted((_OWN | {older: _OWN[newer] for older, newer in ALIASES.items()}).items())
)

# The parameters that CONFIG SET can change, and whether a change applies to one node or to all.
SCOPES: Final = {
    **dict.fromkeys(SETTABLE, Scope.CLUSTER),
    **{name: row.scope for name, row in BY_REDIS_NAME.items() if row.scope is not Scope.START},
}
FOR_ALL_NODES: Final = frozenset(name for name, scope in SCOPES.items() if scope is Scope.CLUSTER)


def current_value(service: Service, name: str) -> bytes:
    """Return a parameter's value as it was set. It is empty if the node derives the value."""
    return str(PARAMETERS[name].get(service)).encode()


def shown_value(service: Service, name: str) -> bytes:
    """Return a parameter's value as CONFIG GET shows it."""
    value, get_derived = current_value(service, name), PARAMETERS[name].get_derived
    return value if value or get_derived is None else str(get_derived(service)).encode()


def prepare_change(service: Service, name: str, value: bytes) -> ApplyChange:
    """Validate a new value, and return the function that applies it. Raises ValueError."""
    change = PARAMETERS[name].set
    if change is None or current_value(service, name) == value:
        # Accept the current value even for a read-only parameter. Some tools read all parameters
        # with CONFIG GET, and then set them all again.
        return _no_change
    return change(service, value)
