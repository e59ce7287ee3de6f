"""``error_kind``: classifies an error by its text, where the error code is not specific enough.

Many errors share the code ERR or NOAUTH, and released nodes will never send a more specific one. Callers
test the ``ErrorKind``, so only this module depends on the wording. Released clients match the same
wording, so the server must not change it.

The client package ships this module, so it imports nothing else from this project.
"""

import re
from enum import Enum
from typing import Final


class ErrorKind(Enum):
    """What an error means. Each value is a regular expression for the text; the first match wins."""

    # The patterns in this group match only at the start of the text. They must be tried first:
    # these errors may quote the client's request, and a later pattern could match the quote.
    EXPIRED_BATCH = r"^EXPIRED .*the batch is older than a session"
    INTERRUPTED_BATCH = r"^RESUME .*continue with ONCE RESUME"
    REPLY_LOST_OUTCOME_UNKNOWN = r"^REPLYLOST .*not at all"
    REPLY_LOST_AFTER_EXECUTION = r"^REPLYLOST (?=.*was executed once).*not kept"
    REPLY_LOST = r"^REPLYLOST .*not kept"
    MODULE_COMMAND = r"^(ERR )?unknown command.*Redis module"
    UNKNOWN_COMMAND = r"^(ERR )?unknown command"
    UNKNOWN_SUBCOMMAND = r"^(ERR )?unknown subcommand"
    WRONG_USAGE = r"^(ERR )?(wrong number|syntax error)"
    NO_SUCH_ELEMENT = r"^(ERR )?(index out of range|no such key)$"
    TOO_LARGE = r"^(ERR )?(the request is larger than|a request may have|ONCE FENCE takes)"

    # A node has refused a connection or a login. These patterns match anywhere in the text, because
    # a library may have wrapped the message.
    TLS_REQUIRED = r"this port speaks TLS"
    TOO_MANY_CLIENTS = r"max number of clients reached"
    NO_THREAD_LEFT = r"the server has no thread left"
    WITNESS_HAS_NO_USERS = r"this node is a witness, which knows no users"
    WITNESS_HAS_NO_DATA = r"this node is a witness"
    NODE_CLOSED = "this node serves no client"
    NODE_HAS_NO_PASSWORD = r"--password-file"

    # Errors from the operating system or OpenSSL. They are matched by text too, because a report or
    # a log line has no exception object.
    CERTIFICATE_EXPIRED = r"certificate has expired"
    PORT_IN_USE = r"the port is in use"
    TIMED_OUT = r"timed out"

    OTHER = r""


_PATTERNS: Final = {kind: re.compile(kind.value, re.DOTALL) for kind in ErrorKind}


def error_kind(error: object) -> ErrorKind:
    """The kind of an exception or of an error's text, with or without the code ERR."""
    text = str(error)
    return next(kind for kind, pattern in _PATTERNS.items() if pattern.search(text))
