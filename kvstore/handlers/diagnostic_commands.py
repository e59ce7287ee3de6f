"""SLOWLOG, LATENCY, MONITOR and PFSELFTEST.

The handlers follow the conventions of ``kvstore/handlers/server_commands.py``.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Mapping, Sequence
from itertools import chain
from operator import attrgetter
from typing import Final, NamedTuple

from kvstore.data.basic_types.hyperloglog import self_test
from kvstore.errors import BadRequestError
from kvstore.handlers.subcommands import Subcommand, Subcommands, check_words
from kvstore.protocol.arguments import parse_int
from kvstore.protocol.replies import OK, Argv, Reply, Verbatim
from kvstore.service.client import Client
from kvstore.service.cluster_query import Question
from kvstore.service.service import Service
from kvstore.service.stats import Timer
from kvstore.state.entry_payload import decode_words, encode_words
from kvstore.state.slow_log import SlowCommand


def monitor(client: Client, argv: Argv) -> Reply:
    """MONITOR. The reply is a push, like everything that follows."""
    client.service.feeds.monitors.add(client)
    return None


# ---- SLOWLOG -------------------------------------------------------------------------------------

SLOW_SHOWN: Final = 10


class _SlowCommands(NamedTuple):
    """One node's answer to a slow log query."""

    leads: bool
    own_count: int  # entries that only this node has
    log_count: int  # entries for replicated commands, which every node may have
    newest: Sequence[SlowCommand]

    @classmethod
    def decode(cls, words: Argv) -> _SlowCommands:
        """Decode the answer of ``_local_slow_log``."""
        _, [(leads, own_count, log_count), *entries] = decode_words(*words)
        newest = [*map(SlowCommand.decode, entries)]
        return cls(leads == b"1", int(own_count), int(log_count), newest)


def _slow_here(service: Service, words: Argv) -> Sequence[bytes]:
    """Return this node's newest local and replicated entries, up to the given count (-1: all)."""
    count = int(words[0])
    entries = service.machine.slow_log.entries.copy()
    own = [entry for entry in entries if not entry.index]
    of_log = [entry for entry in entries if entry.index]
    newest = chain(
        *(each[max(0, len(each) - count) if count >= 0 else 0 :] for each in (own, of_log))
    )
    numbers = [b"%d" % each for each in (service.node.is_leader, len(own), len(of_log))]
    return [encode_words(0, [numbers, *(entry.encode() for entry in newest)])]


def _forget_slow_here(service: Service, words: Argv) -> Sequence[bytes]:
    service.machine.slow_log.entries.clear()
    return []


_SLOW: Final = Question("SLOW", _slow_here, reads=True)
_FORGET_SLOW: Final = Question("FORGET SLOW", _forget_slow_here)


def _ask_slow(client: Client, count: int) -> tuple[Sequence[_SlowCommands], _SlowCommands]:
    """Return all nodes' slow logs, and the one to use for replicated commands: the primary's if it
    answers.
    """
    found = client.service.all_nodes.ask(_SLOW, b"%d" % count).found
    answers = [_SlowCommands.decode(words) for words in found]
    return answers, next((each for each in answers if each.leads), answers[0])


def _slow_commands(client: Client, argv: Argv) -> Reply:
    check_words(argv, 3)
    count = SLOW_SHOWN
    if len(argv) > 2:
        try:
            count = parse_int(argv[2])
        except BadRequestError:
            count = -2
        if count < -1:
            raise BadRequestError("count should be greater than or equal to -1")
    answers, primary = _ask_slow(client, count)
    entries = [
        entry for each in answers for entry in each.newest if not entry.index or each is primary
    ]
    # Only the node that received a write knows its client.
    clients = {
        (entry.index, *entry.words): (entry.address.encode(), entry.client_name)
        for each in answers
        for entry in each.newest
        if entry.index and entry.address
    }
    entries.sort(key=attrgetter("id"), reverse=True)
    return [
        [
            entry.id,
            entry.unix_s,
            entry.duration_us,
            [*entry.words],
            *clients.get((entry.index, *entry.words), (entry.address.encode(), entry.client_name)),
        ]
        for entry in entries[: None if count < 0 else count]
    ]


def _slow_count(client: Client, argv: Argv) -> Reply:
    answers, primary = _ask_slow(client, 0)
    return sum(each.own_count for each in answers) + primary.log_count


def _forget_slow_commands(client: Client, argv: Argv) -> Reply:
    client.service.all_nodes.ask(_FORGET_SLOW)
    return OK


slowlog: Final = Subcommands(
    "SLOWLOG",
    Subcommand(
        "GET [<count>]",
        -2,
        "Shows the latest commands that kept a node busy for long; -1: all. Each has its number, Unix"
        " time, microseconds, arguments, and the client's address and name.",
        _slow_commands,
    ),
    Subcommand("LEN", 2, "Returns how many there are.", _slow_count),
    Subcommand("RESET", 2, "Deletes them.", _forget_slow_commands),
)


# ---- LATENCY -------------------------------------------------------------------------------------


def _timers(client: Client) -> dict[bytes, Timer]:
    """Return the latency trackers by event name."""
    return {b"read": client.service.statistics.reads, b"write": client.service.statistics.writes}


def _latest(client: Client, argv: Argv) -> Reply:
    return [
        [name, *timer.spikes[-1], timer.longest_spike_ms]
        for name, timer in _timers(client).items()
        if timer.spikes
    ]


def _history(client: Client, argv: Argv) -> Reply:
    timer = _timers(client).get(argv[2].lower())
    return [list(spike) for spike in timer.spikes.copy()] if timer else []


def _forget_spikes(client: Client, argv: Argv) -> Reply:
    names = {word.lower() for word in argv[2:]}
    return sum(
        timer.forget_spikes()
        for name, timer in _timers(client).items()
        if not names or name in names
    )


def _histogram(client: Client, argv: Argv) -> Reply:
    names = {word.lower() for word in argv[2:]}
    return {
        name: {b"calls": sum(timer.counts), b"histogram_usec": _cumulative(timer)}
        for name, timer in _timers(client).items()
        if any(timer.counts) and (not names or name in names)
    }


def _cumulative(timer: Timer) -> dict[bytes, Reply]:
    """Return the cumulative counts for 1, 2, 4 ... microseconds, omitting empty buckets."""
    sums = itertools.accumulate(timer.counts)
    return {b"%d" % 2**power: total for power, total in enumerate(sums) if timer.counts[power]}


def _advise(client: Client, argv: Argv) -> Reply:
    node_id = client.service.node.identity.node_id
    if client.service.statistics.reads.spike_s == math.inf:
        return Verbatim(
            "Spikes are not recorded. CONFIG SET latency-monitor-threshold 100 records all requests"
            " that take 100 ms or more.\n"
        )
    rows = [
        f"{node_id}, {name.decode()}: {len(timer.spikes)} spikes, the longest took {timer.longest_spike_ms} ms\n"
        for name, timer in _timers(client).items()
    ]
    advice = "LATENCY HISTORY read|write has each one of this node, SLOWLOG GET the slow commands of all.\n"
    return Verbatim("".join([*rows, advice]))


latency: Final = Subcommands(
    "LATENCY",
    Subcommand("DOCTOR", 2, "Returns a human-readable report about this node.", _advise),
    Subcommand(
        "HISTOGRAM [read|write ...]",
        -2,
        "Counts the requests that took up to 1, 2, 4 ... microseconds at this node.",
        _histogram,
    ),
    Subcommand(
        "HISTORY read|write",
        3,
        "Shows the longest latency of each second that had a spike at this node.",
        _history,
    ),
    Subcommand(
        "LATEST",
        2,
        "Shows the latest spike of reads and of writes at this node, and the longest.",
        _latest,
    ),
    Subcommand(
        "RESET [read|write ...]",
        -2,
        "Deletes the history of this node. Returns how many kinds had one.",
        _forget_spikes,
    ),
)

FUNCTIONS: Final[Mapping[str, Callable[[Client, Argv], Reply]]] = {
    "MONITOR": monitor,
    "SLOWLOG": slowlog,
    "LATENCY": latency,
    "PFSELFTEST": lambda client, argv: self_test(),
}
