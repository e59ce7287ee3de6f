"""Connection commands, such as PING, HELLO, SELECT and CLIENT.

The handlers follow the conventions of ``kvstore/node/server_commands/server_commands.py``.
"""

import itertools
import math
from typing import Final

from kvstore.errors import BadRequestError, TooLargeError
from kvstore.node.client_state.client import Client
from kvstore.node.client_state.client_states import IN_EXEC
from kvstore.node.server_commands.advertised_master import advertised_status
from kvstore.node.server_commands.discovery_commands import is_serving_primary
from kvstore.node.server_commands.registration import handles
from kvstore.node.server_commands.subcommands import check_max_args
from kvstore.protocol.arguments import (
    parse_database,
    parse_timeout_ms,
    printable,
    syntax_error,
)
from kvstore.protocol.replies import (
    OK,
    Argv,
    Reply,
    SimpleString,
    Verbatim,
)
from kvstore.version import REDIS_VERSION


class NoProtoError(BadRequestError):
    """HELLO asked for a version of RESP that is neither 2 nor 3."""

    resp_code = "NOPROTO"


@handles("PING")
def ping(client: Client, argv: Argv) -> Reply:
    if client.protocol == 2 and client.is_subscribed:
        return [b"pong", *argv[1:]] if len(argv) > 1 else [b"pong", b""]
    return argv[1] if len(argv) > 1 else SimpleString("PONG")


@handles("ECHO")
def echo(client: Client, argv: Argv) -> Reply:
    return argv[1]


@handles("SELECT")
def select(client: Client, argv: Argv) -> Reply:
    number, service = parse_database(argv[1]), client.service
    if service.settings.witness:
        # A witness has no data, and so no databases. Accept SELECT anyway, because clients send it
        # on connect, before they ask where the master is.
        return OK
    if service.store.databases.count <= number < service.settings.databases:
        client.require_thread()
        # This node's --databases includes the requested database, but the cluster's database count
        # is still lower. Raise the count now, instead of waiting for a background task to do it.
        service.proposer.add_databases(service.settings.databases)
    client.database = service.store.databases.check(number)
    return OK


@handles("QUIT")
def quit_(client: Client, argv: Argv) -> Reply:
    client.service.feeds.subscribers.leave(client)
    client.close_after_reply()
    return OK


@handles("READONLY")
def readonly(client: Client, argv: Argv) -> Reply:
    client.is_readonly = True
    return OK


@handles("READWRITE")
def readwrite(client: Client, argv: Argv) -> Reply:
    client.is_readonly = False
    return OK


@handles("ASKING")
def asking(client: Client, argv: Argv) -> Reply:
    return OK


@handles("RESET")
def reset(client: Client, argv: Argv) -> Reply:
    client.service.feeds.subscribers.leave(client)
    client.reset()
    return SimpleString("RESET")


@handles("HELLO")
def hello(client: Client, argv: Argv) -> Reply:
    protocol, name, login = client.protocol, client.name, None
    if len(argv) > 1:
        if not argv[1].isdigit():
            raise BadRequestError("Protocol version is not an integer or out of range")
        if argv[1] not in (b"2", b"3"):
            raise NoProtoError("unsupported protocol version")
        protocol = int(argv[1])
    options = iter(argv[2:])
    for option in options:
        match option.upper():
            case b"SETNAME" if (value := next(options, None)) is not None:
                name = _checked_name(value)
            case b"AUTH" if len(args := list(itertools.islice(options, 2))) == 2:
                login = args
            case _:
                raise BadRequestError(f"Syntax error in HELLO option '{printable(option)}'")
    if login is not None:
        client.service.log_in(client, *login)
    if client.user is None and not client.service.access.allows_anonymous_sentinel:
        raise client.service.access.unauthenticated_error(
            "HELLO must be called with the client already authenticated, otherwise the HELLO <proto> "
            "AUTH <user> <pass> option can be used to authenticate the client and select the RESP "
            "protocol version at the same time"
        )
    # Hold back CLIENT TRACKING invalidations until HELLO's reply is sent. Otherwise one could
    # arrive after the reply, but still be encoded in the old RESP version.
    if client.cache is not None:
        client.service.feeds.tracking.begin_reply(client.cache)
    client.protocol, client.name = protocol, name
    return {
        b"server": b"redis",
        b"version": REDIS_VERSION.encode(),
        b"proto": protocol,
        b"id": client.id,
        b"mode": b"standalone",
        b"role": _hello_role(client),
        b"modules": [],
    }


def _hello_role(client: Client) -> bytes:
    if client.service.settings.witness:
        # A witness has no data, so it presents itself as a Sentinel, here as in the reply to ROLE.
        return b"sentinel"
    is_master = client.is_proxied or is_serving_primary(advertised_status(client.service))
    return b"master" if is_master else b"replica"


# ---- CLIENT --------------------------------------------------------------------------------------


# The length limit of a client's name. It is needed because the slow log and other records keep
# copies of the name.
NAME_BYTES_MAX: Final = 1024


def _checked_name(name: bytes, what: str = "Client names") -> bytes:
    if len(name) > NAME_BYTES_MAX:
        raise TooLargeError(f"{what} may have {NAME_BYTES_MAX} bytes at most")
    if any(not 0x21 <= byte <= 0x7E for byte in name):
        raise BadRequestError(f"{what} cannot contain spaces, newlines or special characters.")
    return name


@handles("CLIENT SETNAME")
def _set_name(client: Client, argv: Argv) -> Reply:
    client.name = _checked_name(argv[2])
    return OK


@handles("CLIENT NO-EVICT")
def _accept_on_off(client: Client, argv: Argv) -> Reply:
    if argv[2].upper() not in {b"ON", b"OFF"}:
        raise syntax_error()
    return OK


@handles("CLIENT NO-TOUCH")
def _client_no_touch(client: Client, argv: Argv) -> Reply:
    reply = _accept_on_off(client, argv)
    client.touches_keys = argv[2].upper() == b"OFF"
    return reply


@handles("CLIENT INFO")
def _client_info(client: Client, argv: Argv) -> Reply:
    return Verbatim(client.describe(argv) + "\n")


@handles("CLIENT PAUSE")
def _pause(client: Client, argv: Argv) -> Reply:
    check_max_args(argv, 4)
    kind = argv[3].upper() if len(argv) == 4 else b"ALL"
    if kind not in (b"WRITE", b"ALL"):
        raise BadRequestError("CLIENT PAUSE mode must be WRITE or ALL")
    user = client.user.name if client.user else "default"
    origin = f"CLIENT PAUSE of the user {user} at {client.socket.origin}"
    if client.name:
        origin += f" ({printable(client.name)})"
    duration_ms = parse_timeout_ms(argv[2])
    client.service.pause_clients(duration_ms, only_writes=kind == b"WRITE", origin=origin)
    return OK


@handles("CLIENT UNPAUSE")
def _unpause(client: Client, argv: Argv) -> Reply:
    client.service.pause_clients(None)
    return OK


# How many replies each mode of CLIENT REPLY skips, including the reply to that command itself.
_REPLIES_TO_SKIP: Final = {b"ON": 0, b"SKIP": 2, b"OFF": math.inf}


@handles("CLIENT REPLY")
def _client_reply(client: Client, argv: Argv) -> Reply:
    mode = argv[2].upper()
    if mode not in _REPLIES_TO_SKIP:
        raise syntax_error()
    # Refuse OFF and SKIP inside a transaction, because they would suppress the reply to EXEC.
    if client.command_state is IN_EXEC and mode != b"ON":
        raise BadRequestError(
            f"CLIENT REPLY {mode.decode()} is not allowed inside a transaction: send it before MULTI"
        )
    # Use ``max``, so that CLIENT REPLY SKIP after CLIENT REPLY OFF leaves all replies off.
    client.replies_to_skip = (
        0 if mode == b"ON" else max(client.replies_to_skip, _REPLIES_TO_SKIP[mode])
    )
    return OK


@handles("CLIENT GETNAME")
def _client_getname(client: Client, argv: Argv) -> Reply:
    return client.name or None


@handles("CLIENT ID")
def _client_id(client: Client, argv: Argv) -> Reply:
    return client.id


@handles("CLIENT SETINFO")
def _client_setinfo(client: Client, argv: Argv) -> Reply:
    _, _, option, value = argv
    match option.upper():
        case b"LIB-NAME":
            client.library_name = _checked_name(value, option.decode()).decode()
        case b"LIB-VER":
            client.library_version = _checked_name(value, option.decode()).decode()
        case _:
            raise BadRequestError(f"Unrecognized option '{printable(option)}'")
    return OK
