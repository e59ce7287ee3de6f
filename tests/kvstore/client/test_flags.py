"""The flags of kv-client: those shared with redis-cli, and those that earlier versions accepted."""

import shlex
from pathlib import Path

import pytest

from example_client import _parse_args
from kvstore.client.login import LOGIN_VARIABLES, Login


@pytest.fixture(autouse=True)
def empty_environment(monkeypatch) -> None:
    for name in (*LOGIN_VARIABLES, "KV_ENDPOINTS"):
        monkeypatch.delenv(name, raising=False)


def parsed(line: str):
    return _parse_args(shlex.split(line))[0]


@pytest.mark.parametrize(
    ("line", "nodes", "names_one"),
    [
        ("--endpoints a,b:1", "a:6379 b:1", False),
        ("--nodes a", "a:6379", False),
        ("-h a PING", "a:6379", True),
        ("-p 7000", "127.0.0.1:7000", True),
        ("-c -e -p7000 -h ::1 GET a", "[::1]:7000", True),
        ("-u redis://:a,b@c", "c:6379", True),
        ("GET -h -p", "far:6379", False),
    ],
)
def test_cli_connects_to_the_nodes_given_on_the_command_line(
    line: str, nodes: str, names_one: bool, monkeypatch
) -> None:
    monkeypatch.setenv("KV_ENDPOINTS", "far")
    options = parsed(line)

    assert options.nodes == nodes.split()
    assert bool(options.node) == names_one


@pytest.mark.parametrize(
    ("line", "login"),
    [
        ("-u rediss://a%40b:c%2F%25@h/3", Login("a@b", "c/%", speaks_tls=True, database=3)),
        ("-u redis://s3cret@h", Login(password="s3cret")),
        ("-u redis://ann@h -a s3cret -n 2", Login("ann", "s3cret", database=2)),
        ("-u redis://h/2 -n 2", Login(database=2)),
        ("--user ann --pass -s3cret", Login("ann", "-s3cret")),
        ("--cacert ca", Login(speaks_tls=True, authority=Path("ca"))),
        ("--key k --cert c", Login(speaks_tls=True, certificate=Path("c"), key=Path("k"))),
    ],
)
def test_kv_client_flags_set_user_password_database_and_tls(line: str, login: Login) -> None:
    assert parsed(line).login == login


def test_kv_client_flags_override_environment_variables(monkeypatch) -> None:
    monkeypatch.setenv("KV_ENDPOINTS", "redis://ann:old@h/1")

    assert parsed("").login == Login("ann", "old", database=1)
    assert parsed("-n 0 --user bob -a new").login == Login("bob", "new")
    assert parsed("-h other PING").login == Login()


def test_non_utf8_password_in_a_url_is_sent_unchanged() -> None:
    assert parsed("-u redis://:%FF@h").login.words[-1] == b"\xff"


@pytest.mark.parametrize(
    ("line", "warns"),
    [
        *((line, True) for line in ("-a pw", "-u redis://:pw@h", "-u redis://pw@h")),
        *((line, False) for line in ("", "-u redis://h", "-a pw --no-auth-warning")),
        ("--nodes redis://:pw@h", False),  # no warning, so that old scripts get no new output
    ],
)
def test_password_on_the_command_line_gets_a_warning(line: str, warns: bool, capsys) -> None:
    parsed(line)

    assert ("KV_PASSWORD_FILE" in capsys.readouterr().err) == warns


@pytest.mark.parametrize(
    ("flag", "rest"),
    [("--nodes", "h:1"), ("--demo", "all"), ("--load", "f"), ("--key-field", "id --load f")],
)
def test_abbreviated_flags_from_earlier_releases_keep_their_meaning(flag: str, rest: str) -> None:
    for length in range(3, len(flag)):
        assert parsed(f"{flag[:length]} {rest}") == parsed(f"{flag} {rest}")
        assert parsed(f"{flag[:length]}={rest}") == parsed(f"{flag} {rest}")


@pytest.mark.parametrize(
    "line", ["-h", "--h", "--help", "--nodes h:1 -h", "-h GET", "-h --help", "--v"]
)
def test_kv_client_help_and_version_exit_with_0(line: str) -> None:
    with pytest.raises(SystemExit) as exited:
        parsed(line)

    assert exited.value.code == 0


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("--endpoints a --nodes b", "--endpoints and --nodes both say where"),
        ("-u redis://:s3cret@a -p 1", "-u and -p both say where"),
        ("-u redis://:s3cret@a/0 -n 1", "differ in the database"),
        ("-u redis://:s3cret@a -a s3cret2", "differ in the password"),
        ("--nodes redis://ann:s3cret@a --user bob", "differ in the user"),
        ("-u redis://:s3cret@a?db=3", "as in redis://HOST/3"),
        ("-u s3cret@a", "expected redis://HOST:PORT"),
        ("-h redis://:s3cret@a PING", "a URL after -u"),
        ("-h a:7000 PING", "A port goes after -p"),
        ("-h -p 7000 SET a b", "argument -h: expected one argument"),
        ("-n -1", "expected a whole number, 0 or more"),
        ("--user ann", "--user needs a password"),
        ("--password s3cret GET a", "there is no --password."),
        ("--password-file f GET a", "To log in, set KV_PASSWORD_FILE"),
        ("--password=s3cret", "there is no --password."),
        ("--bigkeys", "what fills the memory"),
        ("redis://:s3cret@a GET a", "put -u before it"),
        ("--demo redis://:s3cret@a", "invalid choice"),
        ("-x", "-x needs a command"),
        ("--raw", "--raw needs a command"),
        ("--scan user:*", "To choose keys: --pattern"),
        ("--scan --load f", "not allowed with"),
        ("--scan --count 0", "1 or more"),
        ("--pattern a KEYS", "belong to --scan"),
        ("SELECT 3", "name the database with -n"),
    ],
)
def test_kv_client_usage_error_exits_with_2_and_shows_no_password(
    line: str, message: str, capsys
) -> None:
    with pytest.raises(SystemExit) as exited:
        parsed(line)

    error = capsys.readouterr().err
    assert exited.value.code == 2
    assert message in error
    assert "s3cret" not in error
