"""Reports the state of a node or the proxy to systemd. Does nothing without NOTIFY_SOCKET."""

import logging
import os
import socket
from typing import Final

log = logging.getLogger(__name__)

_NOTIFY_TIMEOUT_S: Final = 1.0
_STATUS_MAX: Final = 1000  # characters; systemd drops a notification of over 4096 bytes
_EXTENSION_US: Final = 90_000_000  # systemd's default start timeout


def notify(state: str) -> None:
    """Tell systemd a state, such as ``READY=1``. A failure is only logged."""
    if not (path := os.environ.get("NOTIFY_SOCKET")):
        return
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.settimeout(_NOTIFY_TIMEOUT_S)
            sock.sendto(state.encode(), f"\0{path[1:]}" if path[0] == "@" else path)
    except OSError as error:
        log.warning("can't send %s to NOTIFY_SOCKET=%s: %s", state, path, error)


def is_supervised() -> bool:
    """Return whether systemd listens to this process."""
    return bool(os.environ.get("NOTIFY_SOCKET"))


def show_status(text: str) -> None:
    """Set the line that ``systemctl status`` shows.

    The text may quote a user or another node. A line break in it would begin another notification.
    """
    notify(f"STATUS={''.join(char if char.isprintable() else ' ' for char in text[:_STATUS_MAX])}")


def extend_start_timeout(progress: str) -> None:
    """Tell systemd that a start is advancing, so that it keeps waiting."""
    notify(f"EXTEND_TIMEOUT_USEC={_EXTENSION_US}\nSTATUS=Starting: {progress}")
