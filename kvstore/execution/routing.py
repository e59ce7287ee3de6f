"""Chooses the route of a request."""

from __future__ import annotations

from collections.abc import Sequence

from kvstore.client_state.client import Client
from kvstore.execution.engine import clock_entry_for
from kvstore.execution.request import Request
from kvstore.execution.retrying_runner import BLOCKING_ARGS_MAX
from kvstore.protocol.command import Command
from kvstore.protocol.parser import ParsedRequest
from kvstore.state.transactions import queued_commands_size_bound
from raft.core.limits import STEP_ITEM_BYTES_MAX


def _may_begin_request(client: Client, items: Sequence[ParsedRequest]) -> bool:
    """Whether the first item may be, or begin, a request for the store. Spares others a second admission."""
    first = items[0]
    if type(first) is not Command:
        return False
    spec = first.spec
    if client.queue is not None:
        return spec.name == "EXEC"
    if spec.node_subcommands and len(first) > 1 and first[1].upper() in spec.node_subcommands:
        return False
    return "on_loop" not in spec.flags or (spec.name == "MULTI" and len(items) > 2)


def _can_run_on_loop(request: Request) -> bool:
    """Whether the request is quick enough for the event loop. Otherwise the client's thread runs it."""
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
        case "wait":  # a tracking client may get invalidations while it is blocked
            is_short = len(request.argvs[0]) <= BLOCKING_ARGS_MAX
            return is_short and client.wire_protocol == "resp" and client.cache is None
        case "script":
            return client.wire_protocol == "resp"
        case "read":
            return not (client.allows_stale_reads or request.has_long_read)
    return not clock_entry_for(request)
