"""``POST /command``: runs one command, given as a JSON list of arguments.

Rule 1: until it has read the response, the caller is a client like those on the client port. CLIENT
can list and kill it, and it does not take a slot from health checks.
Rule 2: a command's result has status 200, even if it is an error: see
``kvstore/protocol/json_reply.py``. Any other status means that nothing was executed.
Rule 3: an executed command always gets its response, which may have any length and is encoded while
it is sent.
Rule 4: the element of a blocking pop is requeued if the client disconnects without reading the
response (``kvstore/feeds/blocking/pop_acks.py``). It has STALL_S to read it and close the
connection.

Arguments can hold any byte: one that is not valid UTF-8 is a lone surrogate (PEP 383).
"""

from __future__ import annotations

from http import HTTPStatus
from typing import Final

from kvstore.commands import registry
from kvstore.feeds.output_buffers import Sendable, TwoWaySocket, parts_of
from kvstore.protocol.json_reply import JsonReply
from kvstore.protocol.replies import Encoded, Pieces
from kvstore.server.accounting import arrived
from kvstore.server.connection import STALL_S
from kvstore.server.executor import Executor
from kvstore.server.http.request import READ_S, HttpRequest, RefusedError
from kvstore.service.client import Client
from raft.util.json_input import parse_json

BODY_DIGITS_MAX: Final = 6  # limits the body to under 1 MB


def answer(request: HttpRequest) -> None:
    """Execute the posted command. Raises HttpError, or OSError if the client is gone."""
    body = _body(request)
    client = request.client()
    if client.user is None:  # first: an unauthenticated client's body is never parsed
        text = str(request.service.access.why_nobody())
        raise RefusedError(HTTPStatus.UNAUTHORIZED, text)
    argv = _argv(body)
    client.is_readonly = True  # so a secondary's page can show keys as well
    client.language = "resp"  # which has values as they are stored
    with request.serving(client):
        arrived(client, [argv])
        _carry_out(request, client, argv)


def _body(request: HttpRequest) -> bytes:
    if request.is_from_another_site():
        raise RefusedError(HTTPStatus.FORBIDDEN, "a page of another site may not ask this")
    if request.headers.get_content_type() != "application/json":
        raise RefusedError(HTTPStatus.UNSUPPORTED_MEDIA_TYPE, "send JSON: a list of strings")
    size = request.headers.get("Content-Length", "")
    if not (size.isascii() and size.isdigit()):
        raise RefusedError(HTTPStatus.LENGTH_REQUIRED, "say how long the request is")
    if len(size) > BODY_DIGITS_MAX:
        raise RefusedError(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, "the request is too long")
    if request.headers.get("Expect", "").lower() == "100-continue":
        request.wfile.write(b"HTTP/1.1 100 Continue\r\n\r\n")  # else curl waits for a second
    return request.rfile.read(int(size))


def _argv(body: bytes) -> list[bytes]:
    try:
        words = parse_json(body)
        if not words or not isinstance(words, list) or not all(isinstance(w, str) for w in words):
            raise ValueError("send a list of strings")
        argv = [word.encode("utf-8", "surrogateescape") for word in words]
    except ValueError as error:
        raise RefusedError(HTTPStatus.BAD_REQUEST, f"no request: {error}") from None
    command = registry.REQUESTS.get(argv[0].upper())
    if command is not None and not command.is_for_store and command.name != "CONFIG":
        raise RefusedError(HTTPStatus.BAD_REQUEST, f"{command.name} is not for this page")
    return argv


def _carry_out(request: HttpRequest, client: Client, argv: list[bytes]) -> None:
    request.connection.settimeout(None)  # a blocking command may take long
    was_reset = False
    try:
        for reply in Executor(client).answer([argv]):
            if reply:
                _send(request, client, reply)
        # Close this side late: until the client's host acknowledges the FIN, the pop would count as
        # unacknowledged.
        if not (client.unread and request.has_ended(READ_S)):
            request.let_read(STALL_S if client.unread else READ_S)
    except OSError as error:
        was_reset = isinstance(error, ConnectionError)
        raise
    finally:
        client.unread.end(was_reset=was_reset)


class _JsonSocket:
    """A socket wrapper that converts a RESP reply to JSON."""

    def __init__(self, sock: Sendable) -> None:
        self._sock = sock
        self._reply = JsonReply()

    def sendall(self, data: bytes | memoryview, /) -> None:
        self._sock.sendall(self._reply.feed(data))


def _send(request: HttpRequest, client: Client, reply: Encoded) -> None:
    replies, measured = request.service.replies, JsonReply()
    pieces = reply if isinstance(reply, Pieces) else (reply,)
    size_bytes = sum(len(measured.feed(part)) for part in parts_of(pieces))
    request.send_head(HTTPStatus.OK, size_bytes, "application/json")
    sock = TwoWaySocket(request.connection, replies, STALL_S, lambda: False)
    replies.send(_JsonSocket(sock), reply, client.link.cut_off)
