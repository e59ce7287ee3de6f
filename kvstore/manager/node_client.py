"""Sends the manager's commands to one node: logs in, asks, and explains any failure.

Commands normally go to the node's client port. After ``use_cluster_secret`` they go to its peer
port, where the cluster secret takes the place of a user and a password.
"""

import socket
import ssl
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Final

from kvstore.client.login import Login
from kvstore.errors import AccessError, NoPrimaryError
from kvstore.manager.secret_login import ClusterSecret
from kvstore.protocol.error_kinds import ErrorKind, error_kind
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
# OpenSSL's verification codes for a certificate that names another host (62) or IP address (64).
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
    """The node refuses the login. The message says which environment variable to set."""

    def __init__(self, message: str, hint: str | None = None) -> None:
        """Without a ``hint``, one is derived from the node's message."""
        super().__init__(AccessError.code, message)
        self.args = (f"{message.rstrip('.')}{_login_hint(message) if hint is None else hint}",)


class OverloadedError(OSError):
    """The node's process exists, but it does not answer in time or has too many clients."""


@contextmanager
def _awaiting_reply() -> Iterator[None]:
    """Turn a timeout into OverloadedError, in code that waits for a node's reply.

    The connection is already open at this point. So the node's process is running, but is slow or
    hung.
    """
    try:
        yield
    except TimeoutError:
        raise OverloadedError("it accepts connections, but is overloaded or hangs") from None


def _login_hint(message: str) -> str:
    kind = error_kind(message)
    if kind in (
        ErrorKind.NODE_HAS_NO_PASSWORD,
        ErrorKind.NODE_CLOSED,
        ErrorKind.WITNESS_HAS_NO_USERS,
    ):
        # No password would help with these errors. Only the node's settings can fix them.
        return ""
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
            hint = f". Make one with this name: {cluster_command('certs', 'DIR')} --hosts {address.host}"
        raise LoginError(f"its TLS certificate is refused: {error.verify_message}", hint) from None
    except ssl.SSLError as error:
        if error.reason == "WRONG_VERSION_NUMBER":
            if command == "CLUSTER" and (status := _status_of_waiting_node(address, timeout_s)):
                return status
            why = "it is still waiting for its cluster. Its log says why"
            raise LoginError(f"no TLS with it: {why}", hint="") from None
        raise LoginError(f"no TLS with it: {error.reason}", _NEEDS_AUTHORITY) from None


def _status_of_waiting_node(address: Address, timeout_s: float) -> Mapping[str, object] | None:
    """Return the status of a node that still waits to join a cluster, or else None.

    Such a node does not speak TLS on its client port yet, so this connects without TLS and sends no
    password. Anyone could forge the answer, so an answer that claims membership in a cluster is
    ignored. Raises OSError.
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
        # A node replies with one line. More lines come from another program, so read them all for
        # the error message.
        while client.has_unread_bytes:
            reply += client.read_line()
    if not reply.endswith(b"\n"):
        raise ConnectionResetError("it closed the connection")
    return reply


def _request_with_secret(
    secret: ClusterSecret, address: Address, command: str, timeout_s: float
) -> Mapping[str, object]:
    """Send the command to the peer port of the node with this client address."""
    # Get the peer port from STATUS. A node includes it even in the error with which it refuses a
    # client that lacks a password or TLS.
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
_logins: dict[Address, Login] = {}  # logins for particular nodes, which override ``_login``


def use_login(login: Login, address: Address | None = None) -> None:
    """Set the login that this process uses for all nodes, or only for the node at ``address``.

    Until the first call, the login comes from the environment variables.
    """
    global _login
    if address is not None:
        _logins[address] = login
    else:
        _login = login
        _logins.clear()


def use_cluster_secret(secret: ClusterSecret | None) -> None:
    """Make ``query_node`` authenticate with the cluster secret instead of a user and password.

    Pass None to undo that. With the secret, nodes accept only STATUS, CLUSTER, MEMBER, ACL LOAD and
    ACL SETUSER. The same TLS files are used either way.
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
    except AccessError as error:  # Our password file or a TLS file can't be read.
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
        # Ignore NO_PRIMARY. It comes from a node that has not joined its cluster yet. Such a node
        # has no users, and reports its status without a login.
        if error.code != NoPrimaryError.code:
            raise


def parse_reply(line: bytes) -> Mapping[str, object]:
    """Parse a node's one-line reply, and return its JSON object.

    Raises RefusedError for an error reply, OverloadedError if the node has too many clients, and
    ValueError if the line is not a node's reply.
    """
    # "Too many clients" comes in RESP instead of JSON, because the node sends it before it knows
    # which protocol the client speaks.
    if line.startswith(b"-ERR ") and error_kind(line.decode(errors="replace")) in _FULL_OF_CLIENTS:
        raise OverloadedError("it is full of clients (see --max-clients, and its log)")
    if not line:
        raise ValueError("it has closed the connection without an answer")
    answer = None
    with suppress(ValueError):  # A reply that is not JSON is diagnosed below.
        answer = parse_json(line)
    if isinstance(answer, dict) and answer.get("status") == "OK":
        return answer
    if isinstance(answer, dict) and answer.get("code") == AccessError.code:
        raise LoginError(str(answer.get("message")))
    if isinstance(answer, dict) and "code" in answer:
        raise RefusedError(str(answer["code"]), str(answer.get("message")))
    if line.startswith((b"$", b"-NOAUTH")):
        # The reply is RESP. A node would have answered our plain-text command with a line of JSON.
        raise ValueError("it may be kv-proxy or Redis: give the address of a node")
    raise ValueError(f"another program answers there: {line[:80]!r}")
