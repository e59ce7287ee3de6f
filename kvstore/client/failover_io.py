"""The sockets with which the client library drives ``kvstore.failover``, and their errors."""

import ssl
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any

from kvstore.client.known_nodes import address_of
from kvstore.client.login import Login
from kvstore.client.node_connection import NodeConnection
from kvstore.errors import AccessError, KVError
from kvstore.failover.blocking import ThreadProber, address_count
from kvstore.failover.errors import (
    LinkError,
    RefusedError,
    failure_of_os_error,
    failure_of_reply,
)
from kvstore.failover.link import TIMEOUT_MIN_S, FailoverOptions
from kvstore.failover.nodes import KnownNode
from kvstore.protocol.error_kinds import ErrorKind, error_kind
from kvstore.protocol.replies import Reply


class ReplyStream:
    """A connection that has not logged in, whose replies are read one by one.

    Its methods raise a LinkError. After a SilenceError it can still be used.
    """

    def __init__(self, node: KnownNode, timeout_s: float, login: Login) -> None:
        """Connect. Raises TlsFileError if one of the login's files can't be used."""
        only_tls = replace(login, password="", password_file=None, database=0)
        try:
            self.connection = NodeConnection(address_of(node), timeout_s, only_tls)
        except OSError as error:
            raise failure_of(error) from error
        self._replies = deque[Reply]()
        # Close the socket at garbage collection or exit if the user never closes the client.
        # Otherwise Python would emit a ResourceWarning.
        self._finalizer = weakref.finalize(self, self.connection.close)

    def close(self) -> None:
        self.connection.close()
        self._finalizer.detach()  # it would swallow a KeyboardInterrupt that comes while it runs

    def is_usable(self) -> bool:
        """Check that the idle connection has received neither data nor EOF."""
        return not self._replies and self.connection.is_usable()

    def write(self, data: bytes) -> None:
        """Send a short request."""
        with suppress(OSError):  # the next read reports the failure
            self.connection.send_part(data, 0)

    def take(self, timeout_s: float, on_bytes: Callable[[], None] = lambda: None) -> Reply:
        """Return the next reply as the caller should get it. ``on_bytes`` is called on progress."""
        try:
            while not self._replies:
                self._replies += self.connection.receive(max(timeout_s, TIMEOUT_MIN_S))
                on_bytes()
        except OSError as error:
            raise failure_of(error) from error
        return self._replies.popleft()

    async def read(self, timeout_s: float) -> Any:
        """Return the next reply as ``kvstore.failover`` expects it. An error reply is raised."""
        reply = self.take(timeout_s)
        if isinstance(reply, KVError):
            raise failure_of(reply) from reply
        return _encode_texts(reply)


class LoginProber(ThreadProber):
    """Connects the failure detector to a node, with the TLS files of a login."""

    def __init__(self, login: Login, options: FailoverOptions) -> None:
        super().__init__(options)
        self._login = login

    async def open(self, node: KnownNode, timeout_s: float) -> ReplyStream:
        try:
            return ReplyStream(node, timeout_s / address_count(node), self._login)
        except KVError as error:
            raise RefusedError(str(error)) from error


def failure_of(error: OSError | KVError) -> LinkError:
    """Translate a socket's error, or an error reply to an internal request."""
    if isinstance(error, OSError):
        return failure_of_os_error(error)(describe_os_error(error))
    if error_kind(error) is ErrorKind.NO_THREAD_LEFT:
        return LinkError(str(error))
    return failure_of_reply(f"{error.resp_code} {error}".lstrip())


def explain_refusal(error: KVError) -> KVError:
    """Return the error, with advice if it says that a password or TLS is missing."""
    if type(error) is not AccessError:
        return error
    needed = "KV_PASSWORD_FILE to the name of a file that has the password"
    if error_kind(error) is ErrorKind.TLS_REQUIRED:
        needed = "KV_TLS_CA to the file with the CA certificate"
    return AccessError(f"{str(error).rstrip('.')}. Set {needed}.")


def describe_os_error(error: OSError) -> str:
    if isinstance(error, TimeoutError):
        return "no answer"
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"{error.verify_message} (see KV_TLS_CA)"
    return error.strerror or str(error)


def _encode_texts(reply: Reply) -> Any:
    if isinstance(reply, list):
        return [_encode_texts(each) for each in reply]
    return reply.encode() if isinstance(reply, str) else reply
