"""The manager's commands to one node: logs in, asks through ``LineClient``, and explains a failure.

After ``use_cluster_secret`` they go to the node's peer port instead, where no user is needed.
"""

from __future__ import annotations

import socket
import ssl
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Final

from kvstore.client.login import Login
from kvstore.errors import AccessError, NoPrimaryError
from kvstore.manager.secret_login import ClusterSecret
from kvstore.protocol.error_kinds import ErrorKind, error_kind
from kvstore.protocol.line_client import REPLY_BYTES_MAX as REPLY_BYTES_MAX
from kvstore.protocol.line_client import LineClient
from kvstore.settings.address import PORT_MAX, Address
from kvstore.text.manual_links import cluster_command
from kvstore.text.progress_reports import ManagerError
from raft.transport.frames import FrameError
from raft.transport.peer_auth import PeerAuthError
from raft.transport.sockets import dial
from raft.util.json_input import parse_json

REPLY_TIMEOUT_S: Final = 1.0
_FULL_OF_CLIENTS: Final = (ErrorKind.TOO_MANY_CLIENTS, ErrorKind.NO_THREAD_LEFT)
# OpenSSL's numbers: the certificate is for another name, or address.
_HOSTNAME_MISMATCH_CODES: Final = (62, 64)
_NEEDS_AUTHORITY: Final = " (to use TLS, set KV_TLS_CA to the file with the CA certificate)"
_NEEDS_CERTIFICATE: Final = " (set KV_TLS_CA, KV_TLS_CERT and KV_TLS_KEY; a node's files will do)"


class RefusedError(ManagerError, ValueError):
    """The node answered with an error; ``code`` and ``message`` are from its answer."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(f"it answers {code}: {message}")
        self.code = code
        self.message = message


class LoginError(RefusedError):
    """The node refuses the login; the text names the variable that has to change."""

    def __init__(self, message: str, hint: str | None = None) -> None:
        """Without a ``hint``, one is derived from the node's message."""
        super().__init__(AccessError.code, message)
        self.args = (f"{message.rstrip('.')}{_login_hint(message) if hint is None else hint}",)


class OverloadedError(OSError):
    """The node's process is there, but it has no time or no connection left for us."""


@contextmanager
def _awaiting_reply() -> Iterator[None]:
    """A context on an open connection, where a timeout does not mean that the machine is gone."""
    try:
        yield
    except TimeoutError:
        raise OverloadedError("it accepts connections, but is overloaded or hangs") from None


def _login_hint(message: str) -> str:
    kind = error_kind(message)
    if kind in (ErrorKind.NODE_HAS_NO_PASSWORD, ErrorKind.WITNESS_HAS_NO_USERS):
        return ""  # it is the node that has to change
    if kind is ErrorKind.TLS_REQUIRED:
        return _NEEDS_AUTHORITY
    return (
        " (set KV_PASSWORD_FILE to the file with the password, and KV_USER for another user than "
        "default)"
    )


def query_node(
    address: Address, command: str, timeout_s: float = REPLY_TIMEOUT_S
) -> Mapping[str, object]:
    """Send one command and return the JSON object that the node answers.

    Raises OSError if no answer comes in time, RefusedError if the answer is an error, and another
    ValueError if whatever answers is not a node.
    """
    try:
        if _secret is not None:
            return _request_with_secret(_secret, address, command, timeout_s)
        return _request(connect_node(address, timeout_s), command)
    except ssl.SSLCertVerificationError as error:
        hint = _NEEDS_AUTHORITY
        if error.verify_code in _HOSTNAME_MISMATCH_CODES:
            hint = f". Make one with this name: {cluster_command('certs', 'certs', '--to')} --hosts {address.host}"
        raise LoginError(f"its TLS certificate is refused: {error.verify_message}", hint) from None
    except ssl.SSLError as error:
        if error.reason == "WRONG_VERSION_NUMBER":
            if command == "CLUSTER" and (status := _status_of_waiting_node(address, timeout_s)):
                return status
            why = "it is still waiting for its cluster. Its log says why"
            raise LoginError(f"no TLS with it: {why}", hint="") from None
        raise LoginError(f"no TLS with it: {error.reason}", _NEEDS_AUTHORITY) from None


def _status_of_waiting_node(address: Address, timeout_s: float) -> Mapping[str, object] | None:
    """The status of a node that has no cluster yet, and so no TLS. Raises OSError.

    No password is sent. Anybody could have sent the answer, so only "I am waiting" is believed.
    """
    with suppress(ValueError):
        status = _request(dial(address, timeout_s), "CLUSTER")
        is_member = status.get("cluster_id") or status.get("members") or status.get("serving")
        if not is_member and status.get("role") in ("LEARNER", "WITNESS"):
            return status
    return None


def _request(connection: socket.socket, command: str) -> Mapping[str, object]:
    """Send the command, close the connection, and return the answer."""
    return parse_reply(_exchange(connection, command))


def _exchange(connection: socket.socket, command: str) -> bytes:
    with connection, _awaiting_reply():
        client = LineClient(connection)
        reply = client.ask(command)
        while client.has_unread_bytes:  # another program answers, and the error will quote it
            reply += client.read_line()
    if not reply.endswith(b"\n"):
        raise ConnectionResetError("it closed the connection")
    return reply


def _request_with_secret(
    secret: ClusterSecret, address: Address, command: str, timeout_s: float
) -> Mapping[str, object]:
    """Send the command to the peer port of the node with this client address."""
    # A node names that port even when it refuses a client for lack of a password or TLS.
    greeting = _exchange(dial(address, timeout_s), "STATUS")
    fields = {}
    with suppress(ValueError):
        if isinstance(found := parse_json(greeting), dict):
            fields = found
    port = fields.get("peer_port")
    if not (isinstance(port, int) and 0 < port <= PORT_MAX):
        parse_reply(greeting)
        raise ValueError("it does not name its peer port")
    login = _logins.get(address, _login)
    if error_kind(fields.get("message")) is ErrorKind.TLS_REQUIRED and login.certificate is None:
        raise LoginError("its peer port needs a certificate", hint=_NEEDS_CERTIFICATE)
    try:
        with _awaiting_reply():
            return parse_reply(
                secret.request(Address(address.host, port), command, login, timeout_s)
            )
    except PeerAuthError as error:
        raise LoginError(str(error), hint="") from None
    except FrameError as error:
        raise ValueError(f"its peer port {port} does not answer as a node's: {error}") from None


_secret: ClusterSecret | None = None
_login = Login.from_environment()
_logins: dict[Address, Login] = {}  # for single nodes


def use_login(login: Login, address: Address | None = None) -> None:
    """Let this process ask all nodes with this login, or only the one at this address.

    Without a call it is the login in the environment.
    """
    global _login
    if address is not None:
        _logins[address] = login
    else:
        _login = login
        _logins.clear()


def use_cluster_secret(secret: ClusterSecret | None) -> None:
    """Let ``query_node`` prove this secret in place of a login; None goes back to the login.

    Nodes then answer STATUS, CLUSTER, MEMBER and ACL SETUSER. The login still gives the TLS files.
    """
    global _secret
    _secret = secret


def current_login() -> Login:
    """The login that this process uses."""
    return _login


def connect_node(address: Address, timeout_s: float) -> socket.socket:
    """Connect to a node, and log in.

    Raises OSError, or ManagerError if the node does not let us in.
    """
    login = _logins.get(address, _login)
    try:
        auth = login.words
        connection = login.connect(address, timeout_s)
    except AccessError as error:  # a file of ours is missing
        raise ManagerError(str(error)) from None
    if auth:
        try:
            _log_in(connection, auth)
        except BaseException:
            connection.close()
            raise
    return connection


def _log_in(connection: socket.socket, auth: list[bytes]) -> None:
    try:
        with _awaiting_reply():
            parse_reply(LineClient(connection).log_in(auth))
    except RefusedError as error:
        # A node that waits for its cluster has no users yet, and tells its status to anybody.
        if error.code != NoPrimaryError.code:
            raise


def parse_reply(line: bytes) -> Mapping[str, object]:
    """The JSON object in a line.

    Raises RefusedError for an error, OverloadedError if the node has too many clients, and ValueError
    for anything else.
    """
    # This error is in RESP, because a node refuses a connection before it knows the protocol.
    if line.startswith(b"-ERR ") and error_kind(line.decode(errors="replace")) in _FULL_OF_CLIENTS:
        raise OverloadedError("it is full of clients (see --max-clients, and its log)")
    if not line:
        raise ValueError("it has closed the connection without an answer")
    answer = None
    with suppress(ValueError):  # another program answers there
        answer = parse_json(line)
    if isinstance(answer, dict) and answer.get("status") == "OK":
        return answer
    if isinstance(answer, dict) and answer.get("code") == AccessError.code:
        raise LoginError(str(answer.get("message")))
    if isinstance(answer, dict) and "code" in answer:
        raise RefusedError(str(answer["code"]), str(answer.get("message")))
    if line.startswith((b"$", b"-NOAUTH")):  # a node would answer in plain text
        raise ValueError("it may be kv-proxy or Redis: give the address of a node")
    raise ValueError(f"another program answers there: {line[:80]!r}")
