"""Parsing node URLs, which may contain a user and a password."""

import re
import socket
import traceback

import pytest

from kvstore.client.login import Login, parse_endpoints
from kvstore.manager.import_export import import_data
from kvstore.text.progress_reports import ManagerError
from raft.transport.sockets import listen
from tests.support.in_process.fake_cluster import closed_address


def test_endpoint_url_sets_user_password_database_and_tls() -> None:
    found, login = parse_endpoints(["rediss://ann:a%2Fb@[::1]:7000/3", "10.0.0.1:1"], Login())

    assert found == [("::1", 7000), ("10.0.0.1", 1)]
    assert (login.user, login.password, login.database, login.speaks_tls) == ("ann", "a/b", 3, True)
    assert "a/b" not in repr(login)


def test_user_from_a_url_is_combined_with_a_separately_given_password() -> None:
    """A password in a URL is visible to other local users, so it may come from REDISCLI_AUTH."""
    _, login = parse_endpoints(["redis://ann@host"], Login(password="s3cret"))

    assert login.words == [b"AUTH", b"ann", b"s3cret"]


@pytest.mark.parametrize(
    "url",
    [
        "http://:s3cret@host",
        "redis://:s3cret",
        "redis://:s3cret@host/name",
        "redis://:s3cret@host:port",
        "redis://:s3cret/x@host",
        "redis://ann:12/s3cret@host",
        "redis://:[s3cret@host",
        "redis://s3cret:12#3@host",
        "redis://s3cret:12?3@host",
    ],
)
def test_error_for_an_invalid_url_does_not_show_the_password(url: str) -> None:
    with pytest.raises(ValueError, match="expected") as caught:
        parse_endpoints([url], Login())
    assert "s3cret" not in "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize(
    ("path", "message"), [("", "^127.0.0.1:[0-9]+ does not answer"), ("/name", "expected")]
)
def test_error_of_a_failed_import_does_not_show_the_password(path: str, message: str) -> None:
    with closed_address() as address, pytest.raises(ManagerError, match=message) as caught:
        import_data(f"redis://:s3cret@{address}{path}", [], Login(), lambda _: None)
    assert "s3cret" not in str(caught.value)


@pytest.mark.parametrize(
    ("text", "addresses"),
    [
        ("db.example, 10.0.0.1,b:7000", "db.example:6379 10.0.0.1:6379 b:7000"),
        ("::1,[::1],[::1]:7000,fd00::6380", "[::1]:6379 [::1]:6379 [::1]:7000 [fd00::6380]:6379"),
        ("redis://a,b,rediss://:pw@c", "a:6379 b:6379 c:6379"),
    ],
)
def test_endpoint_without_a_port_uses_the_default_port(text: str, addresses: str) -> None:
    assert [*map(str, parse_endpoints(text, Login())[0])] == addresses.split()


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("a,6380", "such as 127.0.0.1:6380, not 'a,6380'"),
        ("::1:6380", "as in [::1]:6380 or [::1:6380]"),
        ("a,", "expected HOST:PORT, not 'a,'"),
        ("a:", "expected a port"),
        ("redis://ann:12,::1:6380,x@host", "a comma in a password as %2C"),
    ],
)
def test_malformed_list_of_node_addresses_is_rejected(text: str, message: str) -> None:
    with pytest.raises(ValueError, match=re.escape(message)):
        parse_endpoints(text, Login())


def test_client_connection_sets_tcp_nodelay() -> None:
    """Without TCP_NODELAY, a request that is sent in several parts is delayed by 40 ms."""
    with listen("127.0.0.1", 0) as there, Login().connect(there.getsockname(), 5) as sock:
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
