"""The options NX, XX, GT and LT of the commands that set an expiry."""

from typing import NamedTuple

from kvstore.protocol.arguments import Expiry


class ExpireOptions(NamedTuple):
    """The expiry and the conditions of EXPIRE and its variants.

    A key without an expiry counts as expiring later than any time. So GT never gives it an expiry,
    and LT always does.
    """

    expiry: Expiry
    if_none: bool = False  # NX: only if the key has no expiry
    if_some: bool = False  # XX: only if the key has an expiry
    if_later: bool = False  # GT: only if the new expiry is later
    if_earlier: bool = False  # LT: only if the new expiry is earlier

    @property
    def has_condition(self) -> bool:
        return self.if_none or self.if_some or self.if_later or self.if_earlier

    def allow(self, present_ms: int | None, new_ms: int) -> bool:
        """Return whether the conditions allow the new expiry. ``present_ms`` is None without a TTL."""
        if present_ms is None:
            return not (self.if_some or self.if_later)
        return not (
            self.if_none
            or (self.if_later and new_ms <= present_ms)
            or (self.if_earlier and new_ms >= present_ms)
        )
