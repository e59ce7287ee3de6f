"""``POST /command``: runs one command, given as a JSON list of arguments.

``/command?database=3`` runs it in that database, for users who may run SELECT.

Rule 1: until its next request or its close, the caller is an ordinary client. CLIENT LIST and CLIENT
KILL see it. Its connection counts toward --max-clients instead of the HTTP port's own limit, so
health checks can still connect. A node that has reached --max-clients still runs administration
commands such as CONFIG, and does not count their callers
(``kvstore/node/connections/reserved_connections.py``).

Rule 2: a command's result has status 200, even if it is an error: see
``kvstore/protocol/resp_to_json.py``. Any other status means that nothing was executed.

Rule 3: an executed command always gets its response, however long. A long response is converted to
JSON piece by piece while it is sent.

Rule 4: if the client of a blocking pop disconnects before the response has reached its host, the
popped element is put back (``kvstore/node/feeds/blocking/pop_acks.py``). A response with such an
element closes the connection, because the way in which it ends shows whether the element arrived.

Arguments can hold any bytes. In JSON, a byte that is not valid UTF-8 is written as a lone surrogate
(PEP 383).
"""

from collections.abc import Sequence
from contextlib import nullcontext
from http import HTTPStatus
from typing import Final
from urllib.parse import parse_qsl

from kvstore.errors import BadRequestError, KVError
from kvstore.node.client_state.client import Client
from kvstore.node.connections.reserved_connections import is_administration
from kvstore.node.execution.engine import requeue_unsent
from kvstore.node.execution.executor import Executor
from kvstore.node.execution.request_stats import record_arrival
from kvstore.node.feeds.output_buffers import DuplexSocket, Sendable, rechunk
from kvstore.node.http.base_handler import READ_S, BaseHttpHandler, HttpError
from kvstore.protocol.arguments import parse_database
from kvstore.protocol.replies import ChunkedBytes, Encoded, Reply, join_encoded, reply_size_bytes
from kvstore.protocol.resp import ReplyParser
from kvstore.protocol.resp_to_json import RespToJsonConverter
from kvstore.protocol.timeouts import STALL_S
from kvstore.store.commands import registry
from kvstore.store.commands.dispatch import parse_commands
from raft.util.json_input import parse_json

BODY_DIGITS_MAX: Final = 6  # the most digits of Content-Length, so a body is under 1 MB
WHOLE_REPLY_BYTES_MAX: Final = 1024 * 1024  # a longer reply is converted piece by piece
_BODY_ADVICE: Final = 'Send a JSON list of strings, such as ["EXPIRE", "city", "60"]'


def handle(request: BaseHttpHandler, query: str) -> None:
    """Execute the posted command. Raises HttpError, or OSError if the client is gone."""
    body = _read_body(request)
    client = request.authenticate()
    # Check the login first, so that an unauthenticated client's body is never parsed.
    if client.user is None:
        text = str(request.service.access.unauthenticated_error())
        raise HttpError(HTTPStatus.UNAUTHORIZED, text)
    # A stopping node accepts no connections, but a request may come on one that is open.
    if client.service.is_stopping:
        raise HttpError(HTTPStatus.SERVICE_UNAVAILABLE, "the node is stopping: use another node")
    argv = _parse_argv(body)
    # With a misspelled parameter, the command would run in database 0.
    if any(name != "database" for name, _ in parse_qsl(query)):
        text = "the only parameter of /command is database, as in /command?database=3"
        raise HttpError(HTTPStatus.BAD_REQUEST, text)
    prepare_client(client, query)
    is_full = len(client.service.clients) >= client.service.settings.max_clients
    is_reserved = is_full and is_administration(client, argv)
    with nullcontext() if is_reserved else request.registered_client(client):
        record_arrival(client, [argv])
        _execute(request, client, argv)
        if not request.close_connection:
            request.await_next_request()


def prepare_client(client: Client, query: str) -> None:
    """Prepare a client for the status page's commands, and select the query's ``database=``.

    Raises HttpError.
    """
    client.is_readonly = True  # as after READONLY, so that a secondary can show keys too
    client.wire_protocol = "resp"  # RESP returns values byte for byte, as they are stored
    fields = dict(parse_qsl(query, keep_blank_values=True))
    select_database(client, fields.get("database", "0").encode())


def select_database(client: Client, number: bytes) -> None:
    """Switch a new client to database ``number``, as SELECT would.

    Raises HttpError if the ACL forbids that, or if the number is invalid.
    """
    if number == b"0":
        return
    if refusal := client.service.access.refusal(client, [b"SELECT", number]):
        raise HttpError(HTTPStatus.FORBIDDEN, str(refusal))
    try:
        client.database = client.service.store.databases.check(parse_database(number))
    except BadRequestError as error:
        raise HttpError(HTTPStatus.BAD_REQUEST, str(error)) from None


def execute_pipeline(client: Client, commands: Sequence[list[bytes]]) -> list[Reply]:
    """Execute ``commands``, and return their replies. Raises HttpError if any is an error."""
    parser = ReplyParser()
    parser.feed(join_encoded(Executor(client).execute(parse_commands([*commands]))))
    replies = parser.take()
    for reply in replies:
        if isinstance(reply, KVError):
            is_wrong = isinstance(reply, BadRequestError)
            status = HTTPStatus.BAD_REQUEST if is_wrong else HTTPStatus.SERVICE_UNAVAILABLE
            raise HttpError(status, str(reply))
    return replies


def _read_body(request: BaseHttpHandler) -> bytes:
    if request.is_cross_site():
        raise HttpError(HTTPStatus.FORBIDDEN, "a page of another site may not ask this")
    content_type = request.head.headers.get("content-type", "").partition(";")[0]
    if content_type.strip().lower() != "application/json":
        text = "a command needs the header Content-Type: application/json"
        raise HttpError(HTTPStatus.UNSUPPORTED_MEDIA_TYPE, text)
    size = request.head.headers.get("content-length", "")
    if not (size.isascii() and size.isdigit()):
        raise HttpError(HTTPStatus.LENGTH_REQUIRED, "Content-Length header is required")
    if len(size) > BODY_DIGITS_MAX:
        text = "a command over HTTP must be under 1 MB. Send a longer one with a Redis client"
        raise HttpError(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, text)
    if request.head.headers.get("expect", "").lower() == "100-continue":
        # Without this interim response, curl waits for a second before it sends the body.
        request.wfile.write(b"HTTP/1.1 100 Continue\r\n\r\n")
    return request.rfile.read(int(size))


def _parse_argv(body: bytes) -> list[bytes]:
    try:
        args = parse_json(body)
        if not args or not isinstance(args, list) or not all(isinstance(w, str) for w in args):
            raise HttpError(HTTPStatus.BAD_REQUEST, f"the body is not a command. {_BODY_ADVICE}")
        argv = [arg.encode("utf-8", "surrogateescape") for arg in args]
    except ValueError as error:
        text = f"the body can't be read: {error}. {_BODY_ADVICE}"
        raise HttpError(HTTPStatus.BAD_REQUEST, text) from None
    spec = registry.SPECS_BY_NAME.get(argv[0].upper())
    if spec is not None and not spec.is_for_store and spec.name != "CONFIG":
        text = f"{spec.name} is not available over HTTP. Send it with a Redis client"
        raise HttpError(HTTPStatus.BAD_REQUEST, text)
    return argv


def _execute(request: BaseHttpHandler, client: Client, argv: list[bytes]) -> None:
    request.connection.settimeout(None)  # a blocking command may take long
    was_reset = False
    try:
        for reply in Executor(client).execute(parse_commands([argv])):
            if reply:
                _send_reply(request, client, reply)
        while request.close_connection and not request.linger(READ_S):
            if not client.unacked_pops.has_reply_in_transit:
                break
    except OSError as error:
        was_reset = isinstance(error, ConnectionResetError)
        raise
    finally:
        requeue_unsent(client)
        client.unacked_pops.on_disconnect(was_reset=was_reset)


class _RespToJsonSocket:
    """A socket wrapper that converts a RESP reply to JSON."""

    def __init__(self, sock: Sendable) -> None:
        self._sock = sock
        self._reply = RespToJsonConverter()

    def sendall(self, data: bytes | memoryview, /) -> None:
        self._sock.sendall(self._reply.feed(data))


def _send_reply(request: BaseHttpHandler, client: Client, reply: Encoded) -> None:
    pieces = reply if isinstance(reply, ChunkedBytes) else (reply,)
    converted = map(RespToJsonConverter().feed, rechunk(pieces))
    # The JSON of a long reply is not kept. It is only measured here, and made again as it is sent.
    body = b"".join(converted) if reply_size_bytes(reply) <= WHOLE_REPLY_BYTES_MAX else None
    size_bytes = sum(map(len, converted)) if body is None else len(body)
    client.unacked_pops.confirm(client.delivery)
    if client.delivery is None:
        request.offer_keep_alive()
    head = request.format_head(HTTPStatus.OK, size_bytes, "application/json")
    replies, disconnect = request.service.replies, client.socket.disconnect_for_unread_replies
    stall_s = client.unacked_pops.stall_limit_s(client.delivery, STALL_S)
    sock = DuplexSocket(request.connection, replies, stall_s, lambda: False)
    replies.send(sock, head + (body or b""), disconnect)
    if body is None:
        replies.send(_RespToJsonSocket(sock), reply, disconnect)
