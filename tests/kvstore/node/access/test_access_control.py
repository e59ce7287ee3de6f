"""Passwords, users and TLS on an in-process server, tested with an unmodified Redis client."""

import os
import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from kvstore.client.login import Login
from kvstore.errors import ForbiddenError, WrongPasswordError
from kvstore.node.access import command_rules
from kvstore.node.access.access_control import (
    AUTH_FAILURES_FREE,
    AccessControl,
    AuthThrottle,
    is_loopback,
)
from kvstore.node.access.command_rules import level_of_rule
from kvstore.node.access.users import User, hash_password, parse_stored_user, replicated_user
from kvstore.node.client_state.client import Client
from kvstore.node.client_state.client_socket import ClientSocket
from kvstore.node.connections.listener import TCPServer
from kvstore.node.execution.engine import Attempt
from kvstore.node.execution.request import Request
from kvstore.node.service.barriers import Barrier
from kvstore.protocol.hash_slot import crc16_slot
from kvstore.protocol.resp import encode_request
from kvstore.settings.config import RedisOptions
from kvstore.settings.passwords import PasswordFileError
from kvstore.store.state.entry_payload import encode_payload
from kvstore.store.state.system_keys import USER
from kvstore.version import PROGRAM
from raft.requests.pending import PendingRequest
from raft.transport.tls import Certificates, TlsSocket
from raft.util.clock import Clock
from tests.raft.support.certificates import make_certificates
from tests.support.in_process.prompt_node import PromptNode, RawClient, client_of, serving
from tests.support.processes.cluster import LineConnection, SingleNode, eventually


def client(server: TCPServer, user: str | None = None, password: str | None = None) -> redis.Redis:
    found = client_of(server)
    found.connection_pool.connection_kwargs.update(username=user, password=password)
    return found


def connect_to(server: TCPServer) -> socket.socket:
    return socket.create_connection(server.socket.getsockname(), timeout=30.0)


def ann_on(server: TCPServer) -> RawClient:
    """Return a connection that is logged in as ann."""
    client = RawClient(server)
    client.send_lines("AUTH ann pw")
    client.expect("+OK")
    return client


@pytest.fixture
def guarded(tmp_path: Path) -> Iterator[TCPServer]:
    """Yield a server whose password is "pw"."""
    (tmp_path / "passwords").write_text("pw\n")
    with serving(PromptNode(), tmp_path, f"--password-file={tmp_path}/passwords") as server:
        yield server


def acl(server: TCPServer, *args: str) -> Any:
    return client(server).execute_command("ACL", *args)  # type: ignore[no-untyped-call]


@pytest.mark.parametrize("rules", [b"on #" + b"0" * 64, b"off nopass"])
@pytest.mark.parametrize("has_caught_up", [False, True])
def test_client_is_disconnected_when_a_lagging_node_learns_that_a_password_is_required(
    tmp_path: Path, rules: bytes, has_caught_up: bool
) -> None:
    """On a node that had caught up, an existing connection stays logged in, as in Redis."""
    node = PromptNode()
    node.has_caught_up = has_caught_up
    with serving(node, tmp_path) as server, connect_to(server) as sock:
        whoami = encode_request([b"ACL", b"WHOAMI"])
        sock.sendall(whoami)
        assert b"default" in sock.recv(100)

        request = [b"SYSTEM", USER + b"default", b"0", rules + b" ~* &* +@all"]
        server.service.proposer.commit_internal(request)

        reply = b""
        with suppress(ConnectionError):
            sock.sendall(whoami)
            reply = sock.recv(100)
        assert (b"default" in reply) == has_caught_up


@pytest.mark.parametrize(
    ("rules", "stays"), [("resetpass >new", False), ("off", False), (">new", True)]
)
def test_client_is_disconnected_when_a_lagging_node_learns_that_its_password_was_revoked(
    tmp_path: Path, rules: str, stays: bool
) -> None:
    """After a crash, the saved state may have a password that the log removes."""
    node = PromptNode()
    node.has_caught_up = False
    with serving(node, tmp_path) as server:
        acl(server, "SETUSER", "ann", "on", ">pw", "+@all")
        ann = ann_on(server)

        acl(server, "SETUSER", "ann", *rules.split())

        reply = b""
        with suppress(ConnectionError):
            ann.sock.sendall(encode_request([b"ACL", b"WHOAMI"]))
            reply = ann.sock.recv(100)
        assert (b"ann" in reply) == stays


@pytest.mark.parametrize("request_line", ["AUTH ann pw", "HELLO 2 AUTH ann pw"])
def test_user_just_created_at_another_node_can_log_in(
    server: TCPServer, monkeypatch: pytest.MonkeyPatch, request_line: str
) -> None:
    _set_ann_at_another_node(server, monkeypatch)

    reply = client(server).execute_command(*request_line.split())  # type: ignore[no-untyped-call]

    assert reply


@pytest.mark.parametrize(
    "line",
    ["GETUSER ann", "DRYRUN ann GET k", "LIST", "USERS"],
    ids=lambda line: line.split()[0],
)
def test_acl_commands_see_a_user_just_created_at_another_node(
    server: TCPServer, monkeypatch: pytest.MonkeyPatch, line: str
) -> None:
    _set_ann_at_another_node(server, monkeypatch)

    shown = acl(server, *line.split())

    assert shown == "OK" or len(shown) >= 2


def test_client_list_escapes_a_user_name_that_is_not_utf_8(
    server: TCPServer,
) -> None:
    acl(server, "SETUSER", b"ann\xff", "on", "nopass", "+@all")  # type: ignore[arg-type]
    with client(server) as ann:
        ann.execute_command("AUTH", b"ann\xff", "")

        assert r"ann\udcff" in [row["user"] for row in client(server).client_list()]


def test_login_waits_for_the_latest_acl_changes_even_if_the_password_is_wrong(
    server: TCPServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the response time would reveal a correct guess, despite the rate limit."""
    acl(server, "SETUSER", "ann", "on", ">pw", "~*", "+@all")
    asked: list[str] = []

    def catch_up(on_passed) -> None:
        asked.append("news")
        on_passed(None)

    monkeypatch.setattr(server.service.proposer, "brief_barrier", Barrier(catch_up))

    assert client(server).execute_command("AUTH", "ann", "pw")  # type: ignore[no-untyped-call]
    with pytest.raises(redis.AuthenticationError):
        client(server).execute_command("AUTH", "ann", "no")  # type: ignore[no-untyped-call]

    assert asked == ["news"] * 2


def _set_ann_at_another_node(server: TCPServer, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the node learn of the user ann only at its next linearizable read."""
    node = server.service.node
    rules = b"on nopass ~* &* +@all"

    def read_later(on_done: Callable[[PendingRequest], None], **options: Any) -> None:
        payload = encode_payload(node.stamp_ms(), [b"SYSTEM", USER + b"ann", b"0", rules])
        node.propose_later([payload], on_done)

    monkeypatch.setattr(type(node), "has_leader", True)
    monkeypatch.setattr(node, "read_later", read_later)


# ---- Users ---------------------------------------------------------------------------------------


def test_acl_user_may_do_exactly_what_its_rules_allow(server: TCPServer):
    acl(server, "SETUSER", "ann", "on", ">pw", "~a:*", "+get", "+set", "+memory|stats")
    ann = client(server, "ann", "pw")
    assert ann.set("a:1", "x")
    assert ann.get("a:1") == "x"
    with pytest.raises(redis.exceptions.NoPermissionError, match="access a key"):
        ann.get("b")
    with pytest.raises(redis.exceptions.NoPermissionError, match="'incrby' command"):
        ann.incr("a:2")
    assert ann.memory_stats()
    with pytest.raises(redis.exceptions.NoPermissionError, match=r"'memory\|doctor' command"):
        ann.execute_command("MEMORY DOCTOR")  # type: ignore[no-untyped-call]
    with pytest.raises(redis.AuthenticationError):
        client(server, "ann", "wrong").get("a:1")
    found = {(row["reason"], row["object"]) for row in acl(server, "LOG")}
    assert found >= {("key", "b"), ("command", "incrby"), ("auth", "AUTH")}


def test_error_tells_a_replica_that_syncing_requires_read_access_to_all_keys(
    server: TCPServer,
):
    """SYNC names no key, so the usual error about a key would be confusing."""
    acl(server, "SETUSER", "ann", "on", ">pw", "~a*", "+@all")
    with pytest.raises(redis.exceptions.NoPermissionError, match="who may read all keys"):
        client(server, "ann", "pw").execute_command("SYNC")  # type: ignore[no-untyped-call]


def test_acl_change_applies_to_open_connections(server: TCPServer):
    acl(server, "SETUSER", "ann", "on", ">pw", "~*", "+@all", "&*")
    with client(server, "ann", "pw") as ann:
        assert ann.set("k", "v")
        acl(server, "SETUSER", "ann", "-set")
        with pytest.raises(redis.exceptions.NoPermissionError):
            ann.set("k", "v")
        acl(server, "DELUSER", "ann")
        with pytest.raises((redis.ConnectionError, redis.AuthenticationError)):
            ann.get("k")


def test_user_that_deletes_itself_gets_the_reply_before_being_disconnected(
    server: TCPServer,
) -> None:
    acl(server, "SETUSER", "ann", "on", ">pw", "+acl", "+ping")
    client = RawClient(server)
    client.send_lines("AUTH ann pw", "ACL DELUSER ann", "PING")
    client.expect("+OK :1")
    assert client.file.read() == b""


@pytest.mark.parametrize("rules", ["+@all -getdel", "+getdel|key", "(+get +getdel)"])
def test_acl_rule_is_refused_until_all_members_know_its_command(
    server: TCPServer, monkeypatch: pytest.MonkeyPatch, rules: str
) -> None:
    """A node of the level before would ignore the rule, or the whole selector that contains it."""
    newer = SimpleNamespace(level=PROGRAM.level + 1)
    monkeypatch.setattr(command_rules, "registry", SimpleNamespace(COMMANDS={"GETDEL": newer}))

    with pytest.raises(redis.ResponseError, match="not all members know"):
        acl(server, "SETUSER", "ann", *rules.split())
    acl(server, "SETUSER", "bob", "alldbs", "+get", "+json.get", "+@search", "~a")


def test_acl_rules_are_parsed_outside_the_global_login_lock(
    server: TCPServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    locked: list[bool] = []

    def parse(name: str, text: bytes | None) -> User | None:
        if text:
            locked.append(server.service.access._lock.locked())
        return replicated_user(name, text)

    monkeypatch.setattr("kvstore.node.access.access_control.replicated_user", parse)
    acl(server, "SETUSER", "ann", "on", ">pw")
    client = ann_on(server)
    acl(server, "SETUSER", "ann", "+ping")
    client.send_lines("PING")
    client.expect("+PONG")

    assert locked == [False, False]


def test_acl_log_shows_whether_a_denied_command_was_in_a_transaction(server: TCPServer) -> None:
    acl(server, "SETUSER", "ann", "on", ">pw", "+multi")
    client = RawClient(server)
    client.send_lines("AUTH ann pw", "GET a", "MULTI", "GET a")
    for _ in range(4):
        client.file.readline()
    assert [entry["context"] for entry in acl(server, "LOG")] == ["multi", "toplevel"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("request_", "rule"),
    [
        ("SUBSCRIBE news", "resetchannels"),
        ("SUBSCRIBE news", "-subscribe"),
        ("PSUBSCRIBE n*", "resetchannels"),
        ("SSUBSCRIBE news", "reset"),
        ("MONITOR", "-monitor"),
    ],
)
def test_subscriber_that_loses_its_permission_is_disconnected(
    server: TCPServer, request_: str, rule: str
) -> None:
    """It still gets messages after a change that keeps its permissions, but none after the loss."""

    def publish(message: str) -> None:
        client(server).publish("news", message)
        client(server).execute_command("SPUBLISH", "news", message)  # type: ignore[no-untyped-call]

    rules = ("on", ">pw", "&news", "&n*", "+subscribe", "+psubscribe", "+ssubscribe", "+monitor")
    acl(server, "SETUSER", "ann", *rules)
    raw = ann_on(server)
    raw.send_lines(request_)
    assert raw.sock.recv(1000)
    acl(server, "SETUSER", "ann", "-ping")
    publish("public")
    acl(server, "SETUSER", "ann", rule)
    publish("secret")
    heard = raw.file.read()  # reads until the server closes the connection
    assert b"public" in heard
    assert b"secret" not in heard


def test_subscriber_whose_permission_is_revoked_during_subscribe_is_disconnected(
    server: TCPServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    acl(server, "SETUSER", "ann", "on", ">pw", "&news", "+subscribe")
    prepare = server.service.feeds.pubsub.prepare

    def change_user(*arguments: Any) -> object:  # runs after the permission check
        acl(server, "SETUSER", "ann", "resetchannels")
        return prepare(*arguments)

    client = ann_on(server)
    monkeypatch.setattr(server.service.feeds.pubsub, "prepare", change_user)
    # ``change_user`` waits for the event loop, so it must run on the client's thread.
    monkeypatch.setattr("kvstore.node.execution.routing._take_subscriptions", lambda _: None)
    client.send_lines("SUBSCRIBE news")
    assert client.file.read() == b""


def test_acl_rules_apply_to_fast_path_requests(server: TCPServer) -> None:
    """The event loop, not the client's thread, reads fast-path requests on an idle connection."""
    acl(server, "SETUSER", "ann", "on", ">pw", "~a:*", "+get", "+set")
    client = ann_on(server)
    for line in ("GET b", "GET b", "SET b x", "SET b x"):
        client.send_lines(line)
        assert client.file.readline().startswith(b"-NOPERM")


def test_exec_runs_nothing_if_a_permission_was_revoked_after_queuing(
    server: TCPServer,
) -> None:
    acl(server, "SETUSER", "ann", "on", ">pw", "~*", "+@all")
    raw = ann_on(server)
    raw.send_lines("MULTI", "SET k v")
    raw.expect("+OK +QUEUED")
    acl(server, "SETUSER", "ann", "-set")
    raw.send_lines("EXEC")
    assert raw.file.readline().startswith(b"-NOPERM")
    assert client(server).get("k") is None


@pytest.mark.slow
def test_script_is_limited_to_its_users_permissions(server: TCPServer):
    pytest.importorskip("lupa")
    rules = ("on", ">pw", "~a:*", "+get", "+eval")
    acl(server, "SETUSER", "ann", *rules)
    ann = client(server, "ann", "pw")
    assert ann.eval("return redis.call('GET', KEYS[1])", 1, "a:1") is None
    with pytest.raises(redis.ResponseError, match="No permissions to run"):
        ann.eval("return redis.call('SET', KEYS[1], 'x')", 1, "a:1")
    with pytest.raises(redis.ResponseError, match="No permissions to access a key"):
        ann.eval("return redis.call('GET', 'b')", 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "answer"),
    [
        ("'get', 'a'", "false"),
        ("'set', 'a', '1'", "true"),
        ("'set', 'b', '1'", "false"),
        ("'set'", "true"),
        ("'publish', 'b', '1'", "false"),
        ("'publish', 'c', '1'", "true"),
        ("'eval', 'return 1', '1', 'b'", "false"),
        ("'eval'", "Invalid command passed to redis.acl_check_cmd"),  # Redis crashes on this call
        ("'config', 'get', 'b'", "true"),
        ("'config'", "true"),
        ("'multi'", "true"),
        ("'config', 'nosuch', 'b'", "Invalid command passed to redis.acl_check_cmd"),
        ("'nosuch'", "Invalid command passed to redis.acl_check_cmd"),
        ("", "Please specify at least one argument"),
        ("'get', {}", "Lua redis lib command arguments must be strings or integers"),
    ],
)
def test_lua_script_can_check_acl_permissions_as_in_redis(
    server: TCPServer, command: str, answer: str
) -> None:
    """The expected answers are those of Redis 7.0.15."""
    pytest.importorskip("lupa")
    acl(server, "SETUSER", "ann", "on", ">pw", "~a*", "+@all", "-get", "&c*")
    ann = client(server, "ann", "pw")

    try:
        output = ann.eval(f"return tostring(redis.acl_check_cmd({command}))", 0)
    except redis.ResponseError as error:
        output = str(error)

    assert output.startswith(answer)


@pytest.mark.slow
def test_script_cannot_write_if_its_user_is_deleted_after_the_permission_check(
    server: TCPServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("lupa")
    acl(server, "SETUSER", "ann", "on", ">pw", "~a:*", "+set", "+eval")
    convert = Attempt._to_script_request

    def delete_then_convert(attempt: Attempt, request: Request) -> Any:
        request.client.user = None
        return convert(attempt, request)

    monkeypatch.setattr(Attempt, "_to_script_request", delete_then_convert)

    with pytest.raises(redis.ResponseError, match="No permissions to run"):
        client(server, "ann", "pw").eval("return redis.call('SET', 'a:1', 'x')", 0)
    assert client(server).keys() == []


@pytest.mark.slow
def test_script_that_escapes_the_lua_sandbox_cannot_write_forbidden_keys(
    server: TCPServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node does not trust the script worker, and checks the permissions of its writes again."""
    pytest.importorskip("lupa")
    acl(server, "SETUSER", "ann", "on", ">pw", "~a:*", "+set", "+eval")
    ann = client(server, "ann", "pw")
    assert ann.eval("return redis.call('SET', 'a:1', 'x')", 0) == "OK"
    process = server.service.scripts._worker
    assert process is not None
    output = [[b"DONE", b"1", b"0"], [b"+OK\r\n"], [b"SET", b"b", b"x"]]
    monkeypatch.setattr(process._pipe, "take_message", lambda: (0, output))

    with pytest.raises(redis.ResponseError, match="Nothing of it was done"):
        ann.eval("return 1", 0)
    assert client(server).keys() == ["a:1"]


def test_raft_log_contains_no_plaintext_password(node: PromptNode, server: TCPServer):
    acl(server, "SETUSER", "ann", "on", ">open-sesame", "+@all")
    assert any(b"ann" in entry for entry in node.entries)
    assert not any(b"open-sesame" in entry for entry in node.entries)


def test_monitor_hides_passwords(server: TCPServer):
    with client(server).monitor() as monitor:  # type: ignore[no-untyped-call]
        acl(server, "SETUSER", "ann", "on", ">open-sesame", "+@all")
        client(server, "ann", "open-sesame").ping()
        for mistake in (
            *("CONFIG SET requirepass open-sesame", "HELO 3 AUTH ann open-sesame"),
            *("HELLO 3 AUTH open-sesame", "HELLO 3 AUHT ann open-sesame", "AUTH open-sesame"),
        ):
            with pytest.raises(redis.RedisError):
                client(server).execute_command(*mistake.split())  # type: ignore[no-untyped-call]
        shown = [monitor.next_command()["command"]]
        while "AUTH (" not in shown[-1] or "HELLO" in shown[-1]:
            shown.append(monitor.next_command()["command"])
    assert sum("HELLO 3" in line for line in shown) >= 2
    assert not any("sesame" in line for line in shown)


# ---- The password file ---------------------------------------------------------------------------


def test_clients_need_a_password_that_is_currently_in_the_password_file(tmp_path: Path):
    passwords = tmp_path / "passwords"
    # A byte order mark and CR LF, as an editor on Windows may save the file.
    passwords.write_bytes(b"\xef\xbb\xbfnew \r\nold\r\n  \r\n")
    with serving(PromptNode(), tmp_path, "--password-file", str(passwords)) as server:
        with pytest.raises(redis.AuthenticationError, match="Authentication required"):
            client(server).get("k")
        for password in ("new", "old"):
            assert client(server, password=password).set("k", "v")
        with pytest.raises(redis.AuthenticationError):
            client(server, password="  ").get("k")
        assert not server.service.access.reload_password_file()
        before = passwords.stat()
        passwords.write_text("newer")
        os.utime(passwords, ns=(1, before.st_mtime_ns))  # NixOS, OSTree and cp -p keep the mtime
        assert server.service.access.reload_password_file()
        with pytest.raises(redis.AuthenticationError):
            client(server, password="old").get("k")
        assert client(server, password="newer").get("k") == "v"


def test_password_ends_at_its_expiry_even_if_the_file_has_become_unusable(
    guarded: TCPServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    access, passwords = guarded.service.access, tmp_path / "passwords"
    passwords.write_text("gone expires=2000-01-01\nold expires=2100-01-01T00:00Z\nold\nnew\n")
    access.reload_password_file()
    assert Login(password_file=passwords).words[-1] == b"old"
    assert client(guarded, password="old").set("k", "v")
    for text, error in (
        ("old expires=2200-01-01", "every password"),
        ("a expires=b\nc", "not a time"),
    ):
        passwords.write_text(text)
        with pytest.raises(PasswordFileError, match=error):
            access.reload_password_file()

    monkeypatch.setattr("kvstore.node.access.access_control.time", Mock(time=lambda: 4102444800))
    access.refresh_passwords()

    assert client(guarded, password="new").get("k") == "v"
    for password in ("gone", "old", "old expires=2100-01-01T00:00Z", None):
        with pytest.raises(redis.AuthenticationError):
            client(guarded, password=password).get("k")


@pytest.mark.parametrize("rules", ["-flushall", "on", "reset {listed}"])
def test_editing_the_default_user_does_not_store_passwords_from_the_password_file(
    guarded: TCPServer, tmp_path: Path, rules: str
) -> None:
    with client(guarded, password="pw") as admin:
        listed = admin.acl_list()[0].removeprefix("user default ")
        admin.execute_command("ACL", "SETUSER", "default", *rules.format(listed=listed).split())

    (tmp_path / "passwords").write_text("new\n")
    assert guarded.service.access.reload_password_file()

    assert client(guarded, password="new").set("k", "v")
    for password in ("pw", None):
        with pytest.raises(redis.AuthenticationError):
            client(guarded, password=password).get("k")


@pytest.mark.parametrize(
    "line",
    [
        ["ACL", "SETUSER", "default", ">new", "<pw"],
        ["ACL", "SETUSER", "default", f"!{hash_password(b'pw')}"],
    ],
    ids=["password", "hash"],
)
def test_password_from_the_password_file_cannot_be_removed_by_a_command(
    guarded: TCPServer, line: list[str]
) -> None:
    """Replying OK would wrongly suggest that the password no longer works."""
    with pytest.raises(redis.ResponseError, match="remove it there"):
        client(guarded, password="pw").execute_command(*line)


def test_password_file_reload_during_a_user_lookup_revokes_the_old_password(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    passwords = tmp_path / "passwords"
    passwords.write_text("old")
    with serving(PromptNode(), tmp_path, "--password-file", str(passwords)) as server:

        def change_file(user: User, **changes: Any) -> User:
            monkeypatch.undo()
            passwords.write_text("new")
            assert server.service.access.reload_password_file()
            return replace(user, **changes)

        monkeypatch.setattr("kvstore.node.access.access_control.replace", change_file)
        assert server.service.access.find_user("default")
        with pytest.raises(redis.AuthenticationError):
            client(server, password="old").get("k")
        assert client(server, password="new").set("k", "v")


@pytest.mark.slow
@pytest.mark.usefixtures("restless_threads")
def test_acl_denials_can_be_recorded_from_several_threads_at_once(
    server: TCPServer,
) -> None:
    def refuse(thread: int) -> None:
        for number in range(500):
            error = ForbiddenError("no", "key", f"{thread}:{number}")
            server.service.access.record_denial(newcomer, error)

    with socket.socket() as sock, ThreadPoolExecutor(4) as threads:
        newcomer = Client(server.service, sock, "a test")
        for future in [threads.submit(refuse, thread) for thread in range(4)]:
            future.result()


def test_text_protocol_refuses_reads_writes_and_admin_commands_before_auth(guarded: TCPServer):
    with LineConnection(guarded.socket.getsockname()) as connection:
        for line in ("GET k", "SET k v", "KEYS *", "STATUS", "MEMBER LIST", "BACKUP"):
            assert connection.ask(line).get("code") == "AUTH", line
        assert connection.ask("AUTH wrong")["code"] == "AUTH"
        assert connection.ask("AUTH pw")["status"] == "OK"
        assert connection.ask("GET k")["status"] == "NOT_FOUND"


def test_large_request_is_accepted_only_after_login(guarded: TCPServer) -> None:
    large = encode_request([b"SET", b"k", bytes(20_000)])
    with connect_to(guarded) as sock:
        sock.sendall(large)
        assert b"larger than" in sock.recv(1000)
    with connect_to(guarded) as sock:
        sock.sendall(encode_request([b"AUTH", b"pw"]))
        assert sock.recv(100) == b"+OK\r\n"
        sock.sendall(large)
        assert sock.recv(100) == b"+OK\r\n"


@pytest.mark.slow
@pytest.mark.parametrize("speaks_tls", [False, True])
def test_idle_unauthenticated_clients_cannot_lock_out_users(
    tmp_path: Path, speaks_tls: bool
) -> None:
    passwords = tmp_path / "passwords"
    passwords.write_text("pw\n")
    flags = ("--password-file", str(passwords), "--max-clients", "5")
    before = client_threads()
    with serving(PromptNode(), tmp_path, *flags) as server, ExitStack() as stack:
        user = client(server, password="pw")
        if speaks_tls:
            files = make_certificates(tmp_path)
            server.service.certificates = Certificates(files)
            _, port = server.socket.getsockname()
            user = redis.Redis(
                port=port, password="pw", ssl=True, ssl_ca_certs=str(files.authority)
            )
        for _ in range(20):
            stack.enter_context(connect_to(server))
        assert user.ping()
        eventually(lambda: len(client_threads() - before) <= 5, "those that were cut off are gone")


def test_connection_limit_holds_while_many_clients_guess_passwords(
    server: TCPServer,
) -> None:
    """A client that is disconnected while its guess is being delayed must release its thread."""
    before = client_threads()
    server.service.apply_settings(replace(server.service.settings, max_clients=5))
    acl(server, "SETUSER", "default", ">pw")
    with connect_to(server) as user, ExitStack() as stack:
        user.sendall(encode_request([b"AUTH", b"pw"]))
        assert user.recv(100) == b"+OK\r\n"
        for number in range(AUTH_FAILURES_FREE + 20):
            guess = encode_request([b"AUTH", b"default", b"guess %d" % number])
            stack.enter_context(connect_to(server)).sendall(guess)
        user.sendall(encode_request([b"PING"]))
        assert user.recv(100) == b"+PONG\r\n"
        eventually(lambda: len(client_threads() - before) <= 5, "those that were cut off are gone")


def client_threads() -> set[threading.Thread]:
    """Return the client threads of this process, including those left by earlier tests."""
    return {thread for thread in threading.enumerate() if thread.name.startswith("client-")}


# ---- TLS -----------------------------------------------------------------------------------------


def test_request_sent_with_the_end_of_the_tls_handshake_is_answered(
    tmp_path: Path,
) -> None:
    certificates = Certificates(make_certificates(tmp_path))
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = certificates.client_context().wrap_bio(incoming, outgoing)
    with serving(PromptNode(), tmp_path) as server:
        server.service.certificates = certificates
        with connect_to(server) as sock:
            while True:
                try:
                    tls.do_handshake()
                    break
                except ssl.SSLWantReadError:
                    sock.sendall(outgoing.read())
                    incoming.write(sock.recv(65536))
            tls.write(encode_request([b"PING"]))
            sock.sendall(outgoing.read())
            reply = b""
            while not reply:  # a session ticket may come first
                incoming.write(sock.recv(65536))
                with suppress(ssl.SSLWantReadError):
                    reply = tls.read(100)
            assert reply == b"+PONG\r\n"


@pytest.mark.slow
def test_tls_auth_clients_admits_only_clients_with_a_certificate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A client with a certificate needs no password, even from another host."""
    monkeypatch.setattr(TlsSocket, "getpeername", lambda _: ("192.0.2.1", 1))
    files = make_certificates(tmp_path)
    flags = {"cert": files.certificate, "key": files.key, "ca": files.authority}
    given = [f"--tls-{name}={path}" for name, path in flags.items()]
    with serving(PromptNode(), tmp_path, *given, "--tls-auth-clients=yes") as server:
        server.service.certificates = Certificates(files)
        _, port = server.socket.getsockname()
        tls: dict[str, Any] = {"ssl": True, "ssl_ca_certs": str(files.authority)}
        shown: dict[str, Any] = {
            "ssl_certfile": str(files.certificate),
            "ssl_keyfile": str(files.key),
        }
        assert redis.Redis(port=port, **tls, **shown).set("k", "v")
        with pytest.raises(redis.ConnectionError):
            redis.Redis(port=port, **tls).get("k")


# ---- Unauthenticated clients ---------------------------------------------------------------------


def test_node_without_a_password_refuses_remote_clients(
    server: TCPServer, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(ClientSocket, "is_untrusted_remote", True)
    with pytest.raises(redis.ResponseError, match="only clients on its own host"):
        client(server).get("k")


def test_remote_client_needs_no_login_if_protected_mode_is_off_and_no_password_is_set(
    server: TCPServer, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(ClientSocket, "is_untrusted_remote", True)
    service = server.service
    settings = replace(service.settings, redis=RedisOptions(is_protected=False))
    monkeypatch.setattr(
        service, "access", AccessControl(service.machine, settings, lambda: True, lambda: True)
    )
    assert client(server).get("k") is None

    acl(server, "SETUSER", "default", ">pw")

    assert first_reply(server, "GET k").startswith(b"-NOAUTH")


def test_remote_login_without_a_password_works_only_on_a_protected_standalone_node(
    server: TCPServer, monkeypatch: pytest.MonkeyPatch
):
    acl(server, "SETUSER", "quota", "on", "nopass", "~*", "+@all")
    monkeypatch.setattr(ClientSocket, "is_untrusted_remote", True)
    service, replies = server.service, []
    for is_single_node, password in ((False, "pw"), (True, ""), (True, "pw")):
        options = RedisOptions(password=password, disabled_commands=("del",))
        settings = replace(service.settings, redis=replace(options, is_single_node=is_single_node))
        access = AccessControl(service.machine, settings, lambda: True, lambda: True)
        monkeypatch.setattr(service, "access", access)
        replies.append(first_reply(server, "AUTH quota any")[:3])

    assert [reply == b"+OK" for reply in replies] == [False, False, True]
    with pytest.raises(redis.exceptions.NoPermissionError):
        client(server, password="pw").execute_command("DELETE", "k")


def test_acl_file_cannot_widen_permissions_that_were_set_with_acl_setuser(
    server: TCPServer, monkeypatch: pytest.MonkeyPatch
):
    acl(server, "SETUSER", "app", "on", "nopass", "~*", "+get")
    access = server.service.access
    lines = {"default": "on >pw ~* +get", "app": "on >pw ~* +@all"}
    access.early_lines = {name: parse_stored_user(name, text) for name, text in lines.items()}
    access.locked_names = frozenset(lines)

    for name in lines:
        assert first_reply(server, f"AUTH {name} other").startswith(b"-WRONGPASS")
        assert client(server, user=name, password="pw").get("k") is None
        with pytest.raises(redis.exceptions.NoPermissionError):
            client(server, user=name, password="pw").flushall()
    monkeypatch.setattr(ClientSocket, "is_untrusted_remote", True)
    assert not [name for name in lines if first_reply(server, f"AUTH {name} pw").startswith(b"+OK")]


SENTINEL_QUERIES = (
    *("HELLO 3 SETNAME me", "HELLO 2", "CLIENT SETINFO LIB-NAME some", "CLIENT SETNAME me", "PING"),
    "CLIENT MAINT_NOTIFICATIONS ON",
    *("SENTINEL MASTERS", "SENTINEL SENTINELS mymaster", "SENTINEL REPLICAS mymaster"),
    "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster",
    "SUBSCRIBE +switch-master +slave",
    "PSUBSCRIBE switch-master [-+]sdown +slave +sentinel [-+]odown +slave-reconf-done",
)


def first_reply(server: TCPServer, request_: str) -> bytes:
    """Return the first reply line on a new connection. Unlike ``RawClient``, send no PING first."""
    with connect_to(server) as sock, sock.makefile("rb") as replies:
        sock.sendall(encode_request(request_.encode().split()))
        return replies.readline()


def test_sentinel_queries_need_no_login_by_default(
    guarded: TCPServer,
) -> None:
    """Most applications configure their password for the data connection only."""
    for question in SENTINEL_QUERIES:
        assert not first_reply(guarded, question).startswith(b"-NOAUTH"), question


@pytest.mark.parametrize(
    "request_",
    [
        *("GET k", "SET k v", "PUBLISH +slave x", "INFO", "ROLE", "CLUSTER NODES", "ACL WHOAMI"),
        *("CLIENT LIST", "CLIENT KILL 1:1", "CONFIG GET *", "MONITOR", "MULTI", "EVAL x 0"),
        *("SUBSCRIBE news", "SUBSCRIBE +switch-master news", "SSUBSCRIBE +slave"),
        *("PSUBSCRIBE *", "PSUBSCRIBE +s*", "PUBSUB CHANNELS"),
    ],
)
@pytest.mark.slow
def test_unauthenticated_client_gets_noauth_for_non_sentinel_commands(
    guarded: TCPServer, request_: str
) -> None:
    assert first_reply(guarded, request_).startswith(b"-NOAUTH")


def test_sentinel_queries_require_a_login_if_the_sentinel_auth_flag_is_set(
    tmp_path: Path,
) -> None:
    (tmp_path / "passwords").write_text("pw\n")
    flags = f"--password-file={tmp_path}/passwords", "--sentinel-auth=yes"
    with serving(PromptNode(), tmp_path, *flags) as server:
        for question in SENTINEL_QUERIES:
            assert first_reply(server, question).startswith(b"-NOAUTH"), question


def test_node_without_a_password_denies_remote_sentinel_queries(
    server: TCPServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ClientSocket, "is_untrusted_remote", True)
    for question in SENTINEL_QUERIES:
        assert first_reply(server, question).startswith(b"-DENIED"), question


def test_oversized_request_before_login_gets_an_error_that_says_to_log_in(
    server: TCPServer,
) -> None:
    acl(server, "SETUSER", "default", ">pw")
    with connect_to(server) as anonymous:
        anonymous.sendall(encode_request([b"SET", b"k", b"v" * 20_000]))
        assert (
            anonymous.recv(1000) == b"-ERR the request is larger than 16384 bytes: log in first\r\n"
        )


def test_statistics_use_a_single_counter_for_unknown_commands_before_login(
    server: TCPServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A counter for each invented name would let an unauthenticated client fill the memory."""
    monkeypatch.setattr(ClientSocket, "is_untrusted_remote", True)
    service = server.service
    with connect_to(server) as sock, sock.makefile("rb") as replies:
        for number in range(100):
            sock.sendall(encode_request([b"MADEUP%d" % number]))
            assert replies.readline().startswith(b"-")
    assert service.statistics.rejected_counts == {"UNKNOWN": 100}
    assert service.statistics.error_counts == {("UNKNOWN", "ERR"): 100}


@pytest.mark.parametrize(
    ("host", "expected"),
    [("127.0.0.1", True), ("::1", True), ("::ffff:127.0.0.1", True), ("10.0.0.1", False)],
)
def test_only_loopback_addresses_are_classified_as_loopback(host: str, expected: bool):
    assert is_loopback(host) is expected


def test_repeated_password_guesses_are_rate_limited() -> None:
    """The limit is per address and user. When too many guesses are waiting, more are refused."""
    now_s = 100.0
    guesses, whose = AuthThrottle(Clock(lambda: now_s)), ("10.0.0.1", "ann")
    for number in range(AUTH_FAILURES_FREE):
        assert guesses.reserve_attempt(whose, f"wrong {number}") == 0
        guesses.record_failure(whose, f"wrong {number}")

    turns = [guesses.reserve_attempt(whose, f"guess {number}") for number in range(6)]

    assert turns == [0, 1, 2, 3, 4, 5]
    with pytest.raises(WrongPasswordError, match="too many"):
        guesses.reserve_attempt(whose, "one more")
    # Repeating a known wrong password is free: an application may still be using an old one.
    assert guesses.reserve_attempt(whose, "wrong 4") == 0
    assert guesses.reserve_attempt(("10.0.0.2", "ann"), "right") == 0
    assert guesses.reserve_attempt(("10.0.0.1", "bob"), "right") == 0
    now_s += 60
    assert guesses.reserve_attempt(whose, "right") == 0


def test_retries_of_an_old_password_do_not_delay_the_new_one() -> None:
    throttle, source = AuthThrottle(Clock(lambda: 100.0)), ("10.0.0.1", "ann")
    for _ in range(AUTH_FAILURES_FREE + 20):
        throttle.record_failure(source, "old")

    assert [throttle.reserve_attempt(source, "new") for _ in range(10)] == [0] * 10


def test_login_as_another_user_does_not_reset_the_password_rate_limit(
    server: TCPServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise an attacker with a valid account could make unlimited guesses at another."""
    pauses: list[float] = []

    def rest(client: Client, duration_s: float) -> bool:
        pauses.append(duration_s)
        return True

    monkeypatch.setattr(ClientSocket, "sleep_while_connected", rest)
    for name in ("ann", "bob"):
        acl(server, "SETUSER", name, "on", f">{name}-pw")

    raw = RawClient(server)
    for number in range(AUTH_FAILURES_FREE + 2):
        raw.send_lines(f"AUTH ann guess{number}", "AUTH bob bob-pw")
        assert raw.file.readline().startswith(b"-WRONGPASS")
        raw.expect("+OK")

    assert [pause_s for pause_s in pauses if pause_s > 0.5]
    raw.send_lines("AUTH ann ann-pw")
    raw.expect("+OK")


def test_guesses_for_unknown_user_names_share_one_rate_limit(server: TCPServer) -> None:
    """Otherwise invented names would fill the memory, or evict the counter of a real user."""
    client = RawClient(server)
    for number in range(AUTH_FAILURES_FREE):
        client.send_lines(f"AUTH user{number} guess")
        assert client.file.readline().startswith(b"-WRONGPASS")
    assert server.service.access._throttle.reserve_attempt(("127.0.0.1", ""), "first") == 0
    assert server.service.access._throttle.reserve_attempt(("127.0.0.1", ""), "second") > 0


@pytest.mark.slow
def test_client_that_logs_in_during_an_acl_change_gets_the_new_rules(server: TCPServer):
    acl(server, "SETUSER", "ann", "on", ">pw", "~*", "+@all")

    client = RawClient(server)

    def log_in_again_and_again() -> None:
        for _ in range(300):
            client.send_lines("AUTH ann pw")
            client.expect("+OK")

    thread = threading.Thread(target=log_in_again_and_again)
    thread.start()
    for rule in ("-get", "+get") * 20 + ("-@all",):
        acl(server, "SETUSER", "ann", rule)
    thread.join()
    client.send_lines("GET k")
    assert client.file.readline().startswith(b"-NOPERM")


@pytest.mark.cluster
def test_client_that_sets_the_first_password_right_after_startup_stays_logged_in(
    start: Callable[..., SingleNode],
) -> None:
    started = start()
    started.serves()

    with redis.Redis(*started.address, retry=Retry(NoBackoff(), 0)) as admin:
        assert admin.execute_command("ACL SETUSER", "default", ">secret")  # type: ignore[no-untyped-call]
        assert admin.acl_whoami() == "default"


@pytest.mark.parametrize(
    ("rules", "is_named"),
    [
        ("~app:* +get (~secret* +set)", False),
        ("~* +set", False),
        ("%W~* +get", False),
        ("~app:* +set (~secret* +get)", True),
        ("+set (%R~* +get)", True),
    ],
)
@pytest.mark.parametrize("key", ["secret", "secret" + "x" * 200], ids=["short", "long"])
@pytest.mark.slow
def test_diagnostic_commands_reveal_a_key_name_only_to_users_who_may_read_the_key(
    server: TCPServer, rules: str, is_named: bool, key: str
) -> None:
    admin: Any = client(server)
    acl(server, "SETUSER", "ann", "on", ">pw", "+top", "+memory", "+cluster", *rules.split())
    for _ in range(50):
        admin.set(key, "v")
    ann: Any = client(server, "ann", "pw")
    ann.response_callbacks.clear()
    slot = crc16_slot(key.encode())

    reports = ("MEMORY", "SCAN", 0, 0), ("CLUSTER", "GETKEYSINSLOT", slot, 1), ("TOP",)
    named = ["secret" in str(ann.execute_command(*each)) for each in reports]

    # TOP truncates a long key, so it shows one only to users who may read all keys.
    assert named == [is_named, is_named, is_named and (key == "secret" or "%R~*" in rules)]


@pytest.mark.parametrize(("level", "known_count"), [(11, 524), (12, 528)])
def test_released_level_knows_every_name_that_it_may_find_in_an_acl_rule(level, known_count):
    """A node would drop a selector that has a name which it does not know."""
    levels = [level_of_rule(f"+{name}") for name in command_rules._COVERED]

    assert sum(each <= level for each in levels) == known_count, "the new name needs a new level"
