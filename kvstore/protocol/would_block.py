"""The exceptions with which a command declines to run on the event loop (docs/adr/0034)."""

from __future__ import annotations


class WouldBlockError(Exception):
    """A command would have to wait, but runs on the event loop. Raised before it has any effect.

    No client sees this: its thread runs the command again.
    """


class CatchUpNeededError(WouldBlockError):
    """A command can run on the event loop once this node has applied what its client may have seen."""

    def __init__(self, *, may_time_out: bool) -> None:
        """``may_time_out`` means that the command runs anyway if the primary does not answer soon."""
        self.may_time_out = may_time_out
