"""Decides which route a client's next request takes: see ``choose_route``.

This is the counterpart of ``processCommand`` in Redis. It runs on the event loop (thread
``raft-loop``), which serves all clients and peers and must never block. ``ClientReader``
(``kvstore/connections/reader.py``) calls it, and sends the request on its way.

The route only affects speed. Every route gives the same reply, which ``tests/cluster/request_paths`` checks.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from typing import Any, Protocol

from kvstore.client_state.batch_session import precedes_write
from kvstore.client_state.client import Client
from kvstore.client_state.client_states import OPEN
from kvstore.commands.dispatch import parse_commands, simple_request_kind
from kvstore.errors import KVError
from kvstore.execution.admission import Shortcut, admit, is_paused
from kvstore.execution.engine import clock_entry_for
from kvstore.execution.executor import Executor
from kvstore.execution.pipeline import REQUEST_COMMANDS_MAX, next_request
from kvstore.execution.request import ReplyTarget, Request
from kvstore.execution.request_cost import BYTE_S, first_quantum
from kvstore.execution.retrying_runner import BLOCKING_ARGS_MAX
from kvstore.protocol.command import Command
from kvstore.protocol.fast_path import FAST_PATH_TYPES
from kvstore.protocol.parser import ParsedRequest
from kvstore.state.transactions import queued_commands_size_bound
from raft.core.limits import STEP_ITEM_BYTES_MAX


class Route(Enum):
    """The ways to execute a request, from the cheapest to the most general.

    With FAST_PATH, SIMPLE and ADMITTED, the event loop executes the request together with those of
    other clients (``kvstore/connections/batch.py``).
    """

    # All commands are ``SET key value``, or all are ``GET key``. They are executed in bulk, without
    # the checks of ``admit`` (permissions, free memory and so on).
    FAST_PATH = auto()
    # Writes or quick reads that are not plain SET or GET. They skip the checks of ``admit`` if the
    # state of the client and the node shows that all checks would pass.
    SIMPLE = auto()
    # Commands that use keys and need the checks of ``admit``, but are quick enough for the event
    # loop.
    ADMITTED = auto()
    # The event loop answers at once: a command such as PING, a command queued by MULTI, or an error.
    LOCAL = auto()
    # The client's own thread executes the request, because it may be slow or may have to wait.
    THREAD = auto()


# Enum attribute access is five times slower in Python 3.11, and each request reads these.
FAST_PATH, SIMPLE, ADMITTED, LOCAL, THREAD = Route


class Connection(ReplyTarget, Protocol):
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

    The request holds those commands if the event loop can execute them together with other clients'
    commands. Otherwise it is None.

    ``received`` holds the commands that have just arrived. If it is empty, the next commands are
    those in ``connection.items``. Afterwards ``connection.items`` holds all commands that are not
    in the returned request.
    """
    client = connection.client
    client.refresh_user()

    # Three kinds of client can't share a batch with others. A closing client's last requests must
    # run in order, on its thread. During CLIENT PAUSE, a client may have to wait, which also needs
    # its thread. And CLIENT TRACKING NOLOOP needs separate log entries, to recognize the client's
    # own writes.
    may_batch = (
        client.state is OPEN
        and not client.service.pause.is_active
        and (client.cache is None or not client.cache.mode.no_loop)
    )
    # Between MULTI and EXEC, commands are queued instead of executed.
    may_skip_admission = may_batch and client.queue is None and shortcut.is_open_for_client(client)

    if (
        may_skip_admission
        and type(received) in FAST_PATH_TYPES
        and (request := _fast_path(connection, received, shortcut))
    ):
        return FAST_PATH, request

    if received:
        connection.items += parse_commands([*received])
    if not 0 < len(connection.items) <= REQUEST_COMMANDS_MAX:
        return THREAD, None
    if may_skip_admission and (request := _take_simple(connection, received, shortcut)):
        return SIMPLE, request
    if may_batch and (request := _take_admitted(connection)):
        return ADMITTED, request
    if _can_answer_at_once(connection):
        return LOCAL, None
    return THREAD, None


# ---- FAST_PATH and SIMPLE ----


def _fast_path(connection: Connection, commands: Any, shortcut: Shortcut) -> Request | None:
    """Return one request for a pipeline of plain SETs or GETs, or None if it can't run in bulk.

    ``commands`` is a ``FastPathCommands``.
    """
    client, kind = connection.client, commands.kind
    if len(commands.keys) > REQUEST_COMMANDS_MAX or not shortcut.is_open_for_kind(kind):
        return None
    if client.is_readonly and kind == "read" and client.allows_stale_reads:
        # This client allows stale reads. Leave them to its thread, because the event loop executes
        # only linearizable reads.
        return None
    if client.database and kind == "write":
        # A pipeline of plain SETs is copied into the log as raw bytes, without a database number.
        # That works only for database 0, so convert the SETs to ordinary commands here.
        commands = parse_commands([*commands])
    return Request(client, commands, kind, connection)


def _take_simple(
    connection: Connection, received: Sequence[list[bytes]], shortcut: Shortcut
) -> Request | None:
    """Take a request from ``connection.items``, if all its commands can skip the admission checks.

    The request holds at most a few milliseconds of work, and its size in bytes is limited too. The
    size is not checked if ``received`` is non-empty: the commands then came from a single ``recv``
    call, so they are small enough.
    """
    items: list[Any] = connection.items  # ``Any``, because an item may also be an error.
    kind: Any = simple_request_kind(items[:1])
    if not (kind and shortcut.is_open_for_kind(kind)):
        return None
    client = connection.client
    if client.is_readonly and kind == "read" and client.allows_stale_reads:
        # This client allows stale reads, but the event loop executes only linearizable ones.
        return None
    if client.wire_protocol == "lines" and not client.service.node.is_leader:
        return None  # A plain-text client must be redirected to the primary.
    if not received and connection.has_partial_request:
        return None
    count, cost_s = first_quantum(client, items, kind)
    commands = items[:count]
    size_bytes = 0 if received else queued_commands_size_bound(commands)
    if size_bytes > STEP_ITEM_BYTES_MAX:
        return None
    # This client retries after a failover, and a repeated read could see a write that was pipelined
    # after it. So such a read must go through the log, which saves its reply. Only ``admit``
    # arranges that, so don't skip it.
    if client.session_mode and kind == "read" and any(map(precedes_write, commands)):
        return None
    if count > 1 and not simple_request_kind(commands):
        return None
    if count > 1 and kind == "write" and client.service.blocked_clients.count:
        pipeline = client.service.blocked_clients.pipeline_splitter(client.database)
        if any(map(pipeline.must_split_before, commands)):
            # One command pushes an element for a blocked client, which must get the element before
            # the next command runs. So these commands can't run as one request.
            return None
    request = Request(client, commands, kind, connection)
    request.cost_s, request.size_bytes = cost_s + BYTE_S * size_bytes, size_bytes
    connection.items = items[count:]
    return request


# ---- ADMITTED ----


def _take_admitted(connection: Connection) -> Request | None:
    """Check the next commands in ``connection.items``, and remove them as one request.

    Returns None, and removes nothing, if they fail the checks or the event loop can't run them.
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
    request.reply_target = connection
    connection.items = items[end:]
    return request


def _may_begin_store_request(client: Client, items: Sequence[ParsedRequest]) -> bool:
    """Whether ``items[0]`` may be a command that uses keys, or begin or end a transaction.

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
    if request.calls_count:
        return False
    if request.kind in ("write", "script"):
        request.size_bytes = queued_commands_size_bound(request.argvs)
        if request.watched:
            request.size_bytes += client.watched.size_bytes
        if request.size_bytes > STEP_ITEM_BYTES_MAX:
            return False
    match request.kind:
        case "wait":
            # A blocking command needs the client's own thread if it has many arguments. So does a
            # client with CLIENT TRACKING (``cache``), which must get its invalidations even while
            # it is blocked.
            is_short = len(request.argvs[0]) <= BLOCKING_ARGS_MAX
            return is_short and client.wire_protocol == "resp" and client.cache is None
        case "script":
            return client.wire_protocol == "resp"
        case "read":
            return not (client.allows_stale_reads or request.has_long_read)
    return not clock_entry_for(request)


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
    if client.state is not OPEN or connection.has_partial_request:
        return False
    if client.service.pause.is_active and is_paused(client, first):
        return False
    if client.queue is not None or type(first) is not Command or first.spec.runs_on_loop(first):
        return True
    # Executing this command would need the client's own thread. But it may fail a check such as the
    # ACL, and the event loop can send that error by itself.
    spec = admit(client, first)
    return isinstance(spec, KVError) or spec.runs_on_loop(first)
