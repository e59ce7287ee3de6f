"""Sends single commands to a node's client port, in the plain-text protocol."""

from __future__ import annotations

import socket
import ssl
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from kvstore.client.login import Login
from kvstore.errors import AccessError
from kvstore.progress_reports import ManagerError
from kvstore.protocol.parser import quoted
from kvstore.settings.address import Address
from raft.util.json_input import parse_json

REPLY_TIMEOUT_S: Final = 1.0
REPLY_BYTES_MAX: Final = 1024**2
# OpenSSL's numbers: the certificate is for another name, or address.
_HOSTNAME_MISMATCH_CODES: Final = (62, 64)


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


def _login_hint(message: str) -> str:
    if "--password-file" in message:
        return ""  # it is the node that has to change
    if "TLS" in message:
        return " (to use TLS, set KV_TLS_CA to the file with the CA certificate)"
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
        return parse_reply(_request_line(command, address, time.monotonic() + timeout_s))
    except ssl.SSLCertVerificationError as error:
        hint = None
        if error.verify_code in _HOSTNAME_MISMATCH_CODES:
            hint = f". Make one with this name: --action certs --to certs --hosts {address.host}"
        raise LoginError(f"its TLS certificate is refused: {error.verify_message}", hint) from None
    except ssl.SSLError as error:
        if error.reason == "WRONG_VERSION_NUMBER":
            why = "it is still waiting for its cluster. Its log says why"
            raise LoginError(f"no TLS with it: {why}", hint="") from None
        raise LoginError(f"no TLS with it: {error.reason}") from None


def _request_line(command: str, address: Address, deadline: float) -> bytes:
    line = b""
    with connect_node(address, REPLY_TIMEOUT_S) as connection:
        connection.sendall(command.encode() + b"\n")
        while not line.endswith(b"\n"):
            connection.settimeout(max(0.001, deadline - time.monotonic()))
            received = connection.recv(65536)
            if not received:
                raise ConnectionResetError("it closed the connection")
            line += received
            if len(line) > REPLY_BYTES_MAX:
                raise ValueError("its answer is too long")
    return line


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


def current_login() -> Login:
    """The login that this process uses."""
    return _login


def connect_node(address: Address, timeout_s: float) -> socket.socket:
    """Connect to a node, and log in.

    Raises OSError, or ManagerError if the node does not let us in.
    """
    login = _logins.get(address, _login)
    try:
        auth = b" ".join(map(quoted, login.words))
        connection = login.connect(address, timeout_s)
    except AccessError as error:  # a file of ours is missing
        raise ManagerError(str(error)) from None
    if auth:
        try:
            connection.sendall(auth + b"\n")
            parse_reply(_first_line(connection))
        except BaseException:
            connection.close()
            raise
    return connection


def _first_line(connection: socket.socket) -> bytes:
    line = b""
    while not line.endswith(b"\n") and (chunk := connection.recv(4096)):
        line += chunk
    return line


def parse_reply(line: bytes) -> Mapping[str, object]:
    """The JSON object in a line. Raises RefusedError for an error, ValueError for anything else."""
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
    raise ValueError(f"another program answers there: {line[:80]!r}")
