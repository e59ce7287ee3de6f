"""``ConnectedClient``: the part of a ``Client`` that the ``Service`` uses.

A ``Client`` refers to its ``Service``, so the service knows its clients by this interface only.
"""

from __future__ import annotations

from typing import Protocol

from kvstore.access.access_control import AclClient
from kvstore.feeds.blocking.blocked_client import BlockedClient
from kvstore.feeds.output_buffers import OutputBuffer
from kvstore.feeds.tracking.redirects import RedirectTarget
from kvstore.service.barriers import Barrier


class ConnectedClient(AclClient, RedirectTarget, Protocol):
    """A client in ``Service.clients``. See ``kvstore/client_state/client.py`` for its fields."""

    def pass_barrier(self, barrier: Barrier) -> None: ...
    @property
    def blocked(self) -> BlockedClient | None: ...
    @property
    def output_buffer(self) -> OutputBuffer | None: ...
    @property
    def is_subscribed(self) -> bool: ...
    @property
    def is_listening(self) -> bool: ...
