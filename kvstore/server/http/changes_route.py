"""``GET /changes``: a stream of key changes as server-sent events."""

from __future__ import annotations

from http import HTTPStatus
from typing import Final
from urllib.parse import parse_qs

from kvstore.commands.change_messages import Form, encode_error
from kvstore.errors import BadRequestError, ChangesGoneError, KVError
from kvstore.feeds.change_feed import Watcher
from kvstore.feeds.output_buffers import Outbox
from kvstore.handlers.follow_commands import begin_to_follow, parse_since, tell_changes
from kvstore.protocol.arguments import parse_database
from kvstore.server.executor import Executor
from kvstore.server.http.request import HttpRequest, RefusedError
from kvstore.service.client import Client

STREAM_HEADERS: Final = (
    b"HTTP/1.0 200 OK\r\nContent-Type: text/event-stream\r\nCache-Control: no-store\r\n"
    b"X-Content-Type-Options: nosniff\r\nX-Accel-Buffering: no\r\n\r\n"
)


def answer(request: HttpRequest, query: str) -> None:
    last_id = request.headers.get("Last-Event-ID", "")
    try:
        client = request.require(b"FOLLOW", b"*")
        patterns, since = _asked(client, query, last_id)
        if request.command == "HEAD":
            request.wfile.write(STREAM_HEADERS)
            return
        with request.serving(client):
            _follow(request, client, patterns, since)
    except RefusedError as error:
        if error.status != HTTPStatus.SERVICE_UNAVAILABLE or not last_id:
            raise
        # A reconnecting browser gives up permanently after any status but 200.
        request.wfile.write(b"%b: %b\n\n" % (STREAM_HEADERS, str(error).encode()))


def _asked(client: Client, query: str, last_id: str) -> tuple[list[bytes], int | None]:
    """Return the key patterns and the starting revision (None: now). Raises HttpError."""
    try:
        fields = parse_qs(
            query, keep_blank_values=True, errors="surrogateescape", max_num_fields=1000
        )
        patterns = [key.encode("utf-8", "surrogateescape") for key in fields.pop("keys", ())]
        if not patterns or b"" in patterns:
            raise ValueError("say which keys, such as /changes?keys=config:*")
        for name, values in fields.items():
            if name not in ("since", "database") or len(values) > 1:
                raise ValueError(f"{name}= is unknown, or is given twice")
        number = parse_database(fields.get("database", ["0"])[0].encode())
        client.database = client.service.store.databases.check(number)
        since = last_id or fields.get("since", [None])[0]
        return patterns, None if since is None else parse_since(since.encode())
    except (ValueError, BadRequestError) as error:
        raise RefusedError(HTTPStatus.BAD_REQUEST, str(error)) from None


def _follow(request: HttpRequest, client: Client, patterns: list[bytes], since: int | None) -> None:
    """Stream changes until the client disconnects. Raises HttpError."""
    service = request.service
    client.outbox = Outbox(request.connection, service.replies)
    begun: list[tuple[Watcher, int]] = []
    error = Executor(client).state.hold(
        lambda: begun.append(begin_to_follow(client, patterns, since, Form.EVENTS))
    )
    if error is not None:
        raise RefusedError(_status_of(error), str(error))
    try:
        client.outbox.send(STREAM_HEADERS)
        tell_changes(client, *begun[0])
        service.access.check_listener(client)
        while _is_there(request):
            pass
    except KVError as late:  # the client read so slowly that changes were dropped from the history
        client.outbox.send(encode_error(Form.EVENTS, late))
    finally:
        client.stop_listening()
        client.outbox.close()


def _is_there(request: HttpRequest) -> bool:
    """Whether the client is still connected. Blocks for up to the socket's timeout."""
    try:
        return bool(request.connection.recv(1024))
    except TimeoutError:
        return True


def _status_of(error: KVError) -> HTTPStatus:
    if isinstance(error, ChangesGoneError):
        return HTTPStatus.GONE
    is_wrong = isinstance(error, BadRequestError)
    return HTTPStatus.BAD_REQUEST if is_wrong else HTTPStatus.SERVICE_UNAVAILABLE
