"""A redis.conf, and the arguments of redis-server, become the settings of a single node."""

import codecs
import os
from pathlib import Path

import pytest

from cluster_manager import ClusterManager
from kvstore.client.load_input import LoadError, open_input
from kvstore.node.access.acl_file import read_first_users
from kvstore.node.server_commands.config_parameters import PARAMETERS
from kvstore.settings import parsing
from kvstore.settings.config import SETTINGS, ConfigError
from kvstore.settings.noop_redis_settings import NOT_HONORED, SETTABLE
from kvstore.settings.parsing import parse_settings
from kvstore.settings.redis_directives import is_directive
from kvstore.settings.validation import check_files

DEBIANS = Path("/etc/redis/redis.conf")
DEFAULTS = Path(__file__).with_name("defaults")
TLS = "port 0\ntls-port 7000\ntls-cert-file c\ntls-key-file k\ntls-ca-cert-file a\n"


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(parsing, "_address_of_hostname", lambda: "10.0.0.7")


def read(text, *flags, **environ):
    Path("redis.conf").write_bytes(text if isinstance(text, bytes) else text.encode())
    return parse_settings(["redis.conf", *flags], environ)


def refusal(text, *flags):
    with pytest.raises(ConfigError) as caught:
        read_first_users(read(text, *flags))
    return str(caught.value)


def test_redis_conf_configures_a_standalone_node():
    settings = read("requirepass x\nappendonly yes\nsave 60 1\nmaxmemory 1gb\n")

    assert (settings.primary, settings.join, settings.advertise_host) == (True, (), "10.0.0.7")
    assert (settings.redis.password, settings.memory_bytes_max) == ("x", 2**30)
    assert (settings.save_points, settings.redis.warnings) == (((60, 1),), ())
    assert parse_settings(["--config", "redis.conf"], {}) == settings


def test_node_with_a_redis_conf_file_can_join_an_existing_cluster():
    settings = read("bind 127.0.0.1", "--join", "127.0.0.1:7000")

    assert (settings.primary, settings.join) == (False, (("127.0.0.1", 7000),))


def test_cluster_manager_rejects_a_redis_conf():
    read("maxmemory 1gb")

    with pytest.raises(ConfigError, match="describes a single node"):
        ClusterManager(3, 7000, Path("data"), ["--config=redis.conf"])


def test_toml_file_with_a_conf_suffix_is_parsed_as_toml():
    Path("kv.conf").write_text("# a node\nport = 7000\n")

    settings = parse_settings(["--config=kv.conf"], {})

    assert (settings.port, settings.primary) == (7000, False)


def test_debians_default_redis_conf_is_accepted():
    try:
        text = DEBIANS.read_bytes()
    except OSError:
        pytest.skip("Debian's redis.conf is not here")

    settings = read(text)

    assert (settings.host, settings.data_dir) == ("127.0.0.1", Path("/var/lib/redis"))


@pytest.mark.parametrize("path", sorted(DEFAULTS.glob("*.conf")), ids=lambda path: path.stem)
def test_default_config_files_of_newer_redis_versions_are_accepted(path):
    warned = {each.split(": ")[2] for each in read(path.read_bytes()).redis.warnings}

    assert warned <= {"proto-max-bulk-len", "log-timestamp-format"}


@pytest.mark.parametrize("value", ["yes", "no", "7", "-1", "1gb", '""', "word"])
def test_redis_conf_directives_that_a_node_can_do_without_accept_any_value(value):
    names = (
        *SETTABLE,
        *NOT_HONORED,
        *["daemonize", "pidfile", "logfile", "syslog-facility", "syslog-enabled"],
    )
    lines = [f"{name} {value}" for name in (*names, "appendonly", "dbfilename", "appendfilename")]

    assert read("\n".join([*lines, "save 60", "commandlog-slow-execution-max-len -1"])).primary


@pytest.mark.parametrize(
    ("line", "cure"),
    [
        ("min-replicas-to-write 1", "run three nodes"),
        ("client-query-buffer-limit 2mb", "proto-max-bulk-len"),
        ("oom-score-adj yes", "OOMScoreAdjust"),
        ("proto-max-bulk-len 1gb", "more than 64mb is refused"),
        ("dbfilename /data/dump.rdb", "set that with dir"),
        ("daemonize yes", "add --daemonize yes"),
        ("supervised upstart", "only systemd"),
        ("syslog-facility mail", "local7"),
        ("tiered-storage-ratio 3 4", "does not know it"),
    ],
)
def test_ineffective_redis_conf_directive_gets_a_warning_with_its_line_and_a_fix(line, cure):
    settings = read(f"# first\n{line}\n")

    (warning,) = settings.redis.warnings
    assert warning.startswith("redis.conf: line 2: ")
    assert cure in warning
    assert (settings.redis.unneeded, settings.is_daemon) == ((), False)


@pytest.mark.parametrize(
    ("addresses", "others"),
    [
        ("127.0.0.1 -::1", ("-::1",)),
        ("127.0.0.1 10.0.0.1 10.0.0.2 -10.0.0.3", ("-127.0.0.1", "10.0.0.2", "-10.0.0.3")),
        ("0.0.0.0 127.0.0.1 ::1", ("-::1",)),
        ("* -::*", ()),
    ],
)
def test_bind_directive_accepts_several_client_addresses(addresses, others):
    assert read(f"bind {addresses}").redis.more_hosts == others
    assert read(f"bind {addresses}", "--host=127.0.0.1").redis.more_hosts == ()


def test_port_0_is_rejected_for_a_cluster_member():
    assert "find each other" in refusal("bind 127.0.0.1\nport 0\nunixsocket s", "--join", "a:1")


def test_all_unknown_redis_conf_directives_are_reported_at_once():
    message = refusal("one-pass 1\nport 1\nanother-pass 2")

    assert ["line 1" in message, "line 2" in message, "line 3" in message] == [True, False, True]


def test_error_for_another_users_data_directory_suggests_chown(monkeypatch):
    settings = read("dir ./")
    monkeypatch.setattr(os, "getuid", lambda: 4242)
    monkeypatch.setattr(os, "access", lambda *_: False)

    with pytest.raises(PermissionError, match=f"chown -R 4242 {Path.cwd()}"):
        check_files(settings)


def test_every_config_parameter_is_also_accepted_at_startup():
    assert {name for name in PARAMETERS if not is_directive(name)} <= {s.name for s in SETTINGS}


@pytest.mark.parametrize(
    ("text", "name", "value"),
    [
        ("maxmemory 1g", "memory_bytes_max", 10**9),
        ("MAXMEMORY\t1GB", "memory_bytes_max", 2**30),
        ("maxmemory oops\nmaxmemory '2mb'", "memory_bytes_max", 2**21),
        ("maxmemory-policy AllKeys-LRU", "memory_policy", "allkeys-lru"),
        ("bind 127.0.0.1 -::1", "host", "127.0.0.1"),
        ("bind ::1 127.0.0.1", "host", "127.0.0.1"),
        ("bind 10.0.0.1", "advertise_host", "10.0.0.1"),
        ("bind 0.0.0.0", "host", "0.0.0.0"),
        ("bind 127.0.0.1 10.0.0.1", "advertise_host", "10.0.0.1"),
        ("port 60000", "peer_port", 50000),
        ("port 0\nunixsocket s", "port", 0),
        ("unixsocket s\nunixsocketperm 777", "socket_mode", 0o777),
        ("proto-max-bulk-len 512mb", "request_bytes_max", 2**26),
        ("save 9 1\nsave 3 10 1 100", "save_points", ((9, 1), (3, 10), (1, 100))),
        ('save 9 1\nsave ""\nsave 3 10', "save_points", ((3, 10),)),
        ('save 9 1\nsave ""', "save_points", ()),
        ("commandlog-slow-execution-max-len 7", "slow_commands_max", 7),
        ("log-format json", "log_format", "json"),
        ("dir /usr\npidfile redis.pid", "pid_file", Path("/usr/redis.pid")),
        ("slave-announce-ip kv", "advertise_host", "kv"),
        ('notify-keyspace-events ""', "notify_keyspace_events", ""),
        ("loglevel notice", "log_level", "info"),
        ("loglevel verbose", "log_level", "verbose"),
        ("dir /usr\ndir bin\naclfile users.acl", "acl_file", Path("/usr/bin/users.acl")),
        ("replicaof no one\ncluster-enabled no", "primary", True),
        ("tls-cert-file c\ntls-auth-clients yes", "tls", None),
        (TLS, "port", 7000),
        (TLS, "tls_auth_clients", True),
        (TLS + "tls-auth-clients no", "tls_auth_clients", False),
        (codecs.BOM_UTF8 + b"port 7000\r\n# caf\xe9\r\n", "port", 7000),
    ],
)
def test_redis_conf_directives_map_to_the_matching_settings(text, name, value):
    assert getattr(read(text), name) == value


@pytest.mark.parametrize(
    ("written", "password"),
    [('"a b\\x21\\""', 'a b!"'), ("'a\\n\\''", "a\\n'"), ("a#b", "a#b"), ('""', "")],
)
def test_redis_conf_quotes_and_escapes_are_parsed_as_in_redis(written, password):
    assert read(f"requirepass {written}").redis.password == password


def test_flags_override_the_environment_which_overrides_redis_conf():
    environ = {"KV_PORT": "2", "KV_MAX_CLIENTS": "2"}

    settings = read("port 1\nmaxclients 1", "--port", "3", "--http-port=4", **environ)

    assert (settings.port, settings.max_clients, settings.http_port) == (3, 2, 4)


def test_command_line_is_parsed_the_same_way_as_in_redis():
    settings = read("", "--save", "--requirepass", "--x", "--maxmemory 1kb", "--save", "")

    assert (settings.redis.password, settings.memory_bytes_max) == ("--x", 1024)


def test_redis_conf_include_takes_effect_at_its_position_in_the_file():
    Path("a.inc").write_text("port 1\nmaxclients 1")
    Path("b.inc").write_text("port 2")

    settings = read("port 9\ninclude *.inc\nmaxclients 3")

    assert (settings.port, settings.max_clients) == (2, 3)


def test_redis_conf_user_directives_define_the_initial_acl_users():
    settings = read('user a on ">s3 cret" ~* +@all\nuser b off')

    assert [(each.user.name, each.password) for each in read_first_users(settings)] == [
        ("a", "s3 cret"),
        ("b", ""),
    ]
    assert "s3 cret" not in repr(settings)


@pytest.mark.parametrize(
    ("line", "why"),
    [
        ("replicaof 10.0.0.1 6379", "--join"),
        ("SLAVEOF 10.0.0.1 6379", "--join"),
        ("cluster-enabled yes", "no shards"),
        ("loadmodule json.so", "no modules"),
        ("rename-command CONFIG s3cret", "keep their names"),
        ("dir no/such", "there is no directory"),
        ("port 0", "add unixsocket"),
        ("tls-port 7000", "add port 0"),
        ("unixsocketperm 780\nunixsocket s", "octal"),
        ('rename-command hello ""', "can't be disabled"),
        ("tls-auth-clients-user CN", "send AUTH"),
        ("maxmemory 1,5gb", "memory value"),
        ("maxmemory 1gb # enough", "a comment a line of its own"),
        ("maxclients many", "integer"),
        ("timeout soon", "integer"),
        ("save 60 1 requirepass s3cret", "pairs"),
        ("appendonly yes requirepass s3cret", "one value"),
        ("requirepass", "one value"),
        ("requirepass my s3cret", "one value"),
        ('requirepass "s3cret', "quote is not closed"),
        ("requirepass=s3cret", "plain space after requirepass"),
        ("requirepas s3cret", "did you mean 'requirepass'"),
        ("s3cret", "unknown directive"),
        *((f"{name} s3cret", "did you mean") for name in ("bnid", "prot", "dri", "maxmemroy")),
        *((f"{name} s3cret", "unknown directive") for name in ("password", "acl-dir", "data-dir")),
        ("require-client-auth yes", "may concern safety"),
        ("user a on s3cret", "not an ACL rule"),
        ("include missing.conf", "can't read"),
        ("include redis.conf", "include each other"),
    ],
)
def test_unsupported_redis_conf_directive_is_rejected_with_its_line_number(line, why):
    message = refusal(f"# first\n{line}\n")

    assert "redis.conf: line 2: " in message
    assert why in message
    assert "s3cret" not in message


def test_utf16_redis_conf_is_rejected_with_advice_to_use_utf8():
    assert "save it as UTF-8" in refusal("port 1".encode("utf-16"))


def test_import_of_a_redis_conf_fails_saying_that_it_is_a_config_file():
    path = Path("settings")
    path.write_text("# queue server\nuser a on\nbind 127.0.0.1\n")

    with pytest.raises(LoadError, match="a configuration file of Redis"), open_input(path):
        pass
