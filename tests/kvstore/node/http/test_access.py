"""Access control on ``--http-port``, with a server in this process."""

import base64
import http.client
import socket
import ssl
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvstore.manager.ports import find_free_ports
from kvstore.node.access.users import new_user, with_rules
from kvstore.node.client_state.client import Client
from kvstore.node.connections.connection_limit import SLOTS_MAX, ConnectionSlot
from kvstore.node.http.server import HttpServer
from kvstore.protocol.slot_map import SLOTS, Shard, ShardNode
from kvstore.settings.parsing import parse_settings
from kvstore.store.state.migration import MIGRATION_KEY, MigrationState
from kvstore.store.state.system_keys import USER
from raft.core.membership import Identity
from raft.status import NodeStatus
from raft.transport.tls import Certificates
from tests.raft.support.certificates import make_certificates
from tests.support.in_process.prompt_node import PromptNode, serving
from tests.support.states import write

ME = Identity("c", "m", "node1")
OWN = "127.0.0.1:80"
# A request with a wrong password, whose answer the server delays.
WRONG_LOGIN = "GET / HTTP/1.1\r\nAuthorization: Basic ZGVmYXVsdDp4\r\n\r\n"


@contextmanager
def http_port(directory: Path, *flags: str) -> Iterator[HttpServer]:
    """Yield the HTTP server of a node that is started with ``flags``."""
    given = (*flags, f"--http-port={find_free_ports(1)[0]}")
    settings = parse_settings(["--port", "1", *given], {})
    certificates = None if settings.tls is None else Certificates(settings.tls)
    with serving(PromptNode(), directory, *given) as server:
        port = HttpServer(settings, certificates, server.clock)
        port.service = server.service
        port.start()
        yield port
        port.shutdown()
        port.server_close()


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[HttpServer]:
    """Yield the HTTP server of a node without a password."""
    with http_port(tmp_path_factory.mktemp("open")) as port:
        yield port


@pytest.fixture
def guarded(tmp_path: Path) -> Iterator[HttpServer]:
    """Yield the HTTP server of a node with the password "open sesame"."""
    (tmp_path / "passwords").write_text("open sesame\n")
    with http_port(tmp_path, f"--password-file={tmp_path}/passwords") as port:
        yield port


def ask(
    port: HttpServer,
    path: str,
    body: str | None = None,
    headers: Mapping[str, str] | None = None,
    tls: ssl.SSLContext | None = None,
) -> int:
    return answer(port, path, body, headers, tls)[0]


def answer(
    port: HttpServer,
    path: str,
    body: str | None = None,
    headers: Mapping[str, str] | None = None,
    tls: ssl.SSLContext | None = None,
) -> tuple[int, str]:
    """Send a request, and return the response's status and text."""
    kind = {} if body is None else {"Content-Type": "application/json"}
    host, number = port.socket.getsockname()
    if tls is None:
        there = http.client.HTTPConnection(host, number, timeout=30.0)
    else:
        there = http.client.HTTPSConnection(host, number, timeout=30.0, context=tls)
    with closing(there) as connection:
        connection.request(
            "GET" if body is None else "POST", path, body, {**kind, **(headers or {})}
        )
        response = connection.getresponse()
        return response.status, response.read().decode()


def login(password: str, user: str = "default") -> dict[str, str]:
    code = base64.b64encode(f"{user}:{password}".encode()).decode()
    return {"Authorization": f"Basic {code}"}


@pytest.mark.parametrize(("path", "body"), [("/", None), ("/command", '["GET", "k"]')])
def test_http_request_with_an_unknown_host_header_is_refused_even_with_credentials(
    port: HttpServer, path: str, body: str | None
) -> None:
    """This guards against DNS rebinding, where a web page's own domain resolves to this host."""
    evil = {"Host": "evil.example"}
    assert ask(port, path, body, evil) == 403
    assert ask(port, path, body, evil | login("nonsense")) == 403
    assert ask(port, path, body, login("nonsense")) == 200


@pytest.mark.slow
def test_all_http_routes_except_health_checks_need_the_password(guarded: HttpServer) -> None:
    name = {"Host": "kv.example"}  # With a password, any Host header is accepted.
    assert ask(guarded, "/readyz", headers=name) == 200
    for path in ("/", "/metrics", "/status.json", "/backup", "/changes?keys=a"):
        assert ask(guarded, path, headers=name) == 401, "so that the browser asks for it"
        assert ask(guarded, path, headers=name | login("wrong")) == 401
    assert ask(guarded, "/", headers=name | login("open sesame")) == 200


@pytest.mark.slow
def test_unready_node_hides_cluster_details_from_unauthenticated_http_clients(
    port: HttpServer, guarded: HttpServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    why = (503, "another node is the primary\n")
    ready = NodeStatus(ME, is_serving=True, is_voter=True, has_caught_up=True)
    for each in (port, guarded):
        assert each.service is not None
        monkeypatch.setattr(each.service.node, "is_leader", False)
        monkeypatch.setattr(each.service.node, "status", lambda: ready)
    assert answer(port, "/readyz?primary") == why
    assert answer(port, "/readyz?primary", headers={"Host": "evil.example"}) == (503, "not ready\n")
    assert answer(guarded, "/readyz?primary") == (503, "not ready\n")
    assert answer(guarded, "/readyz?primary", headers=login("open sesame")) == why
    for each in (port, guarded):
        monkeypatch.setattr(each, "service", None)
        monkeypatch.setattr(each, "startup_status", lambda: "waiting for 10.0.0.1:6379")
    for path in ("/readyz", "/", "/metrics", "/status.json"):
        assert answer(port, path) == (503, "waiting for 10.0.0.1:6379\n")
        assert answer(guarded, path) == (503, "not ready\n")


@pytest.mark.slow
def test_http_backup_is_forbidden_for_a_user_who_cannot_read_all_keys(guarded: HttpServer) -> None:
    assert guarded.service is not None
    bob = with_rules(new_user("bob"), b"on >pw ~a:* +@all".split())
    write(guarded.service.store, b"SYSTEM", USER + b"bob", b"0", bob.text.encode())
    assert ask(guarded, "/", headers=login("pw", "bob")) == 200
    assert ask(guarded, "/backup", headers=login("pw", "bob")) == 403


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({}, 200),
        ({"Origin": f"http://{OWN}"}, 200),
        ({"Origin": "https://kv.example", "Sec-Fetch-Site": "same-origin"}, 200),
        ({"Origin": "http://evil.example"}, 403),
        ({"Origin": "null"}, 403),
        ({"Sec-Fetch-Site": "cross-site"}, 403),
        ({"Sec-Fetch-Site": "same-site"}, 403),
        ({"Content-Type": "text/plain"}, 415),  # A form on any web site can send this content type.
    ],
)
def test_http_command_from_another_origin_is_refused(
    port: HttpServer, headers: dict[str, str], status: int
) -> None:
    assert ask(port, "/command", '["GET", "k"]', {"Host": OWN, **headers}) == status


@pytest.mark.parametrize("code", ["é", "abc"])
def test_http_basic_auth_with_invalid_base64_is_refused(port: HttpServer, code: str) -> None:
    assert ask(port, "/", headers={"Authorization": f"Basic {code}"}) == 400


def test_deeply_nested_json_command_is_refused_before_parsing(
    port: HttpServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Python's JSON parser would overflow the stack and crash the process."""
    reader = Mock()
    monkeypatch.setattr("json.JSONDecoder.decode", reader)
    assert ask(port, "/command", "[" * 100_000) == 400
    assert not reader.mock_calls


@pytest.mark.slow
def test_http_command_body_is_not_parsed_before_authentication(guarded: HttpServer) -> None:
    assert ask(guarded, "/command", "no JSON") == 401
    assert ask(guarded, "/command", "no JSON", login("open sesame")) == 400


@pytest.mark.slow
def test_all_http_routes_except_health_checks_need_the_client_certificate(
    tmp_path: Path,
) -> None:
    """Load balancers have no client certificate."""
    files = make_certificates(tmp_path)
    passwords = tmp_path / "passwords"
    passwords.write_text("open sesame\n")
    tls = (
        f"--tls-cert={files.certificate}",
        f"--tls-key={files.key}",
        f"--tls-ca={files.authority}",
    )
    flags = (*tls, "--tls-auth-clients=yes", f"--password-file={passwords}")
    password = login("open sesame")
    plain = ssl.create_default_context(cafile=files.authority)
    shown = ssl.create_default_context(cafile=files.authority)
    shown.load_cert_chain(files.certificate, files.key)
    with http_port(tmp_path, *flags) as port:
        assert ask(port, "/livez", tls=plain) == 200
        assert ask(port, "/readyz", tls=plain) == 200
        assert ask(port, "/livez") == ask(port, "/readyz?primary") == 200
        for path, body in (("/status.json", None), ("/command", '["GET", "k"]'), ("/livez", "[]")):
            with pytest.raises(ConnectionError):
                ask(port, path, body, password)
        for path, body in (("/", None), ("/backup", None), ("/command", '["GET", "k"]')):
            assert ask(port, path, body, password, plain) == 403
        assert ask(port, "/", None, password, shown) == 200
        assert ask(port, "/", tls=shown) == 401


@pytest.mark.slow
def test_https_change_feed_sends_only_keys_that_the_user_may_read(
    tmp_path: Path,
) -> None:
    files = make_certificates(tmp_path)
    flags = (
        f"--tls-cert={files.certificate}",
        f"--tls-key={files.key}",
        f"--tls-ca={files.authority}",
    )
    tls = ssl.create_default_context(cafile=files.authority)
    ann = base64.b64encode(b"ann:secret").decode()
    with http_port(tmp_path, *flags) as port:
        assert port.service is not None
        user = with_rules(new_user("ann"), (b"on", b">secret", b"~a*", b"+follow"))
        write(port.service.store, b"SYSTEM", USER + b"ann", b"0", user.text.encode())
        host, number = port.socket.getsockname()
        with closing(http.client.HTTPSConnection(host, number, timeout=30.0, context=tls)) as there:
            there.request("GET", "/changes?keys=*", headers={"Authorization": f"Basic {ann}"})
            answer = there.getresponse()
            for key in ("b", "a"):
                assert ask(port, "/command", f'["SET", "{key}", "1"]', tls=tls) == 200
            lines = iter(answer.readline, b"")
            reported = next(line for line in lines if line.startswith(b"data"))
            assert b'"key": "a"' in reported


@pytest.mark.slow
def test_http_change_feed_closes_if_its_user_is_deleted_just_after_login(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The user is deleted after the password check, but before the client is registered."""
    ann = base64.b64encode(b"ann:secret").decode()
    with http_port(tmp_path) as port:
        service = port.service
        assert service is not None
        user = with_rules(new_user("ann"), (b"on", b">secret", b"~*", b"+follow"))
        write(service.store, b"SYSTEM", USER + b"ann", b"0", user.text.encode())

        def add_client(client: Client, slot: ConnectionSlot) -> bool:
            version = b"%d" % service.store.system_version(USER + b"ann")
            assert write(service.store, b"SYSTEM", USER + b"ann", version, b"")
            service.on_acl_change()
            service.clients[client.id] = client
            return True

        monkeypatch.setattr(port, "add_client", add_client)
        host, number = port.socket.getsockname()
        there = http.client.HTTPConnection(host, number, timeout=30.0)
        with closing(there), suppress(ConnectionError):
            there.request("GET", "/changes?keys=*", headers={"Authorization": f"Basic {ann}"})
            assert not there.getresponse().read(), "the connection ends"


def test_change_feed_sends_no_body_for_the_http_head_method(port: HttpServer) -> None:
    assert port.service is not None
    with socket.create_connection(port.socket.getsockname(), timeout=30.0) as there:
        there.sendall(b"HEAD /changes?keys=a HTTP/1.0\r\nHost: localhost\r\n\r\n")
        assert there.makefile("rb").read().endswith(b"\r\n\r\n"), "there is no body"


@pytest.mark.slow
@pytest.mark.parametrize("message", ["GET /livez HTTP/1.1\r\n", WRONG_LOGIN])
def test_livez_answers_while_all_http_connection_slots_are_taken(
    guarded: HttpServer, message: str
) -> None:
    """Otherwise a liveness probe would fail, and the busy node would be restarted."""
    with ExitStack() as stack:
        for _ in range(SLOTS_MAX + 10):
            sock = socket.create_connection(guarded.socket.getsockname(), timeout=30.0)
            stack.enter_context(sock).sendall(message.encode())
        assert ask(guarded, "/livez") == 200


@pytest.mark.slow
def test_http_change_feed_answers_503_after_a_migration_to_redis_cluster(
    guarded: HttpServer,
) -> None:
    assert guarded.service is not None
    moved = MigrationState(shards=[Shard(0, SLOTS - 1, [ShardNode("10.0.0.1", 7001)])]).encode()
    write(guarded.service.store, b"SYSTEM", MIGRATION_KEY, b"0", moved)

    assert ask(guarded, "/changes?keys=a", headers=login("open sesame")) == 503


def add_user(port: HttpServer, rules: str) -> dict[str, str]:
    """Create the user ann, and return the headers of her login."""
    assert port.service is not None
    ann = with_rules(new_user("ann"), [b"on", b">pw", *rules.encode().split()])
    write(port.service.store, b"SYSTEM", USER + b"ann", b"0", ann.stored_text.encode())
    return login("pw", "ann")


IN_DATABASE_1 = [
    ("/command?database=1", '["GET", "k"]'),
    ("/keys?database=1", None),
    ("/changes?keys=*&database=1", None),
]


@pytest.mark.slow
@pytest.mark.parametrize(("path", "body"), IN_DATABASE_1)
def test_http_access_to_another_database_requires_permission_for_the_select_command(
    guarded: HttpServer, path: str, body: str | None
) -> None:
    status, text = answer(guarded, path, body, add_user(guarded, "~* +@all -select"))

    assert (status, "'select' command" in text) == (403, True)


@pytest.mark.parametrize(
    ("path", "body"),
    [
        *IN_DATABASE_1,
        *((path, None) for path in ("/", "/metrics", "/top.json", "/backup", "/memory")),
        ("/command", '["SET", "k", "v"]'),
    ],
)
@pytest.mark.slow
def test_forbidden_http_route_is_recorded_in_the_acl_log(
    guarded: HttpServer, path: str, body: str | None
) -> None:
    assert guarded.service is not None

    answer(guarded, path, body, add_user(guarded, "~* +get +scan +follow"))

    assert [(each.user, each.count) for each in guarded.service.access.denials] == [("ann", 1)]
