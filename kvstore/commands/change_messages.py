"""How those who watch keys are told of changes.

In Redis' protocol one message has all that a write has changed, and its revision:

    changes 1766000000000012 config:a string 1766000000000012 {"on":true} config:b none 1766000000000012 (null)

That is, for each key: the type as TYPE names it, the version, and the value if it is a string. A
message without a key only says how far the watcher has heard everything. Before the first such message
come keys as they are, if the watcher has asked for them, with the revision 0.

In the line language, and in server-sent events, each key has a JSON object of its own:

    {"key": "config:a", "value": {"on": true}, "version": 1766000000000012, "more": true}
    {"key": "config:b", "deleted": true, "version": 1766000000000012}

``more``: the next one was changed by the same write.

No I/O.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from enum import Enum
from typing import Final

from kvstore.commands.text_protocol import encode_line, encode_reply, line_key, line_value
from kvstore.errors import KVError
from kvstore.protocol.replies import Reply
from kvstore.protocol.resp import encode_push
from kvstore.protocol.resp import encode_reply as encode_resp

# Database, key, version, type, value. The value is None if it is long, or no string. A plain tuple,
# as the garbage collector forgets those. ``GONE`` is the type of a key that is deleted.
Change = tuple[int, bytes, int, bytes, bytes | None]
GONE: Final = b"none"
WORD: Final = b"changes"
FIELDS: Final = 4  # that a message in Redis' protocol has for each key


class Form(Enum):
    """The forms of messages. The value is the version of RESP, if it is that."""

    RESP2 = 2
    RESP3 = 3
    LINES = "lines"
    EVENTS = "events"  # server-sent


def encode(form: Form, revision: int, changes: Sequence[Change]) -> bytes:
    """The message about what a write with this revision has changed. Without changes: a mark."""
    match form:
        case Form.LINES:
            return b"".join(_objects(changes)) or encode_line({"revision": revision})
        case Form.EVENTS:
            # A browser comes back with the last id, so only the last of those that belong together has
            # one. An id without data is no event for the page.
            events = [b"data: %b\n" % line for line in _objects(changes)] or [b"\n"]
            if revision:
                events[-1] = b"id: %d\n%b" % (revision, events[-1])
            return b"".join(events)
    items: list[Reply] = [WORD, revision]
    for _, key, version, kind, value in changes:
        items += (key, kind, version, value)
    return encode_push(items, form.value)


def encode_error(form: Form, error: KVError) -> bytes:
    """The last message, which says why there are no more."""
    match form:
        case Form.LINES:
            return encode_reply([], error)
        case Form.EVENTS:
            return b"event: error\ndata: %b\n" % encode_reply([], error)
    return encode_resp(error, form.value)


def _objects(changes: Sequence[Change]) -> Iterator[bytes]:
    """A line for each key."""
    for number, (_, key, version, kind, value) in enumerate(changes, 1):
        fields: dict[str, object] = {"key": line_key(key)}
        if kind == GONE:
            fields["deleted"] = True
        elif value is None:
            fields["type"] = kind.decode()
        else:
            fields["value"] = line_value(value)
        fields["version"] = version
        if number < len(changes):
            fields["more"] = True
        yield encode_line(fields)
