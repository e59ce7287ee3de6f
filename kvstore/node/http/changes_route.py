"""``GET /changes``: a stream of key changes as server-sent events."""

from http import HTTPStatus
from typing import Final
from urllib.parse import parse_qs

from kvstore.errors import BadRequestError, ChangesGoneError, KVError
from kvstore.node.client_state.client import Client
from kvstore.node.execution.executor import Executor
from kvstore.node.feeds.change_feed import Watcher
from kvstore.node.feeds.output_buffers import OutputBuffer
from kvstore.node.http.base_handler import BaseHttpHandler, HttpError
from kvstore.node.http.command_route import select_database
from kvstore.node.server_commands.follow_commands import create_watcher, parse_since, start_watching
from kvstore.protocol.arguments import parse_database
from kvstore.store.commands.follow_messages import MessageFormat, encode_error

STREAM_HEADERS: Final = (
    b"HTTP/1.0 200 OK\r\nContent-Type: text/event-stream\r\nCache-Control: no-store\r\n"
    b"X-Content-Type-Options: nosniff\r\nX-Accel-Buffering: no\r\n\r\n"
)


def handle(request: BaseHttpHandler, query: str) -> None:
    last_id = request.head.headers.get("last-event-id", "")
    try:
        client = request.authorize(b"FOLLOW", b"*")
        patterns, since = _parse_query(client, query, last_id)
        if request.command == "HEAD":
            request.wfile.write(STREAM_HEADERS)
            return
        with request.registered_client(client):
            _stream_changes(request, client, patterns, since)
    except HttpError as error:
        if error.status != HTTPStatus.SERVICE_UNAVAILABLE or not last_id:
            raise
        # A browser that reconnects gives up for good after any status other than 200. So answer 200
        # with the error as an event-stream comment, and the browser will try again.
        request.wfile.write(b"%b: %b\n\n" % (STREAM_HEADERS, str(error).encode()))


def _parse_query(client: Client, query: str, last_id: str) -> tuple[list[bytes], int | None]:
    """Return the key patterns, and the revision after which to send changes.

    A revision of None means that only future changes are wanted. Raises HttpError.
    """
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
        select_database(client, b"%d" % number)
        since = last_id or fields.get("since", [None])[0]
        return patterns, None if since is None else parse_since(since.encode())
    except (ValueError, BadRequestError) as error:
        raise HttpError(HTTPStatus.BAD_REQUEST, str(error)) from None


def _stream_changes(
    request: BaseHttpHandler, client: Client, patterns: list[bytes], since: int | None
) -> None:
    """Stream changes until the client disconnects. Raises HttpError."""
    service = request.service
    client.output_buffer = OutputBuffer(request.connection, service.replies)
    begun: list[tuple[Watcher, int]] = []
    error = Executor(client).runner.run_with_retry(
        lambda: begun.append(create_watcher(client, patterns, since, MessageFormat.EVENTS))
    )
    if error is not None:
        raise HttpError(_http_status_of(error), str(error))
    try:
        client.output_buffer.send(STREAM_HEADERS)
        start_watching(client, *begun[0])
        service.access.check_subscriptions(client)
        while _is_connected(request):
            pass
    # The client has read so slowly that the node no longer has the changes that it needs next.
    except KVError as late:
        client.output_buffer.send(encode_error(MessageFormat.EVENTS, late))
    finally:
        client.cancel_push_feeds()
        client.output_buffer.close()


def _is_connected(request: BaseHttpHandler) -> bool:
    """Whether the client is still connected. Blocks for up to the socket's timeout."""
    try:
        return bool(request.connection.recv(1024))
    except TimeoutError:
        return True


def _http_status_of(error: KVError) -> HTTPStatus:
    if isinstance(error, ChangesGoneError):
        return HTTPStatus.GONE
    is_wrong = isinstance(error, BadRequestError)
    return HTTPStatus.BAD_REQUEST if is_wrong else HTTPStatus.SERVICE_UNAVAILABLE
