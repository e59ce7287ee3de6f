"""CLIENT LIST, KILL and UNBLOCK, which act on the clients of all nodes.

The receiving node validates the arguments and then queries the others: see
``kvstore/service/cluster_query.py``. The handlers follow the conventions of
``kvstore/handlers/server_commands.py``.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Final

from kvstore.commands.blocking import UNBLOCKED, UnblockedError
from kvstore.errors import BadRequestError
from kvstore.handlers.subcommands import check_words
from kvstore.protocol.arguments import parse_int, printable, syntax_error, whole_text
from kvstore.protocol.replies import NULL_ARRAY, OK, Argv, Reply, Verbatim
from kvstore.service.client import Client
from kvstore.service.cluster_query import Question, unknown_at
from kvstore.service.service import Service

Filter = Callable[[Client], bool]

# Redis' client types. None is a "master", because peers use a separate port.
_TYPES: Final[Mapping[bytes, Filter]] = {
    b"normal": lambda client: not (client.is_subscribed or client.replication.replica),
    b"pubsub": lambda client: client.is_subscribed,
    b"master": lambda client: False,
    b"replica": lambda client: client.replication.replica is not None,
    b"slave": lambda client: client.replication.replica is not None,
}


def _has_type(text: bytes) -> Filter:
    if text.lower() not in _TYPES:
        raise BadRequestError(f"Unknown client type '{printable(text)}'")
    return _TYPES[text.lower()]


# ---- LIST ----------------------------------------------------------------------------------------

ROWS_TOGETHER: Final = 100  # about a millisecond's work, between yields to other threads


def list_(client: Client, argv: Argv) -> Reply:
    """CLIENT LIST. The clients of a node that does not answer are omitted."""
    own = [*_rows(_listed(client.service, argv[2:]), {client: argv})]
    found = client.service.all_nodes.ask(_ROWS, *argv[2:], own=own).found
    return Verbatim(b"".join(chain.from_iterable(found)).decode())


def _rows_here(service: Service, words: Argv) -> Iterator[bytes]:
    return _rows(_listed(service, words), {})


_ROWS: Final = Question("CLIENTS", _rows_here, reads=True)


def _listed(service: Service, words: Argv) -> Sequence[Client]:
    clients = list(service.clients.values())
    match [word.upper() for word in words[:1]]:
        case []:
            return clients
        case [b"TYPE"] if len(words) == 2:
            return [*filter(_has_type(words[1]), clients)]
        case [b"ID"] if len(words) > 1:
            ids = {_parse_listed_id(word) for word in words[1:]}
            return [each for each in clients if each.id in ids]
    raise syntax_error()


def _parse_listed_id(text: bytes) -> int:
    try:
        return parse_int(text)
    except BadRequestError:
        raise BadRequestError("Invalid client ID") from None


def _rows(clients: Sequence[Client], requests: Mapping[Client, Argv]) -> Iterator[bytes]:
    """Yield the clients' lines in chunks. ``requests`` has their current commands, where known."""
    for start in range(0, len(clients), ROWS_TOGETHER):
        some = clients[start : start + ROWS_TOGETHER]
        rows = "".join(f"{each.describe(requests.get(each, ()))}\n" for each in some)
        yield rows.encode(errors="backslashreplace")  # names of users can have any bytes
        time.sleep(0)


# ---- KILL ----------------------------------------------------------------------------------------


def kill(client: Client, argv: Argv) -> Reply:
    """CLIENT KILL by ``ip:port``, or by filters, which replies with the number killed."""
    service = client.service
    if len(argv) == 3:
        # Clients on different nodes can share this address. Kill both: the wrong one just
        # reconnects.
        words: Argv = (b"ADDR", argv[2])
        own = _cut_off(_matching(service, words), asking=client)
        answers = service.all_nodes.ask(_KILL, *words, own=[b"%d" % own])
        if answers.total:
            return OK
        raise unknown_at(answers.missing) if answers.missing else BadRequestError("No such client")
    words, spares_itself = _parse_filters(service, argv[2:])
    doomed = _matching(service, words)
    own = _cut_off([c for c in doomed if c is not client or not spares_itself], asking=client)
    ids = {int(value) for word, value in _pairs(words) if word == b"ID"}
    if ids and (own or any(_is_here_alone(service, each) for each in ids)):
        return own
    if ids:
        return service.all_nodes.find(_KILL, *words)
    return service.all_nodes.ask(_KILL, *words, own=[b"%d" % own]).total


def _is_here_alone(service: Service, client_id: int) -> bool:
    """Whether no other node can have this client."""
    return client_id in service.clients or service.client_ids.is_own(client_id)


def _kill_here(service: Service, words: Argv) -> Sequence[bytes]:
    return [b"%d" % _cut_off(_matching(service, words))]


_KILL: Final = Question("KILL", _kill_here)


def _cut_off(doomed: Sequence[Client], asking: Client | None = None) -> int:
    """Disconnect the clients, and return their number."""
    for each in doomed:
        if each is asking:
            each.is_leaving = True  # after this reply
        else:
            each.link.cut_off()
    return len(doomed)


def _parse_filters(service: Service, argv: Argv) -> tuple[Argv, bool]:
    """Return the filters without SKIPME, and whether the caller is spared."""
    if len(argv) % 2:
        raise syntax_error()
    filters: list[bytes] = []
    spares_itself = True
    for word, value in _pairs(argv):
        if word == b"SKIPME" and value.lower() in {b"yes", b"no"}:
            spares_itself = value.lower() == b"yes"
            continue
        _filter_of(word, value)
        if word == b"USER" and service.access.find(whole_text(value)) is None:
            raise BadRequestError(f"No such user '{printable(value)}'")
        filters += (word, value)
    return filters, spares_itself


def _pairs(words: Argv) -> Iterator[tuple[bytes, bytes]]:
    return ((word.upper(), value) for word, value in zip(words[::2], words[1::2], strict=True))


def _matching(service: Service, words: Argv) -> Sequence[Client]:
    """The clients of this node that match every filter."""
    filters = [_filter_of(word, value) for word, value in _pairs(words)]
    clients = list(service.clients.values())
    return [each for each in clients if all(matches(each) for matches in filters)]


def _filter_of(word: bytes, value: bytes) -> Filter:
    if word not in _FILTERS:
        raise syntax_error()
    return _FILTERS[word](value)


def _has_id(text: bytes) -> Filter:
    try:
        number = parse_int(text)
    except BadRequestError:
        number = 0
    if number <= 0:
        raise BadRequestError("client-id should be greater than 0")
    return lambda client: client.id == number


def _has_address(text: bytes) -> Filter:
    return lambda client: client.link.address.encode() == text


def _has_own_address(text: bytes) -> Filter:
    return lambda client: client.link.own_address.encode() == text


def _is_user(text: bytes) -> Filter:
    return lambda client: client.user is not None and client.user.name == whole_text(text)


def _has_age(text: bytes) -> Filter:
    try:
        seconds = parse_int(text)
    except BadRequestError:
        raise BadRequestError("maxage is not an integer or out of range") from None
    if seconds <= 0:
        raise BadRequestError("maxage should be greater than 0")
    return lambda client: time.monotonic() - client.began_s >= seconds


_FILTERS: Final[Mapping[bytes, Callable[[bytes], Filter]]] = {
    b"ID": _has_id,
    b"ADDR": _has_address,
    b"LADDR": _has_own_address,
    b"TYPE": _has_type,
    b"USER": _is_user,
    b"MAXAGE": _has_age,
}

# ---- UNBLOCK -------------------------------------------------------------------------------------


_ELSEWHERE, _UNBLOCKED, _DOES_NOT_WAIT = range(3)  # a node's answer about a client


def unblock(client: Client, argv: Argv) -> Reply:
    """CLIENT UNBLOCK: returns 1 if the client was in WAIT or a blocking command."""
    check_words(argv, 4)
    how = argv[3].upper() if len(argv) == 4 else b"TIMEOUT"
    if how not in (b"TIMEOUT", b"ERROR"):
        raise BadRequestError("CLIENT UNBLOCK reason should be TIMEOUT or ERROR")
    number, service = parse_int(argv[2]), client.service
    if _is_here_alone(service, number):
        return int(_unblock(service, number, how) == _UNBLOCKED)
    return int(service.all_nodes.find(_UNBLOCK, argv[2], how) == _UNBLOCKED)


def _unblock_here(service: Service, words: Argv) -> Sequence[bytes]:
    number, how = words
    return [b"%d" % _unblock(service, int(number), how)]


_UNBLOCK: Final = Question("UNBLOCK", _unblock_here)


def _unblock(service: Service, number: int, how: bytes) -> int:
    target = service.clients.get(number)
    if target is None:
        return _ELSEWHERE
    if (blocked := target.blocked) is not None:
        reply = UnblockedError(UNBLOCKED) if how == b"ERROR" else NULL_ARRAY
        service.blocked_clients.end(blocked, (reply, 0))
        return _UNBLOCKED
    if target.blocked_by != "WAIT" or target.unblocked_with:
        return _DOES_NOT_WAIT
    target.unblocked_with = how.decode()
    return _UNBLOCKED
