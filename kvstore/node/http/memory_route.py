"""``GET /memory``: what fills the memory, for the status page.

| query | answers |
|---|---|
| none | the reply to MEMORY OVERVIEW |
| ``?scan=sample``, ``?scan=all`` | lines of JSON: ``{"progress": [examined, planned]}`` for each page of keys, then ``{"report": ...}`` or ``{"error": "..."}`` |

A scan runs ordinary commands as the caller, so the ACL applies, even if it changes during the scan.
If the client disconnects, the scan stops as soon as sending a line fails.
``kvstore/store/commands/memory_report.py`` builds the report.
"""

import json
from http import HTTPStatus
from urllib.parse import parse_qsl

from kvstore.node.client_state.client import Client
from kvstore.node.http.base_handler import BaseHttpHandler, HttpError
from kvstore.node.http.command_route import execute_pipeline, prepare_client
from kvstore.node.server_commands.memory_commands import overview
from kvstore.protocol.replies import Argv
from kvstore.store.commands.memory_report import Document, build_report
from raft.util.json_input import parse_json


def handle(request: BaseHttpHandler, query: str) -> None:
    """Send MEMORY OVERVIEW's reply or, with ``?scan=``, a report on what takes the memory.

    Raises HttpError, or OSError if the client is gone.
    """
    if request.is_cross_site():
        raise HttpError(HTTPStatus.FORBIDDEN, "a page of another site may not ask this")
    request.authorize(b"MEMORY", b"OVERVIEW")
    scan = dict(parse_qsl(query)).get("scan")
    if scan is None:
        request.send(HTTPStatus.OK, json.dumps(overview(request.service)), "application/json")
        return
    if scan not in ("sample", "all"):
        raise HttpError(HTTPStatus.BAD_REQUEST, "scan must be sample or all")
    client = request.authorize(b"MEMORY", b"SCAN")
    prepare_client(client, "")
    with request.registered_client(client):
        request.send_head(HTTPStatus.OK, None, "application/x-ndjson")
        if request.command != "HEAD":
            _stream_report(request, client, scans_all=scan == "all")


def _stream_report(request: BaseHttpHandler, client: Client, *, scans_all: bool) -> None:
    def ask(argv: Argv) -> Document:
        replies = execute_pipeline(client, [[*argv]])
        if not replies:  # the client was killed, or its user deleted
            raise ConnectionAbortedError
        assert isinstance(replies[0], bytes)
        reply: Document = parse_json(replies[0])
        return reply

    def send(**line: object) -> None:
        request.wfile.write(json.dumps(line).encode() + b"\n")

    now_s = request.service.clock.now_s
    try:
        report = build_report(ask, lambda *done: send(progress=done), now_s, scans_all=scans_all)
    except HttpError as error:
        send(error=str(error))
    else:
        send(report=report)
