"""``Tracking``: what a client-side cache (CLIENT TRACKING) needs to continue on another node. No I/O.

Only the old node knew which keys the client has read, and its last invalidations may be lost. So a
failover turns tracking on at the next node, and the driver tells the application to drop its whole
cache, as a node does after FLUSHALL (ADR 25).

Rule 1: the cache is invalidated after tracking is on again, and before any further reply.

Rule 2: a resumed batch may get replies that the cluster saved before tracking was on again. No node
would invalidate those values, so the cache is invalidated after them too.

Rule 3: with REDIRECT, the invalidations go to another connection, the *target*. Its client id changes
when it moves. So the cache can continue only if the driver has that connection too.
"""

from typing import Final, Protocol

from kvstore.failover.commands import pack

# A target in RESP2 gets its invalidations as messages of this channel. They are not in the log.
INVALIDATION_CHANNEL: Final = b"__redis__:invalidate"
CACHING_YES: Final = pack(b"CLIENT", b"CACHING", b"YES")


class RedirectTarget(Protocol):
    """The connection that CLIENT TRACKING REDIRECT has named."""

    @property
    def client_id(self) -> bytes:
        """Its id at its current node, or empty while it has no node."""

    @property
    def is_closed(self) -> bool: ...


class Tracking:
    """The mode of CLIENT TRACKING on one connection."""

    __slots__ = ("_options", "is_opt_in", "is_target", "redirect_id", "target")

    def __init__(self) -> None:
        self.is_target = False  # whether another connection of the driver has named this one
        self.turn_off()

    def turn_off(self) -> None:
        # The options of each CLIENT TRACKING ON that is in effect, without REDIRECT, oldest first.
        # There are several only with BCAST, where each request adds its prefixes.
        self._options: dict[tuple[bytes, ...], None] = {}
        self.is_opt_in = False
        self.redirect_id = b""  # the target's id, as the current node was told it
        self.target: RedirectTarget | None = None  # The driver sets this, if it has the target.

    @property
    def is_on(self) -> bool:
        return bool(self._options)

    @property
    def concerns_cache(self) -> bool:
        """Whether a client-side cache depends on this connection."""
        return self.is_on or self.is_target

    @property
    def can_continue(self) -> bool:
        """Whether tracking, if it is on, can be turned on at another node."""
        return not self.redirect_id or not (self.target is None or self.target.is_closed)

    def record(self, arguments: list[bytes]) -> None:
        """Take the arguments, from ON or OFF on, of a CLIENT TRACKING that has succeeded."""
        earlier, rest = self._options, iter(arguments[1:])
        self.turn_off()
        if arguments[0].upper() == b"OFF":
            return
        flags, prefixes = set[bytes](), list[bytes]()
        for option in map(bytes.upper, rest):
            if option == b"REDIRECT":
                self.redirect_id = next(rest)
            elif option == b"PREFIX":
                prefixes += option, next(rest)
            else:
                flags.add(option)
        options = *sorted(flags), *prefixes
        if b"BCAST" in flags:
            self._options = {each: None for each in earlier if each != options}
        self._options[options], self.is_opt_in = None, b"OPTIN" in flags

    def restore(self) -> list[bytes]:
        """Return the requests that turn tracking on at a new node, with the target's current id."""
        if self.target is not None:
            self.redirect_id = self.target.client_id
        redirect = (b"REDIRECT", self.redirect_id) if self.redirect_id else ()
        return [pack(b"CLIENT", b"TRACKING", b"ON", *each, *redirect) for each in self._options]
