"""The exception with which a command declines to run on the event loop (docs/adr/0034)."""

from __future__ import annotations


class WouldBlockError(Exception):
    """A command would have to wait, but runs on the event loop. Raised before it has any effect.

    No client sees this: its thread runs the command again.
    """
