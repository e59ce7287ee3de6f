"""The requests that the proxy answers itself, or changes. No I/O.

Such a request waits until all earlier requests are answered, and is then the only one in flight. So
the proxy knows the connection's exact state, and never has to reorder replies. Consecutive
SUBSCRIBEs and UNSUBSCRIBEs, with any PINGs between them, do not wait for each other. So they share
commits, and other clients' requests do not overtake them.
"""

import math
from collections import deque
from functools import partial
from typing import Final

from kvstore.failover.commands import (
    STREAMING,
    SUBSCRIBING,
    Request,
    first_argument,
    pack,
    parse_names,
    unpack,
)
from kvstore.failover.connection_state import ABORTS_TRANSACTION
from kvstore.proxy.relay import ReplyEditor
from kvstore.proxy.reply_scanner import ERROR, encode_error
from kvstore.proxy.shared import NamedUpstream, Shared
from kvstore.proxy.upstream import Upstream

OK: Final = b"+OK\r\n"
_NO_STREAM: Final = "ERR kv-proxy does not pass on {}: connect to a node itself"
_REFUSALS: Final = {
    # ``kvstore.redis`` sends ONCE to find out whether a server is one of our nodes. Answer "unknown
    # command" as Redis would, so that it treats the proxy as plain Redis.
    b"ONCE": encode_error("ERR unknown command 'ONCE': this is kv-proxy, which sends it itself"),
    **{
        name.encode(): encode_error(_NO_STREAM.format(name))
        for name in ("SYNC", "PSYNC", "REPLCONF", "BACKUP", "HANDOVER")
    },
}
MAY_BE_SPECIAL: Final = STREAMING | {b"CLIENT", b"RESET", b"QUIT", *_REFUSALS}
# The subcommands of CLIENT that need no change, and so are pipelined like any other request.
_ORDINARY_SUBCOMMANDS: Final = parse_names(
    "caching getname getredir info maint_notifications setinfo setname trackinginfo"
)
# The commands that may be in flight together with a SUBSCRIBE or an UNSUBSCRIBE.
_AMONG_SUBSCRIPTIONS: Final = SUBSCRIBING | {b"PING"}
# For each mode of CLIENT REPLY, how many of the following replies are suppressed.
_REPLY_MODES: Final = {b"ON": 0, b"SKIP": 1, b"OFF": math.inf}
_REPLY_ON: Final[Request] = b"CLIENT", pack(b"CLIENT", b"REPLY", b"ON")
# Maps each CLIENT subcommand that takes a client id to the word before that id. For example, it is
# ID in ``CLIENT KILL ID 7``.
_BEFORE_ID: Final = {
    b"UNBLOCK": b"UNBLOCK",
    b"KILL": b"ID",
    b"LIST": b"ID",
    b"TRACKING": b"REDIRECT",
}


def is_special(request: Request) -> bool:
    name, data = request
    if name == b"CLIENT":
        return first_argument(data) not in _ORDINARY_SUBCOMMANDS
    return name in MAY_BE_SPECIAL


class SpecialRequests:
    """Handles the requests that the proxy answers or rewrites, such as QUIT and CLIENT REPLY."""

    __slots__ = ("_known_ids", "_replies_to_drop", "_shared", "_upstream", "is_exclusive")

    def __init__(self, shared: Shared, upstream: Upstream) -> None:
        self._shared, self._upstream = shared, upstream
        self._replies_to_drop: float = 0
        self._known_ids: list[bytes] = []  # the ids that CLIENT ID has returned to this client
        # Whether even an ordinary next request must go through ``execute``, and not be pipelined.
        # For example, after CLIENT REPLY SKIP, ``execute`` must arrange to drop the next reply.
        self.is_exclusive = False

    def execute(self, request: Request) -> bytes:
        """Send a request to the node, or answer it in the proxy.

        Call this only when all earlier requests have been answered. Returns the proxy's own reply,
        or b"" if there is none.
        """
        name, relay = request[0], self._upstream.relay
        relay.drops_replies = bool(self._replies_to_drop)
        self._replies_to_drop = max(self._replies_to_drop - 1, 0)
        # This method is what turns ``drops_replies`` on and off. So it must see the next request
        # too, in two cases. This request is special, and so may be a CLIENT REPLY. Or this request
        # is the one that CLIENT REPLY SKIP has silenced, so replies must resume after it.
        self.is_exclusive = is_special(request) or (
            relay.drops_replies and not self._replies_to_drop
        )
        is_queued = bool(self._upstream.session.state.transaction)
        # A command that is refused inside MULTI must make EXEC fail. So send the node a malformed
        # request, and replace its error by ours.
        if name in _REFUSALS and is_queued:
            self._send(ABORTS_TRANSACTION, lambda _: self._unless_dropped(_REFUSALS[name]))
        elif name in _REFUSALS or name == b"QUIT":
            return self._unless_dropped(_REFUSALS.get(name, OK))
        elif name == b"MONITOR" and relay.pushes and relay.pushes.is_monitor:
            return b""  # Redis does not answer a repeated MONITOR either
        elif name == b"RESET":
            self._send(request, self._on_reset)
        elif name == b"CLIENT" and not is_queued:
            self._execute_client(request)
        else:
            self._send(request)
        return b""

    def send_subscriptions(self, backlog: deque[Request]) -> int:
        """Take and send the leading SUBSCRIBEs and UNSUBSCRIBEs. Return how many those were.

        They need not wait for earlier requests of their kind, and the PINGs that follow them go
        along. Nothing is taken while another request is unanswered, before the login, or under
        CLIENT REPLY OFF or SKIP.
        """
        upstream, session = self._upstream, self._upstream.session
        if session.awaits_reply:
            unanswered = session.subscriptions.unanswered
            may_send = bool(unanswered) and unanswered[-1][0] in _AMONG_SUBSCRIPTIONS
        else:
            may_send = backlog[0][0] in SUBSCRIBING
        is_silenced = self._replies_to_drop or upstream.relay.drops_replies
        if is_silenced or not (may_send and session.is_logged_in):
            return 0
        requests: list[Request] = []
        while backlog and backlog[0][0] in _AMONG_SUBSCRIPTIONS:
            requests.append(backlog.popleft())
        if requests:
            self.is_exclusive = True
            upstream.relay.expect(requests, None)
            upstream.send(requests)
        return len(requests)

    def close(self) -> None:
        for known_id in self._known_ids:
            self._shared.client_ids.pop(known_id, None)

    def _send(self, request: Request, edit_reply: ReplyEditor | None = None) -> None:
        self._upstream.relay.expect([request], edit_reply)
        self._upstream.send([request])

    def _unless_dropped(self, reply: bytes) -> bytes:
        return b"" if self._upstream.relay.drops_replies else reply

    def _on_reset(self, reply: bytes) -> bytes:
        if reply[0] != ERROR:
            self._upstream.relay.forget_pushes()
            self._replies_to_drop = 0
            return reply
        return self._unless_dropped(reply)

    def _execute_client(self, request: Request) -> None:
        arguments = unpack(request[1])
        match [argument.upper() for argument in arguments[1:]]:
            case [b"REPLY", mode] if mode in _REPLY_MODES:
                # The proxy needs every reply from the node to know which requests have completed,
                # so it suppresses replies itself. It sends CLIENT REPLY ON in place of any mode, so
                # that the node still checks the user's permission.
                self._send(_REPLY_ON, lambda reply: self._on_reply_mode(mode, reply))
            case [b"ID"]:
                self._send(request, self._on_id)
            case [subcommand, *_] if subcommand in _BEFORE_ID:
                named = self._update_ids(arguments, _BEFORE_ID[subcommand])
                on_reply = None
                if subcommand == b"TRACKING" and isinstance(named, Upstream):
                    on_reply = partial(self._on_redirect, request, named, named.client_id)
                self._send((b"CLIENT", pack(*arguments)), on_reply)
            case _:
                self._send(request)

    def _on_reply_mode(self, mode: bytes, reply: bytes) -> bytes:
        if reply[0] == ERROR:
            return self._unless_dropped(reply)
        if mode == b"ON":
            self._replies_to_drop = 0
            return reply
        self._replies_to_drop = max(self._replies_to_drop, _REPLY_MODES[mode])
        return b""

    def _on_id(self, reply: bytes) -> bytes:
        """Remember the reply to CLIENT ID, so that the id still works after a failover."""
        known_id, upstream = reply[1:-2], self._upstream
        if reply.startswith(b":") and known_id not in self._known_ids:
            self._known_ids.append(known_id)
            self._shared.client_ids[known_id] = upstream
        return self._unless_dropped(reply)

    def _on_redirect(
        self, request: Request, target: Upstream, sent_id: bytes, reply: bytes
    ) -> bytes:
        """Take the reply to CLIENT TRACKING REDIRECT. Repeat the request if its target has moved."""
        if reply[0] != ERROR:
            self._upstream.redirect_to(target)
        elif not (target.is_closed or (sent_id and sent_id == target.client_id)):
            target.connect()
            self._execute_client(request)
            return b""
        return self._unless_dropped(reply)

    def _update_ids(self, arguments: list[bytes], before_id: bytes) -> NamedUpstream | None:
        """Replace the ids of this proxy's clients by their current ones. Return the last client."""
        found = None
        for at in range(2, len(arguments)):
            named = self._shared.client_ids.get(arguments[at])
            if named is not None and arguments[at - 1].upper() == before_id:
                arguments[at], found = named.client_id or arguments[at], named
        return found
