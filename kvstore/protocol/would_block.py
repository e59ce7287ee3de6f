"""The exception with which a command declines to run on the event loop (docs/adr/0034)."""


class WouldBlockError(Exception):
    """A command would have to wait, but is running on the event loop.

    It is raised before the command has any effect. The client never sees it, because the command is
    then run again on the client's own thread.
    """
