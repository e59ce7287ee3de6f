"""Decides which route a client's next request takes: see ``choose_route``.

This is the counterpart of ``processCommand`` in Redis. It runs on the event loop (thread
``raft-loop``), which serves all clients and peers and must never block. ``ClientReader``
(``kvstore/node/connections/reader.py``) calls it, and sends the request on its way.

The route only affects speed. Every route gives the same reply, which ``tests/cluster/request_paths``
checks with each of them switched off in turn.
"""

from collections.abc import Sequence
from enum import Enum, auto
from typing import Any, Final, Protocol

from kvstore.errors import KVError
from kvstore.node.client_state.batch_session import precedes_write
from kvstore.node.client_state.client import Client
from kvstore.node.client_state.client_states import OPEN
from kvstore.node.execution.admission import Shortcut, admit, is_paused
from kvstore.node.execution.engine import clock_entry_for
from kvstore.node.execution.executor import Executor
from kvstore.node.execution.pipeline import REQUEST_COMMANDS_MAX, next_request, next_simple_request
from kvstore.node.execution.request import Request
from kvstore.node.execution.request_cost import BYTE_S, measure_size
from kvstore.node.execution.runner import BLOCKING_ARGS_MAX
from kvstore.node.execution.subscriptions import SubscriptionChange, take_subscription_commands
from kvstore.node.feeds.pubsub import weigh_compilation
from kvstore.protocol.command import Command
from kvstore.protocol.fast_path import FAST_PATH_TYPES
from kvstore.protocol.parser import ParsedRequest
from kvstore.protocol.subscription_kind import SubscriptionKind
from kvstore.store.commands.dispatch import parse_commands
from kvstore.store.state.transactions import queued_commands_size_bound
from raft.core.limits import SHARED_ENTRY_BYTES_MAX, STEP_ITEM_BYTES_MAX

# A restricted user's subscriptions are all checked again at each change. The event loop does that
# for up to this many.
CHECKED_SUBSCRIPTIONS_MAX: Final = 1000


class Route(Enum):
    """The ways to execute a request, from the cheapest to the most general.

    On the first four routes, the event loop builds the request, and the client's thread sleeps.
    """

    # All commands are ``SET key value``, or all are ``GET key``. They are executed in bulk, without
    # the checks of ``admit`` (permissions, free memory and so on).
    FAST_PATH = auto()
    # Any writes and quick reads, also as transactions, at a time when none of the checks of
    # ``admit`` could fail. Those checks are skipped.
    SIMPLE = auto()
    # Any other request for the store that is quick enough for the event loop. Each of its commands
    # is first checked for permissions, free memory and so on (``admit``).
    ADMITTED = auto()
    # A run of commands such as SUBSCRIBE.
    SUBSCRIPTION = auto()
    # The event loop answers at once: a command such as PING, a command queued by MULTI, or an error.
    LOCAL = auto()
    # The client's own thread takes the command, because it may be slow or may have to wait. For a
    # command on the store, the thread builds a request and submits it to the event loop.
    THREAD = auto()


class Connection(Protocol):
    """What routing needs of a ``ClientConnection``."""

    client: Client
    executor: Executor
    items: list[ParsedRequest]  # The commands that were received and have not run yet.

    @property
    def has_partial_request(self) -> bool: ...


def choose_route(
    connection: Connection, received: Sequence[list[bytes]], shortcut: Shortcut
) -> tuple[Route, Request | None]:
    """Decide how to execute the connection's next commands. Return (route, request).

    The request is None for the routes LOCAL and THREAD.

    The next commands are ``received``, which have just arrived, or else ``connection.items``. Any
    that don't go into the request are left in ``connection.items``.
    """
    client = connection.client
    client.refresh_user()
    if client.service.admin_changes.is_behind:
        # The command may have to wait for this node to catch up, and the event loop can't wait.
        connection.items += parse_commands([*received])
        return Route.THREAD, None

    # The client's commands need its own thread in four cases:
    #
    # - The connection is closing, so its own thread must see its last requests through.
    # - CLIENT REPLY has turned its replies off.
    # - CLIENT PAUSE is active, and the event loop can't wait.
    # - The client uses CLIENT TRACKING NOLOOP, so its writes need log entries of their own.
    may_batch = (
        client.state is OPEN
        and not client.replies_to_skip
        and not client.service.pause.is_active
        and (client.cache is None or not client.cache.mode.no_loop)
    )
    if client.receives_pushes:
        # Only the client's thread can keep an ordinary reply in order with push messages.
        connection.items += parse_commands([*received])
        request = _take_subscriptions(connection) if may_batch and connection.items else None
        return Route.SUBSCRIPTION if request else Route.THREAD, request
    # The two routes that skip the checks execute commands at once, so they can't be used inside
    # MULTI (``client.queue``).
    may_skip_admission = may_batch and client.queue is None and shortcut.is_open_for_client(client)

    if (
        may_skip_admission
        and type(received) in FAST_PATH_TYPES
        and (request := _fast_path(connection, received, shortcut))
    ):
        return Route.FAST_PATH, request

    if received:
        connection.items += parse_commands([*received])
    if not 0 < len(connection.items) <= REQUEST_COMMANDS_MAX:
        return Route.THREAD, None
    if may_skip_admission and (request := _take_simple(connection, received, shortcut)):
        return Route.SIMPLE, request
    if may_batch and (request := _take_admitted(connection)):
        return Route.ADMITTED, request
    if may_batch and (request := _take_subscriptions(connection)):
        return Route.SUBSCRIPTION, request
    if _can_answer_at_once(connection):
        return Route.LOCAL, None
    return Route.THREAD, None


def _is_stale_read(client: Client, kind: str) -> bool:
    # The client's thread submits stale reads, because the queues of the event loop have only
    # linearizable ones. ``is_readonly`` comes first because it is cheaper than the property.
    return client.is_readonly and kind == "read" and client.allows_stale_reads


# ---- FAST_PATH and SIMPLE ----


def _fast_path(connection: Connection, commands: Any, shortcut: Shortcut) -> Request | None:
    """Return one request for a pipeline of plain SETs or GETs, or None if it can't run in bulk.

    ``commands`` is a ``FastPathCommands``.
    """
    client, kind = connection.client, commands.kind
    if len(commands.keys) > REQUEST_COMMANDS_MAX or not shortcut.is_open_for_kind(kind):
        return None
    if _is_stale_read(client, kind):
        return None
    if client.database and kind == "write":
        # Plain SETs are normally copied into the log as raw bytes, which implies database 0. This
        # client has selected another database, so convert its SETs to ordinary commands.
        commands = parse_commands([*commands])
    return Request(client, commands, kind)


def _take_simple(
    connection: Connection, received: Sequence[list[bytes]], shortcut: Shortcut
) -> Request | None:
    """Move the first commands of ``connection.items`` into a request, if they need no checks.

    The request is limited to a few milliseconds of work, and to STEP_ITEM_BYTES_MAX. Commands that
    have just arrived (``received``) are known to be small enough, because they came from one
    ``recv`` call.
    """
    client, items = connection.client, connection.items
    if client.wire_protocol == "lines" and not client.service.node.is_leader:
        return None  # A plain-text client must be redirected to the primary.
    if not received and connection.has_partial_request:
        return None
    if (request := next_simple_request(client, items)) is None:
        return None
    commands, kind = request.argvs, request.kind
    if not shortcut.is_open_for_kind(kind) or _is_stale_read(client, kind):
        return None
    is_mixed = type(request) is not Request  # It may have reads between its writes.
    if is_mixed and not shortcut.is_open_for_kind("read"):
        return None
    # If a read were simply repeated after a failover, it could see a write that follows it in the
    # pipeline. So its reply must be saved through the log, which this route can't do.
    if client.session_mode and (
        is_mixed or (kind == "read" and any(map(precedes_write, commands)))
    ):
        return None
    if len(commands) > 1 and kind == "write" and client.service.blocked_clients.count:
        pipeline = client.service.blocked_clients.pipeline_splitter(client.database)
        if any(map(pipeline.must_split_before, commands)):
            # One command pushes an element for a blocked client, which must get the element before
            # the next command runs. So these commands can't run as one request.
            return None
    if not received:
        request.size_bytes = queued_commands_size_bound(commands)
        request.cost_s += BYTE_S * request.size_bytes
        if request.size_bytes > STEP_ITEM_BYTES_MAX:
            return None
    connection.items = items[len(request.sent_commands()) :]
    return request


# ---- ADMITTED ----


def _take_admitted(connection: Connection) -> Request | None:
    """Move the first commands of ``connection.items`` into a request, after checking them.

    Returns None, and moves nothing, if they fail the checks or the event loop can't run them.
    """
    client, items = connection.client, connection.items
    if not _may_begin_store_request(client, items):
        return None
    if not (client.service.node.is_leader or client.is_served_by_any_node):
        return None  # The client must be redirected to the primary.
    first = items[0]
    spec = admit(client, first)
    if isinstance(spec, KVError) or isinstance(first, KVError):
        return None
    if client.queue is None:
        request, end = next_request(client, items, 0, spec)
    elif client.queue.size_bytes <= STEP_ITEM_BYTES_MAX:
        request, end = connection.executor.exec_request(first), 1
    else:
        return None
    # If more of a long pipeline is still arriving, leave it to the client's thread. That thread
    # reads more bytes at a time, so it can execute larger groups of commands.
    if request is None or (end < len(items) and connection.has_partial_request):
        return None
    if not _fits_in_batch(request):
        return None
    connection.items = items[end:]
    return request


def _may_begin_store_request(client: Client, items: Sequence[ParsedRequest]) -> bool:
    """Whether ``items[0]`` may be a read, write or script, or begin or end a transaction.

    This cheap test filters out commands such as PING early. They would otherwise go through
    ``admit`` twice: once for routing, and once when they execute.
    """
    first = items[0]
    if type(first) is not Command:
        return False
    spec = first.spec
    if client.queue is not None:
        return spec.name == "EXEC"
    if spec.node_subcommands and len(first) > 1 and first[1].upper() in spec.node_subcommands:
        return False
    return "on_loop" not in spec.flags or (spec.name == "MULTI" and len(items) > 2)


def _fits_in_batch(request: Request) -> bool:
    """Whether the event loop can run the request without stalling.

    For a write or a script, this also sets ``request.size_bytes``.
    """
    client = request.client
    if request.kind in ("write", "script") and measure_size(request) > STEP_ITEM_BYTES_MAX:
        return False
    match request.kind:
        case "wait":
            # The event loop does not take a blocking command with many arguments. Nor does it take
            # one from a client with CLIENT TRACKING (``cache``), which must get invalidations while
            # it is blocked.
            is_short = len(request.argvs[0]) <= BLOCKING_ARGS_MAX
            return is_short and client.wire_protocol == "resp" and client.cache is None
        case "script":
            return client.wire_protocol == "resp"
        case "read":
            return not (_is_stale_read(client, request.kind) or request.has_long_read)
    return not clock_entry_for(request)


# ---- SUBSCRIPTION ----


def _take_subscriptions(connection: Connection) -> Request | None:
    """Move the first commands of ``connection.items`` into a request, if they (un)subscribe.

    Returns None, and moves nothing, if they fail a check or would take the event loop too long.
    """
    client, items = connection.client, connection.items
    if type(first := items[0]) is not Command or "subscribes" not in first.spec.flags:
        return None
    if client.wire_protocol != "resp" or client.queue is not None or client.cache is not None:
        return None
    count = client.service.feeds.pubsub.count(client, *SubscriptionKind)
    if count > CHECKED_SUBSCRIPTIONS_MAX and not client.is_unrestricted:
        return None
    if not (commands := take_subscription_commands(client, items, 0)):
        return None
    change = SubscriptionChange(client, commands)
    weight = sum(weigh_compilation(r.kind, name) for r in change.requests for name in r.names)
    if change.must_catch_up or weight > SHARED_ENTRY_BYTES_MAX:
        return None
    try:
        change.prepare()
    except KVError:
        return None
    connection.items = items[len(commands) :]
    return change


# ---- LOCAL ----


def _can_answer_at_once(connection: Connection) -> bool:
    """Whether the event loop can answer the connection's next command at once, as with PING.

    The command's handler may still find that it has to wait. It then raises WouldBlockError before
    it has any effect, and the client's own thread executes the command instead.
    """
    client, first = connection.client, connection.items[0]
    if client.output_buffer is not None or client.cache is not None:
        # This client may get push messages. Its replies must stay in order with those messages, and
        # only the client's own thread can ensure that.
        return False
    if client.state is not OPEN or client.replies_to_skip or connection.has_partial_request:
        return False
    if client.service.pause.is_active and is_paused(client, first):
        return False
    if client.queue is not None or type(first) is not Command or first.spec.runs_on_loop(first):
        return True
    # The event loop can't execute this command. But if the command fails a check such as the ACL,
    # the loop can still answer with the error.
    spec = admit(client, first)
    return isinstance(spec, KVError) or spec.runs_on_loop(first)
