"""The options NX, XX, GT and LT of the commands that set an expiry."""

from __future__ import annotations

from typing import NamedTuple

from kvstore.protocol.arguments import Expiry


class ExpireOptions(NamedTuple):
    """The expiry and the conditions of EXPIRE and its variants.

    A key without an expiry counts as one that expires later than any other: GT leaves it alone, LT
    changes it.
    """

    expiry: Expiry
    if_none: bool = False  # NX: only if the key has no expiry
    if_some: bool = False  # XX: only if it has one
    if_later: bool = False  # GT: only if the new expiry is later
    if_earlier: bool = False  # LT: only if it is earlier

    @property
    def has_condition(self) -> bool:
        return self.if_none or self.if_some or self.if_later or self.if_earlier

    def allow(self, present_ms: int | None, new_ms: int) -> bool:
        """Whether ``new_ms`` may replace the expiry ``present_ms``; None: the key has none."""
        if present_ms is None:
            return not (self.if_some or self.if_later)
        return not (
            self.if_none
            or (self.if_later and new_ms <= present_ms)
            or (self.if_earlier and new_ms >= present_ms)
        )
