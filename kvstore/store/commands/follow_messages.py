"""Encodes the change messages that watchers (FOLLOW) receive.

In RESP, each write produces one message. It has the write's *revision*, a number that grows with
each write, and then all changed keys. In this example, a write sets config:a and deletes config:b:

    changes 1766000000000012 config:a string 1766000000000012 {"on":true} config:b none 1766000000000012 (null)

Each key is followed by its type as TYPE names it, its version, and its value if that is a string.

A message without keys only tells the watcher which revision the store has reached. If the watcher
asked for the existing keys, they come first, with the revision 0. A message without keys marks
their end.

In the plain-text protocol and in server-sent events, each key has its own JSON object:

    {"key": "config:a", "value": {"on": true}, "version": 1766000000000012, "more": true}
    {"key": "config:b", "deleted": true, "version": 1766000000000012}

``more`` means that the next object belongs to the same write.

This module does no I/O.
"""

from collections.abc import Iterator, Sequence
from enum import Enum
from typing import Final

from kvstore.errors import KVError
from kvstore.protocol.replies import Reply
from kvstore.protocol.resp import encode_push
from kvstore.protocol.resp import encode_reply as encode_resp
from kvstore.store.commands.text_protocol import (
    encode_line,
    encode_reply,
    key_to_json,
    value_to_json,
)

# One changed key: (database, key, version, type, value). The value is None if it is long or not a
# string. A deleted key has the type ``DELETED_TYPE``. This is a plain tuple because the garbage
# collector stops tracking those, unlike named tuples.
Change = tuple[int, bytes, int, bytes, bytes | None]
DELETED_TYPE: Final = b"none"
MESSAGE_TYPE: Final = b"changes"
FIELDS_PER_KEY: Final = 4  # a RESP message has four items per key: name, type, version, value


class MessageFormat(Enum):
    """The wire format of change messages. For RESP, the enum value is the protocol version."""

    RESP2 = 2
    RESP3 = 3
    LINES = "lines"
    EVENTS = "events"  # HTTP server-sent events


def encode_changes(form: MessageFormat, revision: int, changes: Sequence[Change]) -> bytes:
    """Encode the changes of one write, or a progress notification if there are no changes."""
    match form:
        case MessageFormat.LINES:
            return b"".join(_json_lines(changes)) or encode_line({"revision": revision})
        case MessageFormat.EVENTS:
            # Server-sent events: a browser that reconnects resumes after the last event id it has
            # seen. A write has one event per key, and only the last gets an id, so the browser
            # never resumes in the middle of a write.
            #
            # A progress notification is an id without data, so the page's JavaScript does not see
            # it.
            events = [b"data: %b\n" % line for line in _json_lines(changes)] or [b"\n"]
            if revision:
                events[-1] = b"id: %d\n%b" % (revision, events[-1])
            return b"".join(events)
    items: list[Reply] = [MESSAGE_TYPE, revision]
    for _, key, version, kind, value in changes:
        items += (key, kind, version, value)
    return encode_push(items, form.value)


def encode_error(form: MessageFormat, error: KVError) -> bytes:
    """Encode the error that ends the stream of changes."""
    match form:
        case MessageFormat.LINES:
            return encode_reply([], error)
        case MessageFormat.EVENTS:
            return b"event: error\ndata: %b\n" % encode_reply([], error)
    return encode_resp(error, form.value)


def _json_lines(changes: Sequence[Change]) -> Iterator[bytes]:
    """Yield one JSON line for each changed key."""
    for number, (_, key, version, kind, value) in enumerate(changes, 1):
        fields: dict[str, object] = {"key": key_to_json(key)}
        if kind == DELETED_TYPE:
            fields["deleted"] = True
        elif value is None:
            fields["type"] = kind.decode()
        else:
            fields["value"] = value_to_json(value)
        fields["version"] = version
        if number < len(changes):
            fields["more"] = True
        yield encode_line(fields)
