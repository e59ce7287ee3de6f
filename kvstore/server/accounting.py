"""Request accounting: statistics, MONITOR and key access (LRU/LFU). Any thread.

Rule 1: each request is recorded here exactly once, whichever request path it took. So it appears in
all of the counters, MONITOR and the key access data, or in none.
Rule 2: requests that finish together are recorded together. A fast-path pipeline costs as much as
one command.
Rule 3: reads are answered before they are recorded, so no client waits for the accounting.

``record_arrival`` records what must be visible as soon as a request arrives, however long it then
takes.
"""

from __future__ import annotations

import re
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from kvstore.commands import registry
from kvstore.commands.key_stats import note_run
from kvstore.data.engine.key_access import KeyUses
from kvstore.errors import BadRequestError, KVError
from kvstore.protocol.fast_path import PLAIN
from kvstore.protocol.parser import Item
from kvstore.protocol.replies import Argv, EncodedReply, Reply, SimpleString
from kvstore.server.admission import has_wrong_arguments
from kvstore.server.reply_encoding import as_told
from kvstore.server.request import NOT_DONE, Request
from kvstore.service.client import Client
from kvstore.service.service import Service


def arrived(client: Client, requests: Sequence[Item]) -> None:
    """Record the client's latest command, and treat its earlier pops as acknowledged."""
    client.unread.read()
    last = client.last
    if type(requests) in PLAIN:
        last.command = requests.name  # type: ignore[attr-defined]
    elif type(item := requests[-1]) is list:
        last.command = registry.full_name_of(item)
    last.at_s = time.monotonic()
    last.leader_changes = client.service.node.driver.leader_changes


# The most common reply types. None of them is an error.
_FINE: Final[frozenset[type]] = frozenset((bytes, int, list, SimpleString, type(None)))
# Commands that ``argv[0]`` alone identifies, in their common spellings.
_SAID_BY_A_WORD: Final = frozenset(
    word for word, row in registry.REQUESTS.items() if not row.subcommands and row.name != "SESSION"
)
_ERROR: Final = re.compile(rb"-(?:([A-Za-z0-9_-]{1,30}) )?")  # the error code in a script's reply


def ended(
    service: Service, requests: Sequence[Request], began_s: float, last_index: int = 0
) -> None:
    """Record requests that ran together from ``began_s``. ``last_index`` is their log index, if any."""
    if not requests:
        return
    is_job = requests[0].way == "script"  # timed by ``ScriptStats.record_latency``
    reads_count, writes_count, others = _note_plain(service, requests)
    if others:
        if any(request.members for request in others):
            others = [*_members(others)]
            requests = [*(each for each in requests if each.is_plain), *others]
        reads, writes = _note_others(service, others)
        reads_count, writes_count = reads_count + reads, writes_count + writes
    if writes_count and not is_job:
        service.statistics.note_writes(writes_count, requests[0].run[0], began_s, last_index)
    if reads_count and not is_job:
        service.statistics.reads.note(time.monotonic() - began_s, reads_count)
    if last_index and service.machine.slow_log.unclaimed:
        whose = ((each.run, each.client.link.address, each.client.name) for each in requests)
        service.machine.slow_log.claim(last_index, whose)
    if service.feeds.monitors:
        _show(requests)


def _note_plain(service: Service, requests: Sequence[Request]) -> tuple[int, int, list[Request]]:
    """Record the fast-path requests in bulk. Returns their read and write counts, and the other requests."""
    uses, others = service.machine.uses, []
    used: defaultdict[int, list[bytes]] = defaultdict(list)
    reads_count = writes_count = 0
    for request in requests:
        if not request.is_plain:
            others.append(request)
            continue
        if request.way == "read":
            reads_count += request.size
        else:
            writes_count += request.size
            if not uses.counts:
                continue  # a key's version already gives the time of its last write
        if request.client.touches:
            used[request.database] += request.run.keys  # type: ignore[attr-defined]
    for database, keys in used.items():
        uses.note(database, keys)
    if reads_count:
        service.statistics.note_done("GET", reads_count)
    if writes_count:
        service.statistics.note_done("SET", writes_count)
    return reads_count, writes_count, others


def _note_others(service: Service, requests: Sequence[Request]) -> tuple[int, int]:
    """Record requests that are not on the fast path. Returns their read and write counts."""
    reads_count = writes_count = 0
    words: list[bytes] = []  # ``argv[0]`` of each successful command
    for request in requests:
        _count_results(request, words)
        if request.way == "write":
            writes_count += len(request.results) - request.reads_count - request.calls_count
            reads_count += request.reads_count
        elif request.way == "read":
            reads_count += len(request.results)
    counts = Counter(words) if len(words) > 1 else dict.fromkeys(words, 1)  # twice as fast for one
    for word, count in counts.items():
        service.statistics.note_done(registry.name_of(word), count)
    _note_uses(service.machine.uses, requests)
    return reads_count, writes_count


def _show(requests: Iterable[Request]) -> None:
    """Send the executed commands to MONITOR clients."""
    for request in requests:
        if request.is_plain:
            request.client.show([*request.run])
        elif request.results and not request.was_shown:
            done = zip(request.run, request.results, strict=False)
            shown = [argv for argv, result in done if result is not NOT_DONE]
            request.client.show([*request.frame[:1], *shown, *request.frame[1:]])


def _members(requests: Iterable[Request]) -> Iterator[Request]:
    """Yield the requests, replacing each ``RequestGroup`` with its members."""
    for request in requests:
        for member in request.members or (request,):
            if member.error is not None:  # only this member failed
                refused(member.client, member.refused(), member.error)
            yield member


def _count_results(request: Request, words: list[bytes]) -> None:
    """Append the names of simple successful commands to ``names``, and count the rest directly."""
    run, results = request.run, request.results
    for argv, result in zip(
        run, results, strict=False
    ):  # commands without a result are recorded later
        reply = result[0]
        is_fine = type(reply) in _FINE
        if type(reply) is EncodedReply:
            is_fine = not reply.data.startswith(b"-")
        word = argv[0] if argv[0] in _SAID_BY_A_WORD else registry.acting(argv)[0]
        if is_fine and word in _SAID_BY_A_WORD:
            words.append(word)
        elif result is not NOT_DONE:
            _count(request.client, argv, reply)
    if request.frame and results:
        words.extend(argv[0] for argv in request.frame)


def _note_uses(uses: KeyUses, requests: Sequence[Request]) -> None:
    """Record key access for all requests at once."""
    together: defaultdict[int, list[Argv]] = defaultdict(list)
    for request in requests:
        run = request.run
        if type(run) is list and type(request) is Request and request.client.touches:
            if request.way != "script":  # scripts report their own key access
                together[request.database] += run[: len(request.results)]
            continue
        for database, done in request.used():
            if type(done) is list:
                together[database] += done
            else:
                note_run(uses, database, done)
    for database, run in together.items():
        note_run(uses, database, run)


def called(client: Client, argv: Argv, reply: Reply, busy_s: float = 0.0) -> None:
    """Record a command that does not touch the store and took ``busy_s`` of CPU time."""
    client.service.statistics.note_busy(_name_of(argv), busy_s)
    _count(client, argv, reply)
    client.show([argv])


def refused(client: Client, items: Iterable[Item | Argv], error: KVError) -> None:
    """Record rejected commands. As in Redis, a bad argument counts as a failed call, not a rejection."""
    word = as_told(client, error).resp_code
    for item in items:
        if isinstance(error, BadRequestError) and has_wrong_arguments(item):
            client.service.statistics.note_error(_name_of(item), word)
            client.show([item])
        else:
            client.service.statistics.note_error(_name_of(item), word, was_rejected=True)


def _count(client: Client, argv: Argv, reply: Reply) -> None:
    statistics, name = client.service.statistics, _name_of(argv)
    if isinstance(reply, KVError):
        statistics.note_error(name, as_told(client, reply).resp_code)
    elif isinstance(reply, EncodedReply) and (error := _ERROR.match(reply.data)):
        statistics.note_error(name, (error[1] or b"ERR").decode())
    else:
        statistics.note_done(name)


def _name_of(item: Item | Argv) -> str:
    """Return the name under which a command is counted, ignoring any SESSION wrapper."""
    if isinstance(item, KVError):
        return registry.name_of(b"")
    return registry.full_name_of(registry.acting(item))
