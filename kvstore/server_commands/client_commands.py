"""CLIENT LIST, KILL and UNBLOCK, which act on the clients of all nodes.

The node that gets the command validates the arguments, and then passes the request on to the other
nodes (``kvstore/peers/cluster_query.py``). The handlers follow the conventions of
``kvstore/server_commands/server_commands.py``.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Final

from kvstore.client_state.client import Client, local_clients
from kvstore.commands.blocking_conditions import UNBLOCKED, UnblockedError
from kvstore.errors import BadRequestError
from kvstore.peers.cluster_query import ClusterQuery, unanswered_error
from kvstore.protocol.arguments import decode_arg, parse_int, printable, syntax_error
from kvstore.protocol.replies import NULL_ARRAY, OK, Argv, Reply, Verbatim
from kvstore.server_commands.registration import handles
from kvstore.server_commands.subcommands import check_max_args
from kvstore.service.service import Service

Filter = Callable[[Client], bool]

# Redis' client types. No client is of type "master", because peers use a separate port.
_TYPES: Final[Mapping[bytes, Filter]] = {
    b"normal": lambda client: not (client.is_subscribed or client.replication.replica),
    b"pubsub": lambda client: client.is_subscribed,
    b"master": lambda client: False,
    b"replica": lambda client: client.replication.replica is not None,
    b"slave": lambda client: client.replication.replica is not None,
}


def _client_type_filter(text: bytes) -> Filter:
    if text.lower() not in _TYPES:
        raise BadRequestError(f"Unknown client type '{printable(text)}'")
    return _TYPES[text.lower()]


# ---- LIST ----------------------------------------------------------------------------------------

# CLIENT LIST lets other threads run after formatting this many lines, which takes about 1 ms.
LINES_PER_CHUNK: Final = 100


@handles("CLIENT LIST")
def client_list(client: Client, argv: Argv) -> Reply:
    """CLIENT LIST. The clients of a node that does not answer are omitted."""
    own = [*_format_lines(_select_clients(client.service, argv[2:]), {client: argv})]
    found = client.service.cluster_queries.query_all(_LIST_QUERY, *argv[2:], own=own).found
    return Verbatim(b"".join(chain.from_iterable(found)).decode())


def _list_local_clients(service: Service, args: Argv) -> Iterator[bytes]:
    return _format_lines(_select_clients(service, args), {})


_LIST_QUERY: Final = ClusterQuery("CLIENTS", _list_local_clients, reads=True)


def _select_clients(service: Service, args: Argv) -> Sequence[Client]:
    clients = list(local_clients(service).values())
    match [arg.upper() for arg in args[:1]]:
        case []:
            return clients
        case [b"TYPE"] if len(args) == 2:
            return [*filter(_client_type_filter(args[1]), clients)]
        case [b"ID"] if len(args) > 1:
            ids = {_parse_listed_id(arg) for arg in args[1:]}
            return [each for each in clients if each.id in ids]
    raise syntax_error()


def _parse_listed_id(text: bytes) -> int:
    try:
        return parse_int(text)
    except BadRequestError:
        raise BadRequestError("Invalid client ID") from None


def _format_lines(clients: Sequence[Client], requests: Mapping[Client, Argv]) -> Iterator[bytes]:
    """Yield the output of CLIENT LIST for these clients, a chunk of lines at a time.

    ``requests`` maps a client to the command that it is running, if that is known.
    """
    for start in range(0, len(clients), LINES_PER_CHUNK):
        some = clients[start : start + LINES_PER_CHUNK]
        lines = "".join(f"{each.describe(requests.get(each, ()))}\n" for each in some)
        yield lines.encode(errors="backslashreplace")  # a user name may contain any bytes
        time.sleep(0)


# ---- KILL ----------------------------------------------------------------------------------------


@handles("CLIENT KILL")
def client_kill(client: Client, argv: Argv) -> Reply:
    """CLIENT KILL by ``ip:port``, or by filters. The form with filters returns the number killed."""
    service = client.service
    if len(argv) == 3:
        # Clients of different nodes can have the same ip:port. Kill every match: a client that was
        # hit by mistake just reconnects.
        args: Argv = (b"ADDR", argv[2])
        own = _disconnect_clients(_clients_matching_filters(service, args), caller=client)
        answers = service.cluster_queries.query_all(_KILL_QUERY, *args, own=[b"%d" % own])
        if answers.total:
            return OK
        raise (
            unanswered_error(answers.missing)
            if answers.missing
            else BadRequestError("No such client")
        )
    args, spares_itself = _parse_filters(service, argv[2:])
    victims = _clients_matching_filters(service, args)
    own = _disconnect_clients(
        [c for c in victims if c is not client or not spares_itself], caller=client
    )
    ids = {int(value) for arg, value in _pairs(args) if arg == b"ID"}
    if ids and (own or any(_is_local_id(service, each) for each in ids)):
        return own
    if ids:
        return service.cluster_queries.query_until_found(_KILL_QUERY, *args)
    return service.cluster_queries.query_all(_KILL_QUERY, *args, own=[b"%d" % own]).total


def _is_local_id(service: Service, client_id: int) -> bool:
    """Whether this client id belongs to this node, so that no other node need be asked."""
    return client_id in service.clients or service.client_ids.is_own(client_id)


def _local_kill(service: Service, args: Argv) -> Sequence[bytes]:
    return [b"%d" % _disconnect_clients(_clients_matching_filters(service, args))]


_KILLED: Final = "CLIENT KILL has named it"
_KILL_QUERY: Final = ClusterQuery("KILL", _local_kill)


def _disconnect_clients(victims: Sequence[Client], caller: Client | None = None) -> int:
    """Disconnect the clients, and return their number."""
    for each in victims:
        if each is caller:
            each.socket.record_close(_KILLED)
            each.close_after_reply()
        else:
            each.socket.disconnect(_KILLED)
    return len(victims)


def _parse_filters(service: Service, argv: Argv) -> tuple[Argv, bool]:
    """Validate the filters of CLIENT KILL. Return all but SKIPME, and SKIPME as a bool."""
    if len(argv) % 2:
        raise syntax_error()
    filters: list[bytes] = []
    spares_itself = True
    for arg, value in _pairs(argv):
        if arg == b"SKIPME" and value.lower() in {b"yes", b"no"}:
            spares_itself = value.lower() == b"yes"
            continue
        _parse_kill_filter(arg, value)
        if arg == b"USER" and service.access.find_user(decode_arg(value)) is None:
            raise BadRequestError(f"No such user '{printable(value)}'")
        filters += (arg, value)
    return filters, spares_itself


def _pairs(args: Argv) -> Iterator[tuple[bytes, bytes]]:
    return ((arg.upper(), value) for arg, value in zip(args[::2], args[1::2], strict=True))


def _clients_matching_filters(service: Service, args: Argv) -> Sequence[Client]:
    """The clients of this node that match every filter."""
    filters = [_parse_kill_filter(arg, value) for arg, value in _pairs(args)]
    clients = list(local_clients(service).values())
    return [each for each in clients if all(matches(each) for matches in filters)]


def _parse_kill_filter(arg: bytes, value: bytes) -> Filter:
    if arg not in _FILTERS:
        raise syntax_error()
    return _FILTERS[arg](value)


def _client_id_filter(text: bytes) -> Filter:
    try:
        number = parse_int(text)
    except BadRequestError:
        number = 0
    if number <= 0:
        raise BadRequestError("client-id should be greater than 0")
    return lambda client: client.id == number


def _client_address_filter(text: bytes) -> Filter:
    return lambda client: client.socket.address.encode() == text


def _local_address_filter(text: bytes) -> Filter:
    return lambda client: client.socket.local_address.encode() == text


def _client_user_filter(text: bytes) -> Filter:
    return lambda client: client.user is not None and client.user.name == decode_arg(text)


def _client_max_age_filter(text: bytes) -> Filter:
    try:
        seconds = parse_int(text)
    except BadRequestError:
        raise BadRequestError("maxage is not an integer or out of range") from None
    if seconds <= 0:
        raise BadRequestError("maxage should be greater than 0")
    return lambda client: client.service.clock.now_s() - client.began_s >= seconds


_FILTERS: Final[Mapping[bytes, Callable[[bytes], Filter]]] = {
    b"ID": _client_id_filter,
    b"ADDR": _client_address_filter,
    b"LADDR": _local_address_filter,
    b"TYPE": _client_type_filter,
    b"USER": _client_user_filter,
    b"MAXAGE": _client_max_age_filter,
}

# ---- UNBLOCK -------------------------------------------------------------------------------------


# The results of CLIENT UNBLOCK on one node. _ELSEWHERE means that the client is not connected to
# it.
_ELSEWHERE, _UNBLOCKED, _NOT_BLOCKED = range(3)


@handles("CLIENT UNBLOCK")
def client_unblock(client: Client, argv: Argv) -> Reply:
    """CLIENT UNBLOCK: returns 1 if the client was in WAIT or a blocking command."""
    check_max_args(argv, 4)
    how = argv[3].upper() if len(argv) == 4 else b"TIMEOUT"
    if how not in (b"TIMEOUT", b"ERROR"):
        raise BadRequestError("CLIENT UNBLOCK reason should be TIMEOUT or ERROR")
    number, service = parse_int(argv[2]), client.service
    if _is_local_id(service, number):
        return int(_unblock(service, number, how) == _UNBLOCKED)
    return int(
        service.cluster_queries.query_until_found(_UNBLOCK_QUERY, argv[2], how) == _UNBLOCKED
    )


def _answer_unblock(service: Service, args: Argv) -> Sequence[bytes]:
    number, how = args
    return [b"%d" % _unblock(service, int(number), how)]


_UNBLOCK_QUERY: Final = ClusterQuery("UNBLOCK", _answer_unblock)


def _unblock(service: Service, number: int, how: bytes) -> int:
    target = local_clients(service).get(number)
    if target is None:
        return _ELSEWHERE
    if (blocked := target.blocked) is not None:
        reply = UnblockedError(UNBLOCKED) if how == b"ERROR" else NULL_ARRAY
        service.blocked_clients.unblock(blocked, (reply, 0))
        return _UNBLOCKED
    event = "fail_wait" if how == b"ERROR" else "time_out_wait"
    return _UNBLOCKED if target.transition(event) else _NOT_BLOCKED
