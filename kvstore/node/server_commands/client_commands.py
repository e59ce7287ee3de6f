"""CLIENT LIST, KILL and UNBLOCK, which act on the clients of all nodes.

The node that gets the command validates the arguments, and then passes the request on to the other
nodes (``kvstore/node/peers/cluster_query.py``). The handlers follow the conventions of
``kvstore/node/server_commands/server_commands.py``.

In Redis, nothing of a client happens after KILL has answered. Here a request of the client may be on
its way through the log, and can't be called back. So KILL closes the client at once, but answers
only when that request has ended. UNBLOCK waits for the end of the blocking command likewise.
"""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import chain, repeat
from typing import Final

from kvstore.errors import BadRequestError, OutcomeUnknownError
from kvstore.node.client_state.client import Client, local_clients
from kvstore.node.peers.cluster_query import ClusterQuery, unanswered_error
from kvstore.node.server_commands.registration import handles
from kvstore.node.server_commands.subcommands import check_max_args
from kvstore.node.service.service import Service
from kvstore.protocol.arguments import decode_arg, parse_int, printable, syntax_error
from kvstore.protocol.replies import NULL_ARRAY, OK, Argv, Reply, Verbatim
from kvstore.store.commands.blocking_conditions import UNBLOCKED, UnblockedError
from kvstore.store.state.store import Result
from raft.core.membership import MemberId
from raft.util.clock import RealDeadline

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

# CLIENT KILL gives up waiting if none of the killed clients has finished for this long.
KILL_WAIT_S: Final = 5.0


@handles("CLIENT KILL")
def client_kill(client: Client, argv: Argv) -> Reply:
    """CLIENT KILL by ``ip:port``, or by filters. The form with filters returns the number killed."""
    service = client.service
    if len(argv) == 3:
        # Clients of different nodes can have the same ip:port. Kill every match: a client that was
        # hit by mistake just reconnects.
        args: Argv = (b"ADDR", argv[2])
        own = [*_kill_clients(service, _clients_matching_filters(service, args), caller=client)]
        answers = service.cluster_queries.query_all(_KILL_QUERY, *args, own=own)
        if _await_victims(client, answers.found):
            return OK
        raise (
            unanswered_error(answers.missing)
            if answers.missing
            else BadRequestError("No such client")
        )
    args, spares_itself = _parse_filters(service, argv[2:])
    victims = _clients_matching_filters(service, args)
    unspared = [c for c in victims if c is not client or not spares_itself]
    own = [*_kill_clients(service, unspared, caller=client)]
    ids = {int(value) for arg, value in _pairs(args) if arg == b"ID"}
    queries = service.cluster_queries
    if not ids:
        answers = queries.query_all(_KILL_QUERY, *args, own=own)
        count = _await_victims(client, answers.found)
        # An address names one client, so a silent node does not matter once that one is found.
        if answers.missing and not (count and b"ADDR" in args[::2]):
            raise OutcomeUnknownError(
                f"{', '.join(sorted(answers.missing))} did not answer, and may still have such "
                f"clients. The other nodes have closed {count}. Repeat CLIENT KILL until it succeeds"
            )
        return count
    if victims or any(_is_local_id(service, each) for each in ids):
        return _await_victims(client, [own])
    return _await_victims(client, [queries.query_until_found(_KILL_QUERY, *args)])


def _is_local_id(service: Service, client_id: int) -> bool:
    """Whether this client id belongs to this node, so that no other node need be asked."""
    return client_id in service.clients or service.client_ids.is_own(client_id)


def _local_kill(service: Service, args: Argv) -> Iterator[bytes]:
    return _kill_clients(service, _clients_matching_filters(service, args))


_KILLED: Final = "CLIENT KILL has named it"
_KILL_QUERY: Final = ClusterQuery("KILL", _local_kill)


def _kill_clients(
    service: Service, victims: Sequence[Client], caller: Client | None = None
) -> Iterator[bytes]:
    """Close the clients. Yield their number, this node's member id, and the ids to wait for.

    Closing thousands of clients takes seconds. Yielding after each lets the cluster query send
    keepalives, without which the asking node would give up and miss them.
    """
    yield from (b"%d" % len(victims), service.node.identity.member_id.encode())
    for each in victims:
        if each is caller:
            each.socket.record_close(_KILLED)
            each.close_after_reply()
        else:
            each.kill(_KILLED)
            yield b"%d" % each.id
    service.pause.wake()


def _await_victims(client: Client, answers: Sequence[Sequence[bytes]]) -> int:
    """Wait until the killed clients can change nothing any more, and return their number.

    ``answers`` has each node's result of ``_kill_clients``. A node of level 11 gives only the
    number, and is not waited for. Raises OutcomeUnknownError.
    """
    for answer in answers:
        if names := answer[2:]:
            _await_node(client, answer[1].decode(), names)
    return sum(int(answer[0]) for answer in answers)


def _await_node(client: Client, member_id: MemberId, names: Sequence[bytes]) -> None:
    """Poll one node until ``_list_unfinished`` has nothing left of ``names``."""
    service = client.service
    deadline, pauses_s = RealDeadline(KILL_WAIT_S), _poll_pauses_s()
    # Stop if this client is killed too. Its killer waits for it, and may be among its victims.
    while not client.is_killed:
        left: Sequence[bytes] | None
        if member_id == service.node.identity.member_id:
            left = _list_unfinished(service, names)
        else:
            left = service.cluster_queries.query_one(member_id, _UNFINISHED_QUERY, *names)
        if left is None or (left == names and not deadline.left_s):
            raise OutcomeUnknownError(
                "the clients are disconnected, but a request of theirs may still take effect: "
                "repeat CLIENT KILL until it succeeds"
            )
        if not left:
            return
        if left != names:
            names, deadline = left, RealDeadline(KILL_WAIT_S)
        time.sleep(next(pauses_s))


def _list_unfinished(service: Service, names: Argv) -> Sequence[bytes]:
    """Return those of ``names`` that can still change data. Each names a client or a pop.

    A client is finished once its connection is closed, which follows its last request. But an
    element that it has popped and not received is put back later. So when a client has finished,
    the result names the pops that this node has yet to undo.
    """
    ids = [name for name in names if name.isdigit()]
    connected = [name for name in ids if int(name) in service.clients]
    pops = service.pop_acks.list_abandoned()
    return connected + (pops if connected != ids else [name for name in pops if name in names])


_UNFINISHED_QUERY: Final = ClusterQuery("UNFINISHED", _list_unfinished, reads=True)


def _poll_pauses_s() -> Iterator[float]:
    """Yield the pauses between the checks for something that usually takes a millisecond."""
    return chain((0.0002, 0.0005, 0.001, 0.001, 0.002, 0.005, 0.01), repeat(0.02))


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
# How long CLIENT UNBLOCK waits for the blocking command to end. This must be shorter than the
# timeout of a cluster query.
UNBLOCK_WAIT_S: Final = 0.5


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
    (found,) = service.cluster_queries.query_until_found(_UNBLOCK_QUERY, argv[2], how)
    return int(int(found) == _UNBLOCKED)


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
        result: Result = reply, 0
        service.blocked_clients.unblock(blocked, result)
        deadline, pauses_s = RealDeadline(UNBLOCK_WAIT_S), _poll_pauses_s()
        while target.blocked is blocked:
            if not deadline.left_s:
                raise OutcomeUnknownError(
                    "the client's command waits for the primary, and may still get an element"
                )
            time.sleep(next(pauses_s))
        # A pop that was in flight may have ended the command with an element instead.
        return _UNBLOCKED if blocked.result is result else _NOT_BLOCKED
    event = "fail_wait" if how == b"ERROR" else "time_out_wait"
    return _UNBLOCKED if target.transition(event) else _NOT_BLOCKED
