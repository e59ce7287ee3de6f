"""The one place that notes what has become of requests. Any thread.

Rule 1: each request ends here once, whatever road it came. So it is in every count, in MONITOR, and in what the cache
knows of the use of keys, or in none.
Rule 2: requests that ended together are noted together, and plain ones in columns cost as much as one.
Rule 3: reads are answered first. So these notes are made while the clients think, and nobody waits for them.

What people can see of requests as soon as they are there, however long they take. Each comes here once.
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
    """This client has sent these."""
    client.unread.read()
    last = client.last
    if type(requests) in PLAIN:
        last.command = requests.name  # type: ignore[attr-defined]
    elif type(item := requests[-1]) is list:
        last.command = registry.full_name_of(item)
    last.at_s = time.monotonic()
    last.leader_changes = client.service.node.driver.leader_changes


# The types of most replies. None of them is an error.
_FINE: Final[frozenset[type]] = frozenset((bytes, int, list, SimpleString, type(None)))
# The first word says what these do, as they are mostly spelled.
_SAID_BY_A_WORD: Final = frozenset(
    word for word, row in registry.REQUESTS.items() if not row.subcommands and row.name != "SESSION"
)
_ERROR: Final = re.compile(rb"-(?:([A-Za-z0-9_-]{1,30}) )?")  # of a script


def ended(
    service: Service, requests: Sequence[Request], began_s: float, last_index: int = 0
) -> None:
    """These were carried out together since then. ``last_index`` is that of the log, if they are in it."""
    if not requests:
        return
    is_job = requests[0].way == "script"  # whose time is taken elsewhere: ``ScriptCalls.note_time``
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
    """Note those that are plain, all at once. Returns how many reads and writes they are, and the others."""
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
                continue  # the versions of their keys tell when they were used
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
    """The same for any requests."""
    reads_count = writes_count = 0
    words: list[bytes] = []  # with which requests without an error begin
    for request in requests:
        _count_results(request, words)
        if request.way == "write":
            writes_count += len(request.results) - request.reads_count - request.calls_count
            reads_count += request.reads_count
        elif request.way == "read":
            reads_count += len(request.results)
    counts = Counter(words) if len(words) > 1 else dict.fromkeys(words, 1)  # half as long for one
    for word, count in counts.items():
        service.statistics.note_done(registry.name_of(word), count)
    _note_uses(service.machine.uses, requests)
    return reads_count, writes_count


def _show(requests: Iterable[Request]) -> None:
    """Let the clients that monitor this node see what was done."""
    for request in requests:
        if request.is_plain:
            request.client.show([*request.run])
        elif request.results and not request.was_shown:
            done = zip(request.run, request.results, strict=False)
            shown = [argv for argv, result in done if result is not NOT_DONE]
            request.client.show([*request.frame[:1], *shown, *request.frame[1:]])


def _members(requests: Iterable[Request]) -> Iterator[Request]:
    """The same, where those that were done together stand one by one."""
    for request in requests:
        for member in request.members or (request,):
            if member.error is not None:  # it alone is to blame
                refused(member.client, member.refused(), member.error)
            yield member


def _count_results(request: Request, words: list[bytes]) -> None:
    """Add the first words of those without an error, and count the others."""
    run, results = request.run, request.results
    for argv, result in zip(run, results, strict=False):  # those without a result end later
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
    """Note which keys were used, for all requests at once."""
    together: defaultdict[int, list[Argv]] = defaultdict(list)
    for request in requests:
        run = request.run
        if type(run) is list and type(request) is Request and request.client.touches:
            if request.way != "script":  # those tell theirs themselves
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
    """A request that is not for the store was carried out, and has kept this node busy for that long."""
    client.service.statistics.note_busy(_name_of(argv), busy_s)
    _count(client, argv, reply)
    client.show([argv])


def refused(client: Client, items: Iterable[Item | Argv], error: KVError) -> None:
    """None of these was carried out. For Redis, a command has begun when it finds a wrong argument."""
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
    """The command that does something, for the counts."""
    if isinstance(item, KVError):
        return registry.name_of(b"")
    return registry.full_name_of(registry.acting(item))
