"""``GET /keys``: one step of SCAN for the status page, with each key's type, size and expiry.

    /keys?database=0&match=user:*&cursor=0
    {"cursor": "0", "keys": [{"key": "user:1", "type": "hash", "bytes": 312, "ttl_ms": -1}]}

Rule 1: the route runs ordinary commands as the caller, so the ACL applies. If the user may not run
the command for a field, that field is null. The command is not even tried, so that a listing does
not flood ACL LOG.
Rule 2: no value is read. So large values do not slow the listing, and it does not count as an
access for LRU or LFU eviction.
Rule 3: these commands are left out of the statistics. Otherwise they would top the status page's
own lists of the busiest commands and clients.
"""

import json
from collections.abc import Sequence
from http import HTTPStatus
from typing import Final
from urllib.parse import parse_qsl

from kvstore.node.client_state.client import Client
from kvstore.node.http.base_handler import BaseHttpHandler, HttpError
from kvstore.node.http.command_route import execute_pipeline, prepare_client
from kvstore.protocol.replies import Argv, Reply

SCAN_COUNT: Final = b"500"
# The command that gives each field of the response. The key is appended to it.
_FIELDS: Final = {"type": (b"TYPE",), "bytes": (b"MEMORY", b"USAGE"), "ttl_ms": (b"PTTL",)}


def handle(request: BaseHttpHandler, query: str) -> None:
    """Run one step of SCAN, and send its keys and the next cursor. Raises HttpError."""
    if request.is_cross_site():
        raise HttpError(HTTPStatus.FORBIDDEN, "a page of another site may not ask this")
    # Decode and encode as Latin-1, which preserves every byte of a binary pattern.
    given = {name: text.encode("latin-1") for name, text in parse_qsl(query, encoding="latin-1")}
    scan = [b"SCAN", given.get("cursor", b"0"), b"MATCH", given.get("match", b"*")]
    client = request.authorize(*scan)
    prepare_client(client, query)
    client.is_recorded = False
    with request.registered_client(client):
        (found,) = execute_pipeline(client, [[*scan, b"COUNT", SCAN_COUNT]])
        assert isinstance(found, list)
        cursor, keys = found
        body = {"cursor": _json_value(cursor), "keys": _describe(client, keys)}
        request.send(HTTPStatus.OK, json.dumps(body), "application/json")


def _describe(client: Client, keys: Sequence[bytes]) -> list[dict[str, object]]:
    asked = {
        (key, field): argv
        for key in keys
        for field, command in _FIELDS.items()
        if _is_allowed(client, argv := [*command, key])
    }
    replies = dict(zip(asked, execute_pipeline(client, list(asked.values())), strict=False))
    return [
        {"key": _json_value(key)} | {f: _json_value(replies.get((key, f))) for f in _FIELDS}
        for key in keys
        if replies.get((key, "type")) != "none"  # deleted since the SCAN
    ]


def _is_allowed(client: Client, argv: Argv) -> bool:
    return client.user is not None and client.user.can_run(argv)


def _json_value(reply: Reply) -> object:
    """Convert a reply for JSON. A byte that is not UTF-8 becomes a lone surrogate (PEP 383)."""
    return reply.decode("utf-8", "surrogateescape") if isinstance(reply, bytes) else reply
