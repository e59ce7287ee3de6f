"""Request accounting: statistics, samples for TOP, MONITOR, and key accesses for LRU and LFU.

This module also notes which clients have taken a job from a work queue, as with BLPOP. Those
clients may finish their jobs even when the node is out of memory or disk space
(``kvstore/node/memory/consumer_reserve.py``). Any thread may call this module.

Rule 1: each request is recorded here exactly once, by the event loop or by the thread that has
submitted it. So the counters, MONITOR and the key accesses all see the same requests.

Rule 2: requests that finish together are recorded together. Recording a pipeline of plain SETs or
GETs takes no longer than recording one command.

Rule 3: the event loop answers reads before it records them, so their clients don't wait for that.
``record_arrival`` records the few things that must be visible as soon as a request arrives, however
long it then takes.
"""

import re
from bisect import bisect
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate
from operator import attrgetter
from typing import Final

from kvstore.errors import BadRequestError, KVError
from kvstore.node.client_state.client import Client
from kvstore.node.execution.admission import has_wrong_arguments
from kvstore.node.execution.reply_encoding import error_for_client
from kvstore.node.execution.request import NOT_DONE, Request
from kvstore.node.service.service import Service
from kvstore.node.statistics.recent import (
    SAMPLED_KEYS_MAX,
    TOOL_COMMANDS,
    RecentActivity,
    RequestSample,
)
from kvstore.protocol.command import Command
from kvstore.protocol.fast_path import FAST_PATH_TYPES
from kvstore.protocol.parser import ParsedRequest
from kvstore.protocol.replies import Argv, EncodedReply, Reply, SimpleString
from kvstore.store.commands import registry
from kvstore.store.commands.key_stats import record_key_access
from kvstore.store.state.local.slow_log import truncated_arg
from kvstore.store.state.store import Result


def record_arrival(client: Client, requests: Sequence[ParsedRequest]) -> None:
    """Record the client's latest command and its time of arrival."""
    last = client.last_request
    if type(requests) in FAST_PATH_TYPES:
        last.command = requests.name  # type: ignore[attr-defined]
    elif isinstance(item := requests[-1], list):
        last.command = registry.full_command_name(item)
    client.shared_barrier = None  # It began before these commands arrived.
    last.at_s = client.service.clock.now_s()
    last.leader_changes = client.service.node.internal.leader_changes


# The most common reply types. None of them is an error.
_SUCCESS_TYPES: Final[frozenset[type]] = frozenset((bytes, int, list, SimpleString, type(None)))
_size_of: Final = attrgetter("size")
_members_of: Final = attrgetter("members")
# Matches an error reply that a script has returned, and captures its error code.
_ERROR: Final = re.compile(rb"-(?:([A-Za-z0-9_-]{1,30}) )?")


def record_completion(
    service: Service, requests: Sequence[Request], began_s: float, last_index: int = 0
) -> None:
    """Record requests that began at ``began_s`` and have finished together.

    ``last_index`` is the index of the last log entry written for them, or 0 if there was none.
    """
    if not requests:
        return
    service.fair_queue.record_served(requests[0].client.flow)
    if len(requests) > 1:
        service.fair_queue.record_served(requests[-1].client.flow)
    # The latency of scripts is recorded by ``ScriptStats.record_latency`` instead.
    is_script = requests[0].kind == "script"
    reads_count, writes_count, others = _record_fast_path(service, requests)
    if others:
        if any(map(_members_of, others)):
            others = [*_flatten_groups(others)]
            requests = [*(each for each in requests if each.is_fast_path), *others]
        reads, writes = _record_slow_path_requests(service, others)
        reads_count, writes_count = reads_count + reads, writes_count + writes
    for request in requests:
        claim = request.client.reserve_claim
        if request.kind != "read" and (claim.writes_left or not request.is_fast_path):
            claim.record(request.argvs, request.results)
    if writes_count and not is_script:
        service.statistics.record_writes(writes_count, requests[0].argvs, began_s, last_index)
    if reads_count and not is_script:
        service.statistics.reads.record(service.clock.now_s() - began_s, reads_count)
    if last_index and service.machine.slow_log.unclaimed:
        whose = ((each.argvs, each.client.socket.address, each.client.name) for each in requests)
        service.machine.slow_log.attribute_to_clients(last_index, whose)
    if service.feeds.monitors.clients:
        _feed_monitors(requests)
    sampler = service.statistics.recent.request_sampler
    sampler.left -= reads_count + writes_count or sum(map(_size_of, requests))
    if sampler.left < 1:
        _sample_requests(service.statistics.recent, requests)


def _sample_requests(recent: RecentActivity, requests: Sequence[Request]) -> None:
    """Pick random commands from the requests, and record them for the TOP command's statistics.

    ``recent.request_sampler`` decides how many commands to pick.
    """
    ends, random = [*accumulate(map(_size_of, requests))], recent.rng.random
    for weight in recent.request_sampler.take_weights():
        request = requests[min(bisect(ends, random() * ends[-1]), len(ends) - 1)]
        argvs = request.argvs
        keys: Sequence[bytes] = ()
        if type(argvs) in FAST_PATH_TYPES:
            names = argvs.keys  # type: ignore[attr-defined]
            keys = (truncated_arg(names[int(random() * len(names))]),)
        elif argvs:  # A transaction may be empty.
            argv = argvs[int(random() * len(argvs))]
            if argv[0] == b"MEMORY" and _stats_name(argv) in TOOL_COMMANDS:
                continue
            keys = _sampled_keys(argv)
        _record_sample(recent, weight, request.client, request.database, keys)


def _sampled_keys(argv: Argv) -> tuple[bytes, ...]:
    try:
        argv = registry.unwrap_session(argv)
        keys = registry.keys_of(registry.lookup(argv), argv)
    except KVError:  # The command's arguments are invalid, so it has no keys.
        return ()
    return (*{*map(truncated_arg, keys[:SAMPLED_KEYS_MAX])},)


def _record_sample(
    recent: RecentActivity, weight: int, client: Client, database: int, keys: Sequence[bytes]
) -> None:
    user = client.user  # Read it once, because another thread may change it.
    fields = weight, client.socket.address, client.name, user.name if user else "", database, keys
    recent.current.samples.append(RequestSample._make(fields))


def _record_fast_path(
    service: Service, requests: Sequence[Request]
) -> tuple[int, int, list[Request]]:
    """Record the fast-path requests in bulk.

    Returns their numbers of reads and of writes, and the requests that are not on the fast path.
    """
    key_access, others = service.machine.local.key_access, []
    used: defaultdict[int, list[bytes]] = defaultdict(list)
    reads_count = writes_count = 0
    for request in requests:
        if not request.is_fast_path:
            others.append(request)
            continue
        if request.kind == "read":
            reads_count += request.size
        else:
            writes_count += request.size
            if not key_access.is_lfu:
                # For LRU eviction, a write need not be recorded as a key access. The time of a
                # key's last write can be estimated from the key's version (``RevisionTimes``).
                continue
        if request.client.touches_keys:
            used[request.database] += request.argvs.keys  # type: ignore[attr-defined]
    for database, keys in used.items():
        key_access.record(database, keys)
    if reads_count:
        service.statistics.record_success("GET", reads_count)
    if writes_count:
        service.statistics.record_success("SET", writes_count)
    return reads_count, writes_count, others


def _record_slow_path_requests(service: Service, requests: Sequence[Request]) -> tuple[int, int]:
    """Record requests that are not on the fast path. Returns their read and write counts."""
    reads_count = writes_count = 0
    key_access = service.machine.local.key_access
    names: list[str] = []  # One entry for each successful command.
    accesses: defaultdict[int, list[Argv]] = defaultdict(list)  # The commands, by database.
    for request in requests:
        _count_results(request, names)
        if request.kind == "write":
            writes_count += len(request.results) - request.reads_count - request.calls_count
            reads_count += request.reads_count
        elif request.kind == "read":
            reads_count += len(request.results)
        for database, done in request.key_accesses():
            if type(done) is list:
                accesses[database] += done
            else:
                record_key_access(key_access, database, done)
    for name in dict.fromkeys(names):
        service.statistics.record_success(name, names.count(name))
    for database, commands in accesses.items():
        record_key_access(key_access, database, commands)
    return reads_count, writes_count


def _feed_monitors(requests: Iterable[Request]) -> None:
    """Send the executed commands to MONITOR clients."""
    for request in requests:
        if request.is_fast_path:
            request.client.feed_monitors([*request.argvs])
        elif request.results and not request.was_monitored:
            done = zip(request.argvs, request.results, strict=False)
            shown = [argv for argv, result in done if result is not NOT_DONE]
            framed = [*request.frame[:1], *shown, *request.frame[1:]]
            request.client.feed_monitors(framed, request.database)


def _flatten_groups(requests: Iterable[Request]) -> Iterator[Request]:
    """Yield the requests, but split a combined request into the requests that it consists of."""
    for request in requests:
        for member in request.members or (request,):
            # One request of a group can fail while the others succeed.
            if member.error is not None:
                record_rejection(member.client, member.failed_commands(), member.error)
            yield member


def _count_results(request: Request, names: list[str]) -> None:
    """Append the name of each successful command to ``names``, for the caller to count.

    Failed commands are added to the statistics here.
    """
    commands, results = request.argvs, request.results
    # ``zip`` skips the commands that have no result yet. They are counted when they have run.
    for argv, result in zip(commands, results):  # noqa: B905  # ``strict`` costs as much as a command
        reply = result[0]
        is_success = type(reply) in _SUCCESS_TYPES
        if type(reply) is EncodedReply:
            is_success = not reply.data.startswith(b"-")
        if is_success:
            # In the common case, the name is simply that of the spec. The slower ``_stats_name``
            # also handles subcommands, and commands that are wrapped in SESSION.
            if type(argv) is Command and argv.keys and not argv.spec.subcommands:
                names.append(argv.spec.name)
            else:
                names.append(_stats_name(argv))
        elif result is not NOT_DONE:
            _count_reply(request.client, _stats_name(argv), reply)
    if request.frame and results:
        names += ("MULTI", "EXEC") * request.size


def record_local_command(client: Client, argv: Argv, reply: Reply, busy_s: float = 0.0) -> None:
    """Record a command that does not touch the store and took ``busy_s`` of CPU time."""
    name = _stats_name(argv)
    client.service.statistics.record_cpu_time(name, busy_s)
    _count_reply(client, name, reply)
    # Every proxy sends this once a second, so hide it from MONITOR and TOP.
    if name == "ONCE|PROBE":
        return
    client.feed_monitors([argv])
    if name in TOOL_COMMANDS:
        return
    recent = client.service.statistics.recent
    recent.request_sampler.left -= 1
    for weight in recent.request_sampler.take_weights():
        _record_sample(recent, weight, client, client.database, ())


def record_rejection(client: Client, items: Iterable[ParsedRequest | Argv], error: KVError) -> None:
    """Record rejected commands. As in Redis, a bad argument counts as a failed call, not a rejection."""
    code = error_for_client(client, error).resp_code
    for item in items:
        if isinstance(error, BadRequestError) and has_wrong_arguments(item):
            client.service.statistics.record_error(_stats_name(item), code)
            client.feed_monitors([item])
        else:
            client.service.statistics.record_error(_stats_name(item), code, was_rejected=True)


def replies_of(request: Request) -> Sequence[Result]:
    """Return the request's replies, and record its rejection if it has an error."""
    if request.error is not None:
        record_rejection(request.client, request.failed_commands(), request.error)
    return request.replies()


def _count_reply(client: Client, name: str, reply: Reply) -> None:
    statistics = client.service.statistics
    if isinstance(reply, KVError):
        statistics.record_error(name, error_for_client(client, reply).resp_code)
    elif isinstance(reply, EncodedReply) and (error := _ERROR.match(reply.data)):
        statistics.record_error(name, (error[1] or b"ERR").decode())
    else:
        statistics.record_success(name)


def _stats_name(item: ParsedRequest | Argv) -> str:
    """Return a command's name in the statistics. ``SESSION ... SET k v`` counts as SET."""
    if isinstance(item, KVError):
        return registry.command_name(b"")
    return registry.full_command_name(registry.unwrap_session(item))
