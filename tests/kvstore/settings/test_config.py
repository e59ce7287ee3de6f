"""Settings: their sources, how they depend on each other, and what their errors say."""

import errno
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kv_store_server import node_config
from kvstore.node.service.service import Service
from kvstore.settings.address import Address
from kvstore.settings.config import ROWS, SETTINGS, ConfigError, OwnAddressUnknownError, Settings
from kvstore.settings.parsing import (
    kubernetes_service_variables,
    merged_flags,
    parse_settings,
)
from kvstore.settings.validation import check_files
from kvstore.text.units import parse_size
from raft.core.config import TICK_S
from tests.raft.support.certificates import make_certificates


def settings(*argv: str, **environ: str) -> Settings:
    return parse_settings(argv, environ)


def refusal(*argv: str, **environ: str) -> str:
    with pytest.raises(ConfigError) as caught:
        parse_settings(argv, environ)
    return str(caught.value)


@pytest.fixture
def toml(tmp_path: Path) -> Callable[[str], str]:
    """Return a function that writes a configuration file and returns its ``--config`` flag."""

    def write(text: str) -> str:
        path = tmp_path / "kv.toml"
        path.write_text(text, encoding="utf-8")
        return f"--config={path}"

    return write


# ---- Defaults ------------------------------------------------------------------------------------


def test_default_settings_match_the_quick_start_guide():
    node = settings()

    assert (node.node_id, node.host, node.data_dir) == ("node1", "127.0.0.1", Path("data/node1"))
    assert (node.port, node.peer_port) == (node.advertise_port, node.advertise_peer_port)
    assert (node.port, node.peer_port) == (6379, 16379)
    assert node.join == (("127.0.0.1", 6380), ("127.0.0.1", 6381))


def test_peer_port_and_data_directory_are_derived_from_other_settings():
    node = settings("--node-id", "b", "--port", "7000", "--host", "10.0.0.2")

    assert node.peer_port == 17000
    assert node.data_dir == Path("data/b")
    assert node.advertise_host == "10.0.0.2"
    assert node.join == (("10.0.0.2", 6379), ("10.0.0.2", 6380), ("10.0.0.2", 6381))


def test_node_ignores_duplicates_and_itself_in_the_list_of_addresses_to_join():
    """Operators may give every node the same list."""
    node = settings(
        "--port=6380", "--join", "127.0.0.1:6379, 127.0.0.1:6380,[::1]:1,127.0.0.1:6379"
    )

    assert node.join == (("127.0.0.1", 6379), ("::1", 1))


def test_node_removes_its_own_advertised_address_from_the_join_list():
    node = settings(
        "--port",
        "6379",
        "--advertise-port",
        "7001",
        "--advertise-peer-port",
        "7002",
        "--advertise-host",
        "10.0.0.1",
        "--join",
        "10.0.0.1:7001,10.0.0.2:7001",
    )

    assert (node.port, node.peer_port) == (6379, 16379)
    assert (node.advertise_port, node.advertise_peer_port) == (7001, 7002)
    assert node.join == (("10.0.0.2", 7001),)


def test_bootstrapping_node_finds_its_own_address_in_the_join_list():
    node = settings(
        "--host",
        "0.0.0.0",
        "--bootstrap-expect",
        "3",
        "--join",
        "192.0.2.1:6379,127.0.0.1:6379,192.0.2.3:6379",
    )

    assert (node.advertise_host, node.node_id) == ("127.0.0.1", "127.0.0.1-6379")
    assert node.data_dir == Path("data/127.0.0.1-6379")
    assert node.join == (("192.0.2.1", 6379), ("192.0.2.3", 6379))
    assert settings("--host", "::1", "--bootstrap-expect", "3").node_id == "1-6379"


@pytest.fixture
def ways(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """Fake the routing table: map each reachable host to this machine's address on that route."""
    ways = {"127.0.0.1": "127.0.0.1", "10.0.0.1": "10.0.0.9", "fd00::1": "fd00::9"}

    class Probe(socket.socket):
        own = ""

        def connect(self, address: Any) -> None:
            if address[0] not in ways:
                raise OSError(errno.ENETUNREACH, "Network is unreachable")
            self.own = ways[address[0]]

        def getsockname(self) -> tuple[str, int]:
            return self.own, 40000

    monkeypatch.setattr("kvstore.settings.parsing.socket.socket", Probe)
    return ways


@pytest.mark.parametrize(
    ("join", "host", "listens_on", "name"),
    [
        ("10.0.0.1:6379", "10.0.0.9", "0.0.0.0", "10.0.0.9-6379"),
        ("10.0.0.2:6379,10.0.0.1:6379", "10.0.0.9", "0.0.0.0", "10.0.0.9-6379"),
        ("127.0.0.1:6380,10.0.0.1:6379", "10.0.0.9", "0.0.0.0", "10.0.0.9-6379"),
        ("127.0.0.1:6379,10.0.0.1:6379", "10.0.0.9", "0.0.0.0", "10.0.0.9-6379"),
        ("[fd00::1]:6379", "fd00::9", "::", "fd00--9-6379"),
    ],
)
def test_learner_joining_remote_hosts_detects_its_own_address(
    ways: dict[str, str], join: str, host: str, listens_on: str, name: str
):
    """The data directory does not depend on the detected address, because that may change."""
    node = settings("--learner", "--join", join)

    assert (node.advertise_host, node.host, node.node_id) == (host, listens_on, name)
    assert (node.data_dir, node.may_be_renamed) == (Path("data/learner-6379"), True)


@pytest.mark.parametrize(
    "flags",
    [
        ("--learner",),
        ("--learner", "--join=127.0.0.1:6380"),
        ("--learner", "--join=10.0.0.9:6380"),
        ("--learner", "--join=10.0.0.1:6379", "--host=127.0.0.1"),
        ("--join=10.0.0.1:6379",),
    ],
)
def test_node_defaults_to_localhost_unless_it_joins_another_host_as_a_learner(
    ways: dict[str, str], flags: tuple[str, ...]
):
    ways["10.0.0.9"] = "10.0.0.9"

    node = settings(*flags)

    assert (node.advertise_host, node.host, node.node_id) == ("127.0.0.1", "127.0.0.1", "node1")
    assert (node.data_dir, node.may_be_renamed) == (Path("data/node1"), False)


@pytest.mark.parametrize("first", ["10.0.0.2:1", "127.0.0.1:6380"])
def test_learner_without_a_route_to_the_cluster_fails_with_a_retryable_error(
    ways: dict[str, str], first: str
):
    """A machine that is still booting may have no route yet."""
    with pytest.raises(OwnAddressUnknownError, match=r"no route to 10\.0\.0\.3:1 yet: Net"):
        settings("--learner", f"--join={first},10.0.0.3:1")


def test_learner_keeps_an_explicitly_configured_node_id(ways: dict[str, str]):
    node = settings("--learner", "--join=10.0.0.1:6379", "--node-id=app")

    assert (node.node_id, node.data_dir) == ("app", Path("data/app"))
    assert not node.may_be_renamed


@pytest.mark.parametrize(
    ("join", "may_come"),
    [
        ("192.0.2.1:6379", True),
        ("127.0.0.1:6379,127.0.0.2:6379", False),
        ("127.0.0.1:1", False),
    ],
)
def test_node_must_be_told_its_address_if_that_address_is_ambiguous(join: str, may_come: bool):
    """The address is ambiguous unless exactly one entry of --join is this machine at this port."""
    with pytest.raises(ConfigError, match="--advertise-host") as caught:
        settings("--host", "0.0.0.0", "--join", join)

    assert isinstance(caught.value, OwnAddressUnknownError) == may_come


def test_every_method_named_in_the_settings_table_exists():
    assert [row.name for row in ROWS if row.apply and not hasattr(Service, row.apply)] == []


def test_every_default_round_trips_through_config_get_and_config_set():
    for row in (row for row in ROWS if row.redis and row.default):
        value = getattr(settings(), row.field)

        assert row.parse(str(row.type.from_redis(row.type.show(value).encode()))) == value


def test_passing_the_documented_default_of_a_flag_changes_nothing():
    for row in SETTINGS:
        if row.default and row.metavar:
            assert settings(row.flag, row.default) == settings()


def test_help_shows_every_flag_with_its_default(capsys):
    with pytest.raises(SystemExit) as caught:
        settings("--help")

    text = " ".join(capsys.readouterr().out.split())
    assert caught.value.code == 0
    assert "kv_store_server.py --node-id node2 --port 6380" in text
    for row in SETTINGS:
        assert row.flag in text
        assert not row.metavar or f"(default: {row.default_text})" in text


# ---- Sources -------------------------------------------------------------------------------------


def test_flags_override_the_environment_which_overrides_the_config_file(toml):
    file = toml('port = 1001\nmax-clients = 11\nmax_memory = "1mb"\n')

    node = settings(file, "--port=3001", KV_PORT="2001", KV_MAX_CLIENTS="22")

    assert (node.port, node.max_clients, node.memory_bytes_max) == (3001, 22, 1024**2)


def test_config_file_accepts_toml_booleans_numbers_strings_and_lists(toml):
    node = settings(
        toml(
            "primary = true\nheartbeat_interval = 1\nelection-timeout = '2.5-3'\n"
            "join = ['a:1', 'b:2']\nmax-request-bytes = 2048\nlog-format = 'json'\n"
        )
    )

    assert node.primary
    assert (node.heartbeat_interval_s, node.election_timeout_min_s) == (1.0, 2.5)
    assert node.join == (("a", 1), ("b", 2))
    assert (node.request_bytes_max, node.log_format) == (2048, "json")


def test_config_file_must_be_encoded_as_utf8(
    tmp_path: Path,
) -> None:
    path = tmp_path / "kv.toml"
    for end in (b"\r\n", b"\r"):
        path.write_bytes(b"\xef\xbb\xbf# first" + end + b"port = 1001 " + end)
        assert parse_settings([f"--config={path}"], {}).port == 1001
    for encoding in ("utf-16", "utf-16-le", "latin-1"):
        path.write_text("port = 1001 # für alle", encoding=encoding)
        assert "save it as UTF-8" in refusal(f"--config={path}")


def test_config_file_can_be_chosen_with_an_environment_variable(toml):
    path = toml("port = 1001").partition("=")[2]

    assert settings(KV_CONFIG=path).port == 1001
    assert settings(KV_CONFIG=path).config == Path(path)


def test_each_setting_records_where_its_value_came_from(
    toml: Callable[[str], str],
) -> None:
    """Error messages use this to say which flag, variable or file has to be changed."""
    file = toml('max-memory = "1gb"\nport = 7000')
    found = settings(file, "--port=7001", KV_MAX_MEMORY_POLICY="allkeys-lru").origins

    assert found["max-memory"] == f"{file.removeprefix('--config=')}: max-memory"
    assert (found["port"], found["max-memory-policy"]) == ("--port", "KV_MAX_MEMORY_POLICY")
    assert "databases" not in found


def test_empty_environment_variable_counts_as_unset():
    """Container tools pass unset variables on as empty strings."""
    assert settings(KV_PORT="", KV_PRIMARY="yes") == settings("--primary")


# ---- What is wrong is named ----------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("prot = 1", "unknown setting 'prot'; did you mean 'port'?"),
        ("port = '6379'", "port must be an integer, not '6379'"),
        ("port = true", "port must be an integer, not True"),
        ("join = [1]", "join must be a string or a list of strings, not [1]"),
        ("[server]\nport = 1", "unknown setting 'server'"),
        ("config = 'other.toml'", "unknown setting 'config'"),
        ("node-id = 'a'\nnode_id = 'b'", "'node-id' stands there twice"),
        ("port = ", "is not a TOML file"),
        ("max-clients = 0x" + "f" * 4000, "max-clients: the number is too large"),
        ("primary = 0x" + "f" * 4000, "primary: the number is too large"),
        ("join = " + "[" * 5000, "is not a TOML file"),
        (r'data-dir = "a\u0000b"', "data-dir: expected a path"),
        ("port = 70000", "port: expected a port from 1 to 65535, not '70000'"),
    ],
)
def test_config_file_error_names_the_file_the_key_and_the_fix(toml, text, expected):
    message = refusal(toml(text))

    assert "kv.toml" in message
    assert expected in message


@pytest.mark.parametrize("line", ["backup-command = upload s3cret", "requirepass s3cret"])
def test_toml_syntax_error_names_the_line_but_not_its_value(toml, line):
    message = refusal(toml(f"# first\n{line}\n"))

    assert "at line 2" in message
    assert "s3cret" not in message


def test_unclosed_brace_in_the_config_file_is_reported_with_its_line_number(toml):
    # An inline table may span lines, so the test needs a wrong bracket.
    assert "Unclosed inline table (at line 1" in refusal(toml('port = {a = "1"]\n'))


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["--prot", "1"], "unknown argument '--prot'; did you mean '--port'?"),
        (["--requirepass", "secret"], "did you mean '--password-file'?"),
        (["--nod", "b"], "unknown argument '--nod'"),
        (["stray"], "unknown argument 'stray'"),
        (["--port"], "argument --port: expected one argument"),
        (["--port", "0"], "--port: expected a port from 1 to 65535, not '0'"),
        (["--port", "6_379"], "expected a port"),
        (["--node-id", "../x"], "--node-id: expected 1 to 64 letters"),
        (["--join", "localhost"], "--join: expected HOST:PORT, not 'localhost'"),
        (["--join", "::1:6379"], "IPv6 host in brackets"),
        (["--replication", "sync"], "--replication: expected quorum or async, not 'sync'"),
        (["--heartbeat-interval", "nan"], "--heartbeat-interval: expected seconds"),
        (["--election-timeout", "5"], "--election-timeout: expected MIN-MAX in seconds"),
        (["--election-timeout", "1.2.3-4"], "--election-timeout: expected seconds"),
        (["--max-memory", "lots"], "--max-memory: expected a size such as"),
        (["--max-log", "1000"], "--max-log: 1000 is less than 1048576"),
        (["--restore-from", "b.kvb"], "--restore-from creates a cluster: add --primary"),
        (["--backup-log", "2d"], "--backup-log keeps the log between backups: add --backup-every"),
        (["--backup-log", "2d", "--in-memory"], "--in-memory keeps nothing on disk"),
        (["--backup-log", "2d", "--backup-every", "1h"], "the oldest one is deleted after 8 h"),
        (["--backup-log", "never"], "--backup-log: expected a time such as 30m, 6h or 1d"),
        (["--in-memory", "--data-dir", "d"], "--in-memory keeps nothing on disk"),
        (["--max-clients", "0"], "--max-clients: expected a whole number"),
        (["--config", "/no/such/file"], "cannot read /no/such/file: No such file"),
        # Settings that contradict each other:
        (["--port", "60000"], "--peer-port"),
        (["--peer-port", "6379"], "are both 6379"),
        (["--election-timeout", "8-5"], "8 is more than 5"),
        (["--heartbeat-interval", "2.6"], "has to be 5.2 s or more"),
        (["--host", "0.0.0.0"], "--advertise-host"),
        (["--max-request-bytes", "1023"], "1023 is not from 1024 to 67108864"),
        (["--max-request-bytes", "65mb"], "is not from 1024 to 67108864"),
    ],
)
def test_command_line_error_names_the_flag_the_value_and_the_fix(argv, message):
    assert message in refusal(*argv)


def test_kubernetes_service_variables_are_not_taken_as_settings():
    """For a service called kv Kubernetes sets KV_PORT, and for one called kv-peer KV_PEER_PORT."""
    environ = {
        "KV_PORT": "tcp://10.0.0.1:80",
        "KV_PEER_PORT": "udp://10.0.0.1:80",
        "KV_NODE_ID": "a",
    }

    assert settings(**environ) == settings(KV_NODE_ID="a")
    assert kubernetes_service_variables(environ) == ["KV_PORT", "KV_PEER_PORT"]


def test_error_for_an_invalid_environment_value_names_the_variable():
    output = refusal(KV_PORT="abc")

    assert output == "KV_PORT: expected a port from 1 to 65535, not 'abc'"


def test_highest_allowed_port_and_heartbeat_interval_are_accepted():
    node = settings("--heartbeat-interval=2.5", "--election-timeout=5-5", "--port=55535")

    assert node.peer_port == 65535
    assert settings("--port=60000", "--peer-port=60001").peer_port == 60001
    assert settings("--host=0.0.0.0", "--advertise-host=db1").advertise_host == "db1"


def test_default_heartbeat_is_2_s_and_election_timeout_5_to_8_s():
    config = node_config(settings()).in_ticks()

    timers = (config.heartbeat_ticks, config.election_ticks_min, config.election_ticks_max)
    assert [ticks * TICK_S for ticks in timers] == [2, 5, 8]


# ---- Values --------------------------------------------------------------------------------------


@pytest.mark.parametrize("text", ["67108864", "64MiB", "64mb", "64m", "65536 kB", "67108864b"])
def test_size_parser_treats_all_units_as_binary(text):
    assert parse_size(text) == 64 * 1024**2


@pytest.mark.parametrize("text", ["", "-1", "1.5g", "mb", "64 MiBs", "0x10", "1e6", "\u0661"])
def test_size_parser_rejects_fractions_signs_and_unknown_units(text):
    with pytest.raises(ValueError, match="expected a size"):
        parse_size(text)


@pytest.mark.proof
@given(st.sampled_from([row for row in SETTINGS if row.metavar]), st.text(max_size=30))
def test_any_error_about_a_flag_value_names_the_flag(row, text):
    try:
        settings(f"{row.flag}={text}")
    except ConfigError as error:
        assert row.flag in str(error)


def test_ipv6_address_with_a_port_needs_brackets():
    """Without brackets, ``::1:6379`` could also be an address with no port."""
    assert Address.parse("[::1]:6379") == ("::1", 6379)
    assert str(Address("::1", 6379)) == "[::1]:6379"
    assert str(Address("db1", 6379)) == "db1:6379"
    with pytest.raises(ValueError, match="brackets"):
        Address.parse("::1:6379")


# ---- Flags that are added to others --------------------------------------------------------------


@pytest.mark.parametrize(
    ("given", "merged"),
    [
        ([], ["--access-optional", "--http-port=8379"]),
        (["--http-port", "9379"], ["--access-optional", "--http-port=9379"]),
        (["--fsync", "no"], ["--fsync=no", "--access-optional", "--http-port=8379"]),
        (["--http-port="], ["--access-optional"]),
        (["--access-optional=", "--http-port=1"], ["--http-port=1"]),
    ],
)
def test_changing_one_startup_flag_of_a_node_keeps_its_other_flags(given, merged):
    """For example, changing the port must not drop the flag that sets a password."""
    assert sorted(merged_flags(["--http-port", "8379", "--access-optional"], given)) == sorted(
        merged
    )


def test_relative_paths_in_startup_flags_are_remembered_as_absolute_paths(tmp_path, monkeypatch):
    """The saved flags may later be used from another working directory."""
    monkeypatch.chdir(tmp_path)

    flags = merged_flags([], ["--password-file", "pw", "--backup-to=b", "--config", "/etc/kv.toml"])

    assert set(flags) == {
        f"--password-file={tmp_path}/pw",
        f"--backup-to={tmp_path}/b",
        "--config=/etc/kv.toml",
    }


def test_merging_flags_rejects_an_unknown_flag():
    with pytest.raises(ConfigError, match="did you mean '--http-port'"):
        merged_flags([], ["--htp-port="])


def test_error_for_a_broken_tls_certificate_names_the_file(tmp_path: Path) -> None:
    files = make_certificates(tmp_path)
    flags = [f"--tls-cert={files.certificate}", f"--tls-key={files.key}"]
    settings = parse_settings([*flags, f"--tls-ca={files.authority}"], {})
    check_files(settings)
    files.certificate.write_text("x")

    with pytest.raises(ConfigError, match=rf"{files.certificate} and .* are not a certificate"):
        check_files(settings)


@pytest.mark.parametrize(
    ("flags", "seconds"),
    [
        ([], 0.0),
        (["--backup-every", "6h"], None),
        (["--backup-every", "6h", "--in-memory"], 0.0),
        (["--backup-every", "6h", "--backup-log", "2d"], 172_800.0),
        (["--backup-every", "6h", "--backup-log", "no"], 0.0),
    ],
)
def test_scheduled_backups_turn_on_log_archiving_by_default(
    flags: list[str], seconds: float | None
) -> None:
    """None means that the log is kept for as long as the backups, if disk space allows."""
    assert parse_settings(flags, {}).backup_log_s == seconds


def test_running_without_persistence_requires_a_ram_file_system(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """macOS, for example, has no /dev/shm."""
    settings = parse_settings(["--in-memory"], {})
    monkeypatch.setattr("kvstore.settings.validation.MEMORY_DIR", tmp_path / "missing")

    with pytest.raises(ConfigError, match="only Linux has"):
        check_files(settings)


def test_failover_settings_are_passed_to_the_raft_config() -> None:
    usual = node_config(settings())
    given = node_config(settings("--early-failover=no", KV_PREFERRED_PRIMARY="node2"))

    assert (usual.early_failover, usual.preferred_leader) == (True, "")
    assert (given.early_failover, given.preferred_leader) == (False, "node2")


@pytest.mark.parametrize("command", ["upload 's3cret", "upload s3cret && echo done"])
def test_error_about_a_bad_shell_command_for_backups_does_not_leak_its_secrets(
    command: str,
) -> None:
    with pytest.raises(ConfigError, match="--backup-command") as refused:
        parse_settings(["--backup-every", "1h", "--backup-command", command], {})

    assert "s3cret" not in str(refused.value)
